//! curl over HTTP/1.0, HTTP/1.1 and HTTP/2, and the redirect of an app with `force_https`.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;

use crate::support::process::{program, run};
use crate::support::{Cluster, TIMEOUT, skipped};

/// The values that curl prints after the response body.
const WRITE_OUT: &str = "\n%{http_version} %{http_code} %{redirect_url}";

/// Runs curl and returns the response body and the values of [`WRITE_OUT`].
fn curl(args: &[&str], url: &str) -> (String, String) {
    let mut command = Command::new(program("curl").expect("curl was found before"));
    let out = run(command.args(["--silent", "--show-error", "-w", WRITE_OUT]).args(args).arg(url), TIMEOUT)
        .expect_success();
    let (body, write_out) = out.rsplit_once('\n').expect("the values of -w are on the last line");
    (body.to_owned(), write_out.to_owned())
}

/// Deploys an app that redirects port 80 to HTTPS, and returns its address for port 80.
fn https_only(cluster: &Cluster) -> SocketAddr {
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"secure\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n\
                [http_service]\ninternal_port = 8080\nforce_https = true\n";
    fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap()]).expect_success();
    cluster.shared_endpoint("secure", "iad-1")
}

#[test]
fn curl_works_with_each_http_version_and_is_redirected_to_https() {
    if program("curl").is_none() {
        return skipped("curl", "curl is not installed");
    }
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let edge = cluster.dedicated_endpoint("hello", "lhr-1");
    for (args, output, via) in [
        (&["--http1.1"][..], "1.1 200 ", "1.1 skein"),
        (&["--http1.0"], "1 200 ", "1.0 skein"),
        (&["--http2-prior-knowledge"], "2 200 ", "2 skein"),
    ] {
        let (body, write_out) = curl(args, &format!("http://{edge}/"));
        assert_eq!(write_out, output, "{args:?}: {body}");
        let request: Value = serde_json::from_str(&body).unwrap();
        let header = |name: &str| request["headers"][name].as_str().unwrap_or_default().to_owned();
        assert_eq!(header("fly-client-ip"), edge.ip().to_string());
        assert_eq!(header("fly-forwarded-port"), "80");
        assert_eq!(header("fly-region"), "lhr");
        assert_eq!(header("x-forwarded-proto"), "http");
        assert_eq!(header("via"), via);
        assert_eq!(header("host"), edge.to_string());
    }

    let secure = https_only(&cluster);
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let url = format!("http://secure.localhost:{}/a/path?and=query", secure.port());
        let resolve = format!("secure.localhost:{}:{}", secure.port(), secure.ip());
        let (_, write_out) = curl(&[version, "--resolve", &resolve], &url);
        let (_, location) = write_out.split_once(" 301 https://secure.localhost:").expect(&write_out);
        let (port, path) = location.split_once('/').unwrap();
        assert_eq!(path, "a/path?and=query", "{version}");
        // The port in the redirect accepts HTTPS.
        let https_url = format!("https://secure.localhost:{port}/{path}");
        let resolve = format!("secure.localhost:{port}:{}", secure.ip());
        let (_, write_out) = curl(&[version, "--insecure", "--resolve", &resolve], &https_url);
        assert!(
            write_out.contains(" 404 "),
            "the app answers that it has no such path: {version}: {write_out}"
        );
    }
}
