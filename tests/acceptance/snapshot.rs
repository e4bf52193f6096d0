//! `skein snapshot`: a file that a browser opens without the cluster, and what it must not contain.

use std::fs;
use std::path::Path;

use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::support::cluster::{SKEIN, TestEnvironment, allow_all_users, json_string};
use crate::support::{Cluster, Request, TIMEOUT, eventually, skipped};

/// A resolver address on which no program listens. The cluster then asks no real name server about the host names of
/// this test.
const NO_RESOLVER: [&str; 2] = ["--acme-resolver", "127.0.0.1:9"];

/// A log line that would change the page if it were not shown as text.
const MARKUP: &str = "</script><script>document.title = 1</script><img src=x onerror=document.title=1><!--";

fn deploy_app_that_logs_markup(cluster: &Cluster) {
    let path = |name: &str| cluster.environment.path().join(name).to_str().unwrap().to_owned();
    let config = path("fly.toml");
    let script = path("serve.sh");
    fs::write(&config, "app = \"notes\"\nprimary_region = \"iad\"\n[http_service]\ninternal_port = 8080\n")
        .unwrap();
    fs::write(&script, format!("echo '{MARKUP}'\nexec {SKEIN} hello\n")).unwrap();
    cluster.skein(&["deploy", "-c", &config, "--", "sh", &script]).expect_success();
}

/// Clicks the button of the dashboard, and returns the file that the browser has saved.
fn save_with_the_button(browser: &Browser, cluster: &Cluster) -> String {
    let directory = tempfile::tempdir().unwrap();
    let downloads = json!({ "behavior": "allow", "downloadPath": directory.path() });
    browser.devtools("Browser.setDownloadBehavior", downloads);
    browser.open(&json_string(&cluster.up_output["dashboard"]));
    browser.click("#save");
    eventually("the browser saves the file", TIMEOUT, || {
        let mut files = fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().path());
        let file = files.find(|file| file.extension().is_some_and(|name| name == "html"));
        file.and_then(|file| fs::read_to_string(file).ok())
            .filter(|page| page.ends_with("</html>\n"))
            .ok_or("no file")
    })
}

/// Selects a request in the page of a snapshot, and waits for its explanation.
fn select(browser: &Browser, id: &str, expected: &str) -> Vec<String> {
    browser.run(&format!("location.hash = '#/requests/{id}'"));
    browser.wait_for("#requests-detail .words li", expected);
    browser.texts("#requests-detail .waterfall b")
}

#[test]
fn colleague_opens_a_snapshot_after_the_cluster_has_ended() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("snapshot", &reason),
    };
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cluster.html");
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "1"]);
    let edge = cluster.dedicated_endpoint("hello", "nrt-1");
    let id = |reply: crate::support::Reply| reply.header("fly-request-id").unwrap().to_owned();
    let replayed = id(Request::post(edge, "/", "a write").expect_success());
    let failed = id(Request::get(edge, "/status/503").reply());
    let quoted = id(Request::get(edge, "/\"{x}'&lt;").reply());
    deploy_app_that_logs_markup(&cluster);
    cluster.skein(&["chaos", "inject", "partition", "iad", "lhr"]).expect_success();
    cluster.skein(&["chaos", "inject", "latency", "iad", "nrt", "50ms"]).expect_success();
    cluster.skein(&["chaos", "heal", "f2"]).expect_success();
    let output = cluster.skein_json(&["snapshot", file.to_str().unwrap(), "--json"]);
    assert!(output["requests"].as_u64() >= Some(3), "{output}");
    let saved = save_with_the_button(&browser, &cluster);
    assert!(saved.contains(&replayed), "the button saves the same page");
    let name = cluster.name().to_owned();
    drop(cluster);

    browser.resize(1_400, 950);
    browser.open(&format!("file://{}", file.display()));
    browser.wait_for("#connection", "Snapshot of ");
    eventually("the map is drawn", TIMEOUT, || {
        let regions = browser.texts(".region .name");
        if regions == ["Ashburn", "London", "Tokyo"] { Ok(()) } else { Err(regions) }
    });
    browser.wait_for("[data-link=iad-lhr] .value", "cut");
    let places = select(&browser, &replayed, "replay 1 to");
    assert!(["nrt-1", "iad-1"].iter().all(|node| places.iter().any(|place| place == node)), "{places:?}");
    select(&browser, &failed, "answered 503");
    select(&browser, &quoted, "answered");
    browser.wait_for("#requests-detail h2", "/\"{x}'&lt;");

    browser.run("location.hash = '#/apps/notes'");
    browser.wait_for("#app-detail .state", "started");
    browser.wait_for("#app-detail .log p", MARKUP);
    assert_eq!(browser.run("return document.title"), "Apps · Skein snapshot · ".to_owned() + &name);
    browser.click("[data-view=faults]");
    browser.wait_for(".fault-list", "The link iad – lhr is cut");
    browser.wait_for(".events", "Healed: latency iad nrt 50ms");
    let buttons = browser.texts("main button");
    assert_eq!(buttons, [""; 0], "nothing can be changed");
    let loaded = browser.run("return performance.getEntriesByType('resource').map((entry) => entry.name)");
    assert_eq!(loaded, json!([]), "the file is complete");
}

#[test]
fn page_names_the_parts_that_are_missing() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("snapshot", &reason),
    };
    let responses = json!({
        "/skein/v1/status": { "cluster": "test", "operator": true },
        "/skein/v1/events": { "at_ms": 0 },
        "/skein/v1/requests": [],
    });
    let missing = ["a", "b", "c", "d", "e"].map(|app| format!("/v1/apps/{app}/machines"));
    let data = json!({ "taken_ms": 0, "responses": responses, "missing": missing });
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cluster.html");
    fs::write(&file, skein_dashboard::snapshot(&data.to_string())).unwrap();
    browser.open(&format!("file://{}", file.display()));
    browser.wait_for("#missing", &format!("{} and 2 more", missing[..3].join(", ")));
}

/// A value that is nowhere else in the file.
fn planted(name: &str) -> String {
    format!("planted-{name}-Zq81kX")
}

/// An app that prints its environment and the headers of a request, as many do.
fn write_app(directory: &Path) {
    let [variable, header, query, cookie, check] =
        ["variable", "header", "query", "cookie", "check"].map(planted);
    let config = format!(
        "app = \"vault\"\nprimary_region = \"iad\"\n[env]\nPIN = \"{variable}\"\n[http_service]\ninternal_port = 8080\n\
         [[http_service.checks]]\npath = \"/health\"\n[http_service.checks.headers]\nX-Health-Key = \"{check}\"\n"
    );
    let script = format!(
        "env\necho 'GET /?code={query} authorization: Bearer {header}'\necho '{{\"cookie\":\"sid={cookie}\"}}'\n\
         exec {SKEIN} hello\n"
    );
    fs::write(directory.join("fly.toml"), config).unwrap();
    fs::write(directory.join("serve.sh"), script).unwrap();
    allow_all_users(directory);
}

#[test]
fn snapshot_contains_no_secrets() {
    let environment = TestEnvironment::new();
    let directory = environment.path().join("vault");
    fs::create_dir(&directory).unwrap();
    write_app(&directory);
    let args = ["--regions", "iad", "--trace-sample", "1", "--config", "fly.toml"];
    let cluster = Cluster::up_in_working_dir(
        environment,
        &directory,
        &[&args[..], &NO_RESOLVER].concat(),
        &["sh", "serve.sh"],
    );
    let path = |name: &str| cluster.environment.path().join(name).to_str().unwrap().to_owned();

    let secret = planted("secret");
    cluster.skein(&["secrets", "set", &format!("CODE={secret}"), "-a", "vault"]).expect_success();
    let key = KeyPair::generate().unwrap();
    let certificate =
        CertificateParams::new(["www.example.org".to_owned()]).unwrap().self_signed(&key).unwrap();
    fs::write(path("chain.pem"), certificate.pem()).unwrap();
    fs::write(path("key.pem"), key.serialize_pem()).unwrap();
    let files = ["--fullchain", &path("chain.pem"), "--private-key", &path("key.pem")];
    cluster
        .skein(&[&["certs", "import", "www.example.org", "-a", "vault"][..], &files].concat())
        .expect_success();
    cluster
        .skein(&["wireguard", "create", "personal", "iad", "laptop", &path("laptop.conf")])
        .expect_success();
    let wireguard = fs::read_to_string(path("laptop.conf")).unwrap();
    let wireguard = wireguard.lines().find_map(|line| line.strip_prefix("PrivateKey = ")).unwrap();
    let reader = cluster.skein_json(&["tokens", "create", "-o", "personal", "--read-only", "--json"]);
    let request =
        Request::get(cluster.dedicated_endpoint("vault", "iad-1"), &format!("/?code={}", planted("query")));
    let request = request.header("authorization", &format!("Bearer {}", planted("header")));
    request.header("cookie", &format!("sid={}", planted("cookie"))).expect_success();
    eventually("the app prints its secrets", TIMEOUT, || {
        let log = cluster.skein(&["logs", "-a", "vault"]).expect_success();
        let names = ["secret", "variable", "header", "query", "cookie"];
        if names.iter().all(|name| log.contains(&planted(name))) { Ok(()) } else { Err(log) }
    });

    let page = cluster.skein(&["snapshot", "-"]).expect_success();
    assert!(page.contains("[removed]") && page.contains("vault") && page.contains("laptop"));
    let key = key.serialize_pem();
    for hidden in [
        "planted-",
        key.lines().nth(1).unwrap(),
        wireguard,
        &json_string(&cluster.up_output["api"]["token"]),
        &json_string(&reader["token"]),
        "PRIVATE KEY",
    ] {
        let context = page.find(hidden).map(|at| {
            page.as_bytes()[at.saturating_sub(200)..].chunks(400).next().map(String::from_utf8_lossy)
        });
        assert_eq!(context, None, "{hidden}");
    }
    // The paths of the dashboard's button in a cluster of `skein up` and on a server.
    for path in ["/skein/v1/testbed/snapshot", "/skein/v1/snapshot?html"] {
        let page = cluster.api("GET", path).expect_success().text();
        assert!(page.contains("vault") && !page.contains("planted-"), "{path}");
    }
}

#[test]
fn snapshot_that_cannot_be_written_names_the_reason() {
    let environment = TestEnvironment::new();
    let path = |name: &str| environment.path().join(name).to_str().unwrap().to_owned();
    let file = path("page.html");
    let without_cluster = environment.run(&["snapshot", &file]).refused();
    assert!(without_cluster.contains("skein up"), "{without_cluster}");

    let cluster =
        Cluster::up_in_working_dir(environment, Path::new("/"), &["--regions", "iad", "--no-demo"], &[]);
    assert!(cluster.skein(&["snapshot", &file]).expect_success().contains("page.html: "));
    let exists = cluster.skein(&["snapshot", &file]).refused();
    assert!(exists.contains("--force"), "{exists}");
    cluster.skein(&["snapshot", &file, "--force"]).expect_success();
    let missing = cluster.environment.path().join("missing/page.html");
    let no_directory = cluster.skein(&["snapshot", missing.to_str().unwrap()]).refused();
    assert!(no_directory.contains("no directory"), "{no_directory}");

    let mut wrong_token = cluster.environment.command();
    wrong_token
        .env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"]))
        .env("SKEIN_API_TOKEN", "skt_wrong");
    let refused = crate::support::process::run(wrong_token.args(["snapshot", "-"]), TIMEOUT).refused();
    assert!(refused.contains("the token is wrong"), "{refused}");

    let data: Value = cluster.skein_json(&["snapshot", "-", "--json"]);
    assert_eq!(data["responses"]["/skein/v1/status"]["operator"], true);
    assert_eq!(data["missing"], json!([]));
}
