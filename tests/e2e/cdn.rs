//! Tests of a cluster behind a CDN. The test acts as the CDN that `docs/guides/cdn.md` describes: it terminates the
//! clients' TLS, requests the same URL from the origin with the host in SNI and `Host`, and adds its own
//! headers.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;

use crate::support::cluster::json_string;
use crate::support::tls::{client_trusting, send_over_tls, shared_endpoint};
use crate::support::{Cluster, Request};

/// The address of the CDN's client.
const VISITOR: &str = "198.51.100.7";
const HOST: &str = "rsa.example.org";

/// The headers that a CDN adds to each request of a client that connected by HTTPS. The client forged the
/// first address in `x-forwarded-for`.
const HEADERS: [(&str, &str); 5] = [
    ("x-forwarded-for", "192.0.2.66, 198.51.100.7"),
    ("x-forwarded-proto", "https"),
    ("cf-connecting-ip", VISITOR),
    ("cf-visitor", "{\"scheme\":\"https\"}"),
    ("fly-client-ip", VISITOR),
];

fn head(path: &str, host: &str) -> String {
    let headers = HEADERS.map(|(name, value)| format!("{name}: {value}\r\n")).concat();
    format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{headers}")
}

fn received_headers(answer: &str) -> Value {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200 "), "{answer}");
    serde_json::from_str::<Value>(body.trim()).unwrap()["headers"].take()
}

/// Sends a request as a CDN that connects to the origin by plain HTTP.
fn request_by_http(origin: SocketAddr, path: &str) -> crate::support::Reply {
    let request = Request::get(origin, path).header("host", HOST);
    HEADERS.iter().fold(request, |request, (name, value)| request.header(name, value)).reply()
}

#[test]
fn app_behind_cdn_receives_the_addresses_of_cdn_and_client() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/src/certificates/import/testdata");
    let [chain, key] = ["rsa.pem", "rsa.key"].map(|name| directory.join(name).to_str().unwrap().to_owned());
    let origin_certificate = client_trusting(Path::new(&chain));
    let import = ["certs", "import", HOST, "-a", "hello", "--fullchain", &chain, "--private-key", &key];
    cluster.skein(&import).expect_success();
    for node in ["iad-1", "lhr-1"] {
        let origin = shared_endpoint(&cluster, "hello", "443", node);
        let (answer, _) = send_over_tls(origin, HOST, &head("/", HOST), &origin_certificate).unwrap();
        let headers = received_headers(&answer);
        let header = |name: &str| json_string(&headers[name]);
        let cdn = origin.ip();
        assert_eq!(
            header("fly-client-ip"),
            cdn.to_string(),
            "the address that opened the connection, not that of a request header"
        );
        let chain = header("x-forwarded-for");
        assert_eq!(chain, format!("192.0.2.66, {VISITOR}, {cdn}, 203.0.113.1"));
        assert_eq!(chain.rsplit(", ").nth(2), Some(VISITOR), "the position that the documentation names");
        assert_eq!((header("cf-connecting-ip").as_str(), header("host").as_str()), (VISITOR, HOST));
        assert_eq!(header("x-forwarded-proto"), "https");

        let (answer, _) =
            send_over_tls(origin, HOST, &head("/", "nobody.localhost"), &origin_certificate).unwrap();
        assert!(answer.starts_with("HTTP/1.1 404 "), "no app has this host: {answer}");

        // An HTTP-01 challenge that the cluster did not request is forwarded to the app, which answers 404.
        let plain = shared_endpoint(&cluster, "hello", "80", node);
        let challenge = request_by_http(plain, "/.well-known/acme-challenge/token");
        assert_eq!((challenge.status, challenge.header("skein-error")), (404, None), "{challenge:?}");
        assert_eq!(request_by_http(plain, "/").status, 200);
    }
}

#[test]
fn force_https_redirects_a_cdn_that_connects_by_http() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"secure\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n\
                [http_service]\ninternal_port = 8080\nforce_https = true\n";
    fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap()]).expect_success();
    let host = "secure.localhost";
    // Cloudflare calls a plain connection to the origin "Flexible", and one by HTTPS "Full".
    let flexible = Request::get(shared_endpoint(&cluster, "secure", "80", "iad-1"), "/x")
        .header("host", host)
        .header("x-forwarded-proto", "https")
        .reply();
    let full = shared_endpoint(&cluster, "secure", "443", "iad-1");
    let location = format!("https://secure.localhost:{}/x", full.port());
    assert_eq!((flexible.status, flexible.header("location")), (301, Some(&*location)));
    let (answer, _) = send_over_tls(
        full,
        host,
        &head("/", host),
        &client_trusting(Path::new(&json_string(&cluster.up_output["ca"]))),
    )
    .unwrap();
    assert_eq!(json_string(&received_headers(&answer)["x-forwarded-proto"]), "https");
}
