//! Calls every route as every kind of caller, on a node that the test starts.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use axum::http::Request;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};
use skein_clock as clock;
use skein_cluster::identity::Identity;
use skein_model::AppId;
use skein_node as node;
use skein_node::{NodeConfig, OPERATOR_TOKEN, machine_token};

use super::{Route, all};

/// The expected response for each caller at each route. The file explains its columns.
const TABLE: &str = include_str!("callers.txt");

/// The kinds of callers, with the names that `callers.txt` explains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallerKind {
    Nobody,
    Operator,
    Organization,
    Reader,
    Stranger,
    Machine,
    Neighbour,
    OwnApp,
    OtherApp,
}

/// The columns of the table.
const ALL_CALLERS: [CallerKind; 9] = [
    CallerKind::Nobody,
    CallerKind::Operator,
    CallerKind::Organization,
    CallerKind::Reader,
    CallerKind::Stranger,
    CallerKind::Machine,
    CallerKind::Neighbour,
    CallerKind::OwnApp,
    CallerKind::OtherApp,
];

/// A node with the organizations `shop`, which has the apps `kiosk` and `desk`, and `zoo`.
struct TestNode {
    api: String,
    data_dir: PathBuf,
    operator_token: String,
    org_token: String,
    read_only_token: String,
    other_org_token: String,
    /// The tokens that are limited to an app, by its name.
    app_tokens: std::collections::BTreeMap<String, String>,
    kiosk: AppId,
    /// A Machine of `kiosk`.
    machine: String,
    desk: AppId,
}

/// The response to a call.
struct Answer {
    status: u16,
    text: String,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }

    /// Whether the call succeeded and its response contains the word.
    fn reveals(&self, word: &str) -> bool {
        self.status < 300 && self.text.contains(word)
    }

    /// `yes` when a handler ran, else the status of the refusal.
    fn table_entry(&self) -> String {
        let error = self.json()["error"].clone();
        match self.status {
            401 | 403 | 501 => self.status.to_string(),
            404 if error == "app not found" || error == "token not found" => "404".to_owned(),
            _ => "yes".to_owned(),
        }
    }
}

impl TestNode {
    /// Waits until the node with this data directory serves, and sets up its resources.
    async fn connect(data_dir: &Path) -> Self {
        let bound = loop {
            let bound = std::fs::read(data_dir.join("bound.json")).ok();
            match bound.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok()) {
                Some(bound) => break bound,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        let mut node = Self {
            api: bound["api"].as_str().unwrap().to_owned(),
            data_dir: data_dir.to_owned(),
            operator_token: std::fs::read_to_string(data_dir.join(OPERATOR_TOKEN)).unwrap(),
            org_token: String::new(),
            read_only_token: String::new(),
            other_org_token: String::new(),
            app_tokens: Default::default(),
            kiosk: AppId(ulid::Ulid(0)),
            machine: String::new(),
            desk: AppId(ulid::Ulid(0)),
        };
        for org in ["shop", "zoo"] {
            node.create("/skein/v1/orgs", json!({ "slug": org })).await;
        }
        for (org, read_only) in [("shop", false), ("shop", true), ("zoo", false)] {
            let created =
                node.create("/skein/v1/tokens", json!({ "org": org, "read_only": read_only })).await;
            let token = created["token"].as_str().unwrap().to_owned();
            match (org, read_only) {
                ("zoo", _) => node.other_org_token = token,
                (_, true) => node.read_only_token = token,
                (_, false) => node.org_token = token,
            }
        }
        node.create_kiosk().await;
        node.desk = node.create_app("desk").await;
        node
    }

    async fn send(&self, caller: CallerKind, method: &str, path: &str, body: &Value) -> Answer {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.api));
        if let Some(token) = self.token(caller) {
            request = request.header("authorization", token);
        }
        let request =
            request.header("content-type", "application/json").body(Full::<Bytes>::from(body.to_string()));
        let client = legacy::Client::builder(TokioExecutor::new()).build_http();
        let (head, body) = client.request(request.unwrap()).await.unwrap().into_parts();
        let text = String::from_utf8_lossy(&body.collect().await.unwrap().to_bytes()).into_owned();
        Answer { status: head.status.as_u16(), text }
    }

    fn token(&self, caller: CallerKind) -> Option<String> {
        let of_machine = |app| {
            // One of the routes replaces the key.
            let identity = Identity::load(&self.data_dir).unwrap().unwrap();
            let token = machine_token::token(identity.data_key(), app, clock::unix_ms());
            Some(token.to_str().unwrap().to_owned())
        };
        let text = match caller {
            CallerKind::Nobody => return None,
            CallerKind::Operator => &self.operator_token,
            CallerKind::Organization => &self.org_token,
            CallerKind::Reader => &self.read_only_token,
            CallerKind::Stranger => &self.other_org_token,
            CallerKind::OwnApp => &self.app_tokens["kiosk"],
            CallerKind::OtherApp => &self.app_tokens["desk"],
            CallerKind::Machine => return of_machine(self.kiosk),
            CallerKind::Neighbour => return of_machine(self.desk),
        };
        Some(format!("Bearer {text}"))
    }

    /// Creates a resource with the operator's token.
    async fn create(&self, path: &str, body: Value) -> Value {
        let response = self.send(CallerKind::Operator, "POST", path, &body).await;
        assert!((200..300).contains(&response.status), "{path} {body}: {}", response.text);
        response.json()
    }

    async fn create_app(&mut self, name: &str) -> AppId {
        let app = self.create("/v1/apps", json!({ "name": name, "org_slug": "shop" })).await;
        let token = self.create("/skein/v1/tokens", json!({ "app": name })).await;
        self.app_tokens.insert(name.to_owned(), token["token"].as_str().unwrap().to_owned());
        app["id"].as_str().unwrap().parse().unwrap()
    }

    /// Creates the app `kiosk` with a Machine that never starts.
    async fn create_kiosk(&mut self) {
        self.kiosk = self.create_app("kiosk").await;
        // A process would have more rights than its organization on some nodes, and not on others.
        let config = json!({ "metadata": { "skein_external": "127.0.0.1:9" } });
        let machine = json!({ "config": config, "skip_launch": true });
        let machine = self.create("/v1/apps/kiosk/machines", machine).await;
        self.machine = machine["id"].as_str().unwrap().to_owned();
    }

    /// Calls a route about the organization `shop` and its app `kiosk`.
    async fn call(&mut self, route: &Route, caller: CallerKind) -> Answer {
        let mut path = route.path.replace("{app}", "kiosk").replace("{org}", "shop");
        if path.contains("join_tokens/{token}") {
            let token = self.create("/skein/v1/join_tokens", json!({})).await;
            path = path.replace("{token}", token["id"].as_str().unwrap());
        } else if path.contains("{token}") {
            let token = self.create("/skein/v1/tokens", json!({ "org": "shop" })).await;
            path = path.replace("{token}", token["id"].as_str().unwrap());
        }
        for (parameter, value) in [
            ("{machine}", "0123456789abcd"),
            ("{hostname}", "www.example.org"),
            ("{ip}", "192.0.2.1"),
            ("{request}", "0af7651916cd43dd8448eb211c80319c"),
            ("{file}", "style.css"),
            ("{node}", "nowhere-1"),
            ("{peer}", "laptop"),
            ("{key}", "role"),
            ("{digest}", "sha256:0"),
            ("{upload}", "0"),
            ("{release}", "1"),
            ("{reference}", "latest"),
            ("{*rest}", "any"),
            ("{volume}", "vol_000000000000"),
            ("{name}", "API_KEY"),
            ("{type}", "secret"),
            ("{policy}", "np_000000000000"),
        ] {
            path = path.replace(parameter, value);
        }
        assert!(!path.contains('{'), "{path}: this test has no value for the parameter");
        path += match route.path {
            "/v1/apps" => "?org_slug=shop",
            "/skein/v1/logs" => "?app=kiosk",
            "/skein/v1/events" => "?once",
            "/skein/v1/connect" => "?app=kiosk&port=1",
            "/skein/v1/dig" => "?org=shop&name=_apps.internal&type=TXT",
            _ => "",
        };
        let body = match route.path {
            // These refuse unknown fields.
            "/skein/v1/tokens" => json!({ "org": "shop" }),
            "/skein/v1/orgs/{org}/wireguard_peers" => json!({ "name": "laptop", "public_key": "" }),
            "/skein/v1/apps/{app}/egress_ips" | "/skein/v1/join_tokens" => json!({}),
            // A body with every field that a handler parses before it looks up the resource.
            _ => json!({
                "org": "shop", "org_slug": "shop", "app": "kiosk", "name": "laptop", "public_key": "", "slugs": [],
                "allowAllCrossNetworkReplays": false,
            }),
        };
        let method = if route.method == "ANY" { "POST" } else { route.method };
        let answer = self.send(caller, method, &path, &body).await;
        if answer.status == 202 && method == "DELETE" {
            // The call destroyed the app.
            self.create_kiosk().await;
        }
        answer
    }
}

/// Runs a node until `test` ends.
async fn with_test_node(test: impl AsyncFnOnce(TestNode)) {
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "name = \"iad-1\"\nregion = \"iad\"\nbootstrap = true\nisolation = \"portable\"\nlog = \"error\"\n\
         data_dir = {:?}\n[dns]\nupstreams = []\n[acme]\nresolvers = [\"127.0.0.1:9\"]\n",
        directory.path()
    );
    let config: NodeConfig = toml::from_str(&config).unwrap();
    tokio::select! {
        result = async move { let node = node::Node::start(config, &Default::default()).await?; let api = crate::api(node.handle()); node.serve(api).await } => panic!("the node ended: {result:?}"),
        () = async { test(TestNode::connect(directory.path()).await).await } => {}
    }
}

/// Set in the child process that [`routes_admit_exactly_the_callers_in_the_table`] starts.
const CHILD_PROCESS: &str = "SKEIN_TEST_OWN_PROCESS";

/// The test runs itself again in a child process: a node installs the process-wide subscriber for logs and spans, which
/// would affect other tests.
#[test]
#[expect(clippy::disallowed_methods, reason = "the variable tells the child process from the test run")]
fn routes_admit_exactly_the_callers_in_the_table() {
    if std::env::var(CHILD_PROCESS).is_ok() {
        return tokio::runtime::Runtime::new().unwrap().block_on(every_route_is_called());
    }
    let test = "routes::tests::routes_admit_exactly_the_callers_in_the_table";
    let mut command = Command::new(std::env::current_exe().unwrap());
    let child_output =
        command.args(["--exact", test, "--nocapture"]).env(CHILD_PROCESS, "1").output().unwrap();
    let [out, error] =
        [child_output.stdout, child_output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(child_output.status.success() && out.contains("1 passed"), "{out}{error}");
}

async fn every_route_is_called() {
    with_test_node(async |mut node| {
        machine_is_found_only_below_its_own_app(&node).await;
        terminal_is_open_only_to_the_machines_organization_and_operators(&node).await;
        access_rules_apply_to_every_spelling_of_a_path(&node).await;
        live_view_has_only_the_apps_and_machines_of_the_organization(&node).await;
        responses_match_the_table(&mut node).await;
    })
    .await;
}

/// The status 426 shows that the caller may open a terminal: only the upgrade of the connection is missing in the
/// request.
async fn terminal_is_open_only_to_the_machines_organization_and_operators(node: &TestNode) {
    for (caller, status) in [
        (CallerKind::Operator, 426),
        (CallerKind::Organization, 426),
        (CallerKind::Stranger, 404),
        (CallerKind::OwnApp, 426),
        (CallerKind::OtherApp, 404),
        (CallerKind::Reader, 403),
        (CallerKind::Neighbour, 403),
        (CallerKind::Nobody, 401),
    ] {
        let path = format!("/skein/v1/machines/{}/terminal", node.machine);
        let answer = node.send(caller, "POST", &path, &Value::Null).await;
        assert_eq!(answer.status, status, "{caller:?}: {}", answer.text);
    }
}

async fn live_view_has_only_the_apps_and_machines_of_the_organization(node: &TestNode) {
    for (caller, apps, machines) in [
        (CallerKind::Operator, vec!["desk", "kiosk"], 1),
        (CallerKind::Reader, vec!["desk", "kiosk"], 1),
        (CallerKind::Stranger, vec![], 0),
    ] {
        let answer = node.send(caller, "GET", "/skein/v1/events?once", &Value::Null).await;
        let data =
            answer.text.strip_prefix("event: state\ndata: ").unwrap_or_else(|| panic!("{}", answer.text));
        let event: Value = serde_json::from_str(data).unwrap();
        let keys = |table: &str| -> Vec<String> {
            event[table].as_object().map(|rows| rows.keys().cloned().collect()).unwrap_or_default()
        };
        assert_eq!(
            (keys("apps"), keys("machines").len()),
            (apps.iter().map(|&app| app.into()).collect(), machines)
        );
        assert_eq!(keys("nodes").len(), 1, "every token can list the nodes");
    }
}

async fn machine_is_found_only_below_its_own_app(node: &TestNode) {
    for (caller, app, status) in [
        (CallerKind::Machine, "kiosk", 200),
        (CallerKind::Machine, "desk", 404),
        (CallerKind::Neighbour, "desk", 404),
        (CallerKind::Organization, "desk", 404),
    ] {
        let path = format!("/v1/apps/{app}/machines/{}", node.machine);
        let answer = node.send(caller, "GET", &path, &Value::Null).await;
        assert_eq!(answer.status, status, "{caller:?} {app}: {}", answer.text);
    }
}

async fn access_rules_apply_to_every_spelling_of_a_path(node: &TestNode) {
    for path in [
        "/v1/apps/kiosk",
        "/v1/apps/kiosk/",
        "/v1/apps//kiosk",
        "//v1/apps/kiosk",
        "/V1/apps/kiosk",
        "/2024/v1/apps/kiosk",
        "/v1/%61pps/kiosk",
        "/v1/apps/%6Biosk",
        "/v1/apps/kiosk%2Fmachines%2F1%2Fstop",
        "/v1/apps/kiosk;/machines/1/stop",
        "/v1/apps/kiosk?/machines/1/stop",
        "/v1/apps/kiosk/certificates/www.example.org/acme",
    ] {
        let answer = node.send(CallerKind::Machine, "DELETE", path, &Value::Null).await;
        assert!([403, 404, 405].contains(&answer.status), "{path}: {} {}", answer.status, answer.text);
    }
    let app = node.send(CallerKind::Operator, "GET", "/v1/apps/kiosk", &Value::Null).await;
    assert_eq!(app.status, 200, "{}", app.text);
}

async fn responses_match_the_table(node: &mut TestNode) {
    let mut actual = Vec::new();
    for route in all() {
        let mut row = format!("{:7}{:57}", route.method, route.path);
        for caller in ALL_CALLERS {
            let answer = node.call(&route, caller).await;
            let entry = answer.table_entry();
            // `/metrics` names all apps and is open to every client on the node's host.
            let is_outsider = [CallerKind::Stranger, CallerKind::Neighbour, CallerKind::OtherApp]
                .contains(&caller)
                && route.path != "/metrics";
            assert!(
                !is_outsider || !answer.reveals("kiosk"),
                "the response of {route} reveals the app to {caller:?}: {}",
                answer.text
            );
            write!(row, "{entry:10}").unwrap();
        }
        actual.push(row.trim_end().to_owned());
    }
    let expected: Vec<&str> = TABLE.lines().filter(|line| !line.starts_with('#')).collect();
    let different: Vec<&String> = actual.iter().filter(|row| !expected.contains(&row.as_str())).collect();
    assert!(
        actual == expected,
        "actors/api-server/src/routes/callers.txt differs in {different:#?}\nIf the change is intended, replace the rows with:\n{}",
        actual.join("\n")
    );
}

#[test]
fn manual_lists_each_route_with_its_callers() {
    let page = include_str!("../../../../docs/reference/routes.md");
    let mut listed = BTreeSet::new();
    for row in page.lines().filter(|line| line.starts_with("| `/")) {
        let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`'])));
        for (methods, caller) in cells[2].split("; ").map(|group| group.split_once(": ").unwrap()) {
            listed.extend(
                methods.split(", ").map(|method| (format!("{method} {}", cells[1]), caller.to_lowercase())),
            );
        }
    }
    let served = BTreeSet::from_iter(
        all().iter().map(|route| (route.to_string(), format!("{:?}", route.rule.access).to_lowercase())),
    );
    assert!(listed == served, "not listed: {:?}; not served: {:?}", &served - &listed, &listed - &served);
}
