//! Connections, flows and queries have spans; logs and metrics reach the collector too.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use super::{deploy, id_of, up};
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::collector::Collector;
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, eventually};
use crate::udp::{client, deploy_echo, responder};

#[test]
fn connections_flows_and_queries_are_sampled_like_requests() {
    require!("python3", "dig");
    for (share, is_sampled) in [("1", true), ("0", false)] {
        let (cluster, collector) = up(&["--regions", "iad", "--no-demo", "--trace-sample", share]);
        let tcp = "[build]\nimage = \"skein/hello\"\n[[services]]\nprotocol = \"tcp\"\ninternal_port = 8080\n\
                   [[services.ports]]\nport = 7000\n";
        deploy(&cluster, "raw", tcp, &[]);
        let endpoints = cluster.skein_json(&["endpoint", "raw", "--port", "7000", "--json"]);
        let mut connection = TcpStream::connect(json_string(&endpoints[0]["connect"])).unwrap();
        let request = b"GET / HTTP/1.1\r\nhost: raw\r\nconnection: close\r\n\r\n";
        connection.write_all(request).unwrap();
        let received = connection.read_to_end(&mut Vec::new()).unwrap();
        drop(connection);
        responder(&client(deploy_echo(&cluster, "iad", "")[0]));
        let dns = json_string(&cluster.node("iad-1")["dns"]);
        let (ip, port) = dns.rsplit_once(':').unwrap();
        run(Command::new("dig").args([&format!("@{ip}"), "-p", port, "AAAA", "raw.localhost"]), TIMEOUT)
            .expect_success();

        let kinds = ["connection", "flow", "dns"];
        if !is_sampled {
            cluster.skein(&["down", "--name", cluster.name()]).expect_success();
            collector.event("release", "of echo");
            assert!(collector.spans().iter().all(|span| !kinds.contains(&span.get("skein.kind"))));
            continue;
        }
        let [connection, flow, query] =
            kinds.map(|kind| collector.span(kind, |span| span.get("skein.kind") == kind));
        assert_eq!((connection.get("skein.app.name"), connection.get("server.port")), ("raw", "7000"));
        let bytes = ["received", "sent"].map(|way| connection.get(&format!("skein.bytes.{way}")).parse());
        assert_eq!(bytes, [Ok(request.len()), Ok(received)]);
        assert_eq!((flow.get("skein.app.name"), flow.get("network.transport")), ("echo", "udp"));
        assert_eq!((query.get("dns.question.name"), query.get("skein.dns.type")), ("raw.localhost.", "AAAA"));
    }
}

#[test]
fn spans_logs_metrics_and_the_access_log_follow_the_conventions() {
    let environment = TestEnvironment::new();
    let collector = Collector::start();
    let mut command = environment.command();
    command.args([
        "up",
        "--name",
        &environment.name,
        "--detach",
        "--json",
        "--regions",
        "iad",
        "--access-log",
    ]);
    command.args(["--isolation", "portable", "--acme-resolver", "127.0.0.1:9"]);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.trim_end_matches("/v1/traces"));
    command.env("OTEL_EXPORTER_OTLP_HEADERS", "authorization=credentials-of-the-collector");
    command.env("OTEL_METRICS_EXPORTER", "otlp").env("OTEL_METRIC_EXPORT_INTERVAL", "1000");
    let up_output: Value =
        serde_json::from_str(&run(&mut command, COMMAND_TIMEOUT).expect_success()).unwrap();
    let cluster = Cluster { environment, up_output };

    let request = Request::get(cluster.shared_endpoint("hello", "iad-1"), "/");
    let id =
        id_of(&request.header("host", "hello.localhost:80").header("user-agent", "probe/1").expect_success());
    let span = collector.request(&id);
    for (key, value) in [
        ("server.address", "hello.localhost"),
        ("http.request.method", "GET"),
        ("http.response.status_code", "200"),
        ("user_agent.original", "probe/1"),
    ] {
        assert_eq!(span.get(key), value, "{span:?}");
    }
    let line = eventually("the access log has the request", TIMEOUT, || {
        let log = fs::read_to_string(cluster.data_dir("iad-1").join("node.log")).unwrap();
        log.lines().find(|line| line.contains(&id)).map(str::to_owned).ok_or(log)
    });
    assert!(line.contains("hello.localhost") && line.contains("probe/1"), "{line}");

    let machine =
        deploy(&cluster, "talker", "", &["--", "sh", "-c", "env; echo said-by-the-app; exec sleep 1000"]);
    let record = collector.log("said-by-the-app");
    assert_eq!((record.get("service.name"), record.get("skein.machine.id")), ("talker", &*machine));
    let variables = cluster.skein(&["logs", "-a", "talker"]).expect_success();
    assert!(variables.contains("OTEL_SERVICE_NAME=talker"), "{variables}");
    for of_the_node in
        ["credentials-of-the-collector", collector.url.trim_end_matches("v1/traces"), "OTEL_METRIC"]
    {
        assert!(!variables.contains(of_the_node), "{variables}");
    }
    assert_eq!(collector.metric("fly_instance_cpu").get("service.instance.id"), "iad-1");
}
