//! An app with `force_https` and a volume, in a browser and under the test suites of Node.js and Python.

use std::fs;

use crate::browser::Browser;
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::run;

/// Counts the visits of `/visit` in its volume.
const APP: &str = r#"import http.server, os
class Visits(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with open("/data/visits", "a") as file:
            file.write("x" * (self.path == "/visit"))
        self.send_response(200)
        self.send_header("content-type", "text/plain")
        self.end_headers()
        self.wfile.write(f"{os.environ['GREETING']} {os.path.getsize('/data/visits')}".encode())
http.server.ThreadingHTTPServer(("0.0.0.0", 8080), Visits).serve_forever()
"#;
const FLY_TOML: &str = r#"app = "shop"
[processes]
app = "/usr/bin/python3 app.py"
[mounts]
source = "data"
destination = "/data"
[http_service]
processes = ["app"]
internal_port = 8080
force_https = true
"#;
const OPTIONS: &str =
    "--regions iad --isolation netns --acme-resolver 127.0.0.1:9 -c fly.toml --secrets .env";

/// Runs `skein` in the directory of the app, for a user whose home is that directory.
fn skein(environment: &TestEnvironment, line: &str) -> String {
    for (name, text) in [("app.py", APP), ("fly.toml", FLY_TOML), (".env", "GREETING=welcome")] {
        fs::write(environment.path().join(name), text).unwrap();
    }
    let mut command = environment.command();
    command.current_dir(environment.path()).env("HOME", environment.path()).args(line.split(' '));
    run(&mut command, COMMAND_TIMEOUT).expect_success()
}

#[test]
fn chromium_opens_the_app_without_a_warning_and_at_the_same_address_after_a_stop() {
    require!(root);
    require!("chromium", "chromedriver", "certutil");
    crate::support::run_with_load();
    let environment = TestEnvironment::new();
    let name = &environment.name;
    let up: serde_json::Value =
        serde_json::from_str(&skein(&environment, &format!("up --detach --json --name {name} {OPTIONS}")))
            .unwrap();
    let page = |key: &str| {
        let browser = Browser::start_with_home(Some(environment.path())).unwrap();
        browser.open(&format!("{}visit", json_string(&up["apps"]["shop"][key])));
        json_string(&browser.run("return location.protocol + ' ' + document.body.innerText"))
    };
    assert!(page("url").contains("ERR_CERT_AUTHORITY_INVALID"));

    skein(&environment, "certs trust --only browsers");
    assert_eq!(page("http"), "https: welcome 1");
    skein(&environment, &format!("stop --name {name}"));
    skein(&environment, &format!("up --detach --name {name}"));

    assert_eq!([page("url"), page("direct")], ["https: welcome 2", "https: welcome 3"]);
    skein(&environment, "certs trust --only browsers --remove");
    assert!(page("url").contains("ERR_CERT_AUTHORITY_INVALID"));
}

#[test]
fn test_suites_of_node_and_python_pass_under_skein_run() {
    require!(root);
    require!("node", "python3");
    let environment = TestEnvironment::new();
    let node = "require('node:test')('the first visit', async () => {
        const response = await fetch(`${process.env.SKEIN_URL}/visit`);
        require('node:assert').equal(await response.text(), 'welcome 1');
    });";
    let python = "import os, unittest, urllib.request
class Shop(unittest.TestCase):
    def test_second_visit(self):
        self.assertEqual(urllib.request.urlopen(os.environ['SKEIN_URL_SHOP'] + '/visit').read(), b'welcome 2')";
    let suites = "node --test shop.test.js && python3 -m unittest test_shop && echo both have passed";
    for (name, text) in [("shop.test.js", node), ("test_shop.py", python), ("suites.sh", suites)] {
        fs::write(environment.path().join(name), text).unwrap();
    }
    assert!(skein(&environment, &format!("run {OPTIONS} -- sh suites.sh")).contains("both have passed"));
}
