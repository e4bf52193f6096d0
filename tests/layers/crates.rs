//! Tests of the dependencies between crates, read from `cargo metadata`.
//!
//! Each rule carries its reason, which the test prints when the rule is broken.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

/// The directories of the top level in layers, the lowest first. A crate may depend only on crates of its own directory
/// and of lower layers. The root package has its source in `src`.
pub(crate) const DIRECTORIES: &[&[&str]] = &[
    &["libs", "dashboard"],
    &["cluster"],
    &["api"],
    &["actors"],
    &["testbed"],
    &["chaos"],
    &["src", "bench"],
];

/// The crates of higher directories that tests may use: the fixtures, and the testbed's collector.
const FOR_TESTS: &[&str] = &["skein-testing", "skein-testbed"];

/// The crates of the workspace in layers, the lowest first. A crate may depend only on crates of lower layers. The kinds
/// of actors are one layer, because they communicate through messages and cluster views.
const LAYERS: &[&[&str]] = &[
    &[
        "skein-clock",
        "skein-consistency",
        "skein-locks",
        "skein-progress",
        "skein-random",
        "skein-tcp",
        "skein-tls",
        "skein-tun",
    ],
    &["fly-toml", "skein-dashboard", "skein-otlp", "skein-splice", "socket-keeper"],
    &["skein-descriptors", "skein-entropy", "skein-http", "skein-model"],
    &["skein-events", "skein-testing"],
    &["folder-tree", "skein-netlink", "skein-routing", "skein-supervise"],
    &["skein-api-types", "skein-app-config", "skein-cluster"],
    &["skein-api-client", "skein-hello", "skein-launch", "skein-storage"],
    &["skein-releases", "skein-testbed"],
    &["skein-faults"],
    &["skein-chaos", "skein-images", "skein-telemetry"],
    &["skein-certs", "skein-dns", "skein-edge", "skein-machine", "skein-wireguard"],
    &["skein-backups"],
    &["skein-control"],
    &["skein-node"],
    &["skein-api-server"],
    &["skein", "skein-bench", "skein-bench-core", "skein-sim"],
];

/// The packages on which Skein is designed. Code of our own does not replace them.
pub(crate) const DESIGN: [&str; 10] = [
    "tokio",
    "ractor",
    "chitchat",
    "quinn",
    "rustls",
    "boringtun",
    "hickory-server",
    "hyper",
    "bincode",
    "opentelemetry",
];

/// The clients of the API, and what they share.
const CLIENTS: &[&str] =
    &["fly-toml", "skein-api-client", "skein-api-types", "skein-http", "skein-model", "skein-routing"];

/// Crates with a narrower rule: the only crates of the workspace that they may depend on, and the reason.
const MAY_USE: &[(&str, &[&[&str]], &str)] = &[
    ("folder-tree", &[], "nodes and the launcher both use it"),
    ("skein-api-client", &[CLIENTS], "it knows a node only by its API"),
    (
        "skein-testbed",
        &[CLIENTS, &["folder-tree", "skein-dashboard", "skein-otlp", "skein-splice"]],
        "it starts the built binary and uses only its API; the dashboard must load while no node lives",
    ),
    (
        "skein-chaos",
        &[CLIENTS, &["skein-consistency", "skein-events", "skein-faults", "skein-testbed"]],
        "its checks must use only what a user can observe",
    ),
    (
        "skein-faults",
        &[CLIENTS, &["skein-events", "skein-testbed"]],
        "it reaches nodes only through the testbed and their API",
    ),
    (
        "skein-releases",
        &[
            &["skein-api-types", "skein-events", "skein-model"],
            &["skein-clock", "skein-entropy", "skein-progress"],
        ],
        "nodes, the simulator and the command line run the same steps",
    ),
    ("skein-hello", &[], "it is an app like any other"),
    (
        "skein-sim",
        &[
            &["skein-cluster", "skein-model", "skein-routing"],
            &["skein-api-types", "skein-clock", "skein-entropy", "skein-releases"],
        ],
        "it simulates decisions, not input and output",
    ),
    ("skein-bench", &[&["skein-tls"]], "it measures Skein from outside, like the other proxies"),
    ("skein-bench-core", &[&["skein-model", "skein-routing"]], "it measures only the cost of decisions"),
];

/// The crates whose decisions must run in a property test and in the simulator.
const PURE: &[&str] = &[
    "skein-api-types",
    "skein-app-config",
    "skein-consistency",
    "skein-launch",
    "skein-model",
    "skein-random",
    "skein-routing",
];

/// Libraries that only some crates of the workspace may depend on directly.
const WRAPPED: &[(&str, &[&str], &str)] = &[
    ("bincode", &["skein-model"], "one codec module with a version byte; the crate is unmaintained"),
    ("boringtun", &["skein-wireguard"], "its README announces changes, so only one crate uses its types"),
    ("chitchat", &["skein-cluster"], "its types stay behind skein-cluster's own"),
    ("hickory-resolver", &["skein-certs", "skein-dns"], "only these crates ask name servers"),
    ("hickory-proto", &["skein-dns"], "only one crate reads and writes packets of DNS"),
    ("hickory-server", &["skein-dns"], "only one crate answers queries"),
    ("instant-acme", &["skein-certs"], "only one crate orders certificates"),
    ("object_store", &["skein-backups"], "only one crate writes to stores of backups"),
    ("openraft", &["skein-storage"], "its types stay behind skein-storage's own, so it can be replaced"),
    ("quinn", &["skein-cluster"], "all traffic between nodes passes the backhaul, which can simulate faults"),
    ("redb", &["skein-storage"], "only one crate decides what is stored durably"),
    (
        "rustls",
        &[
            "skein",
            "skein-api-client",
            "skein-bench",
            "skein-certs",
            "skein-chaos",
            "skein-cluster",
            "skein-edge",
            "skein-http",
            "skein-images",
            "skein-machine",
            "skein-node",
            "skein-telemetry",
            "skein-testbed",
            "skein-tls",
        ],
        "edges, nodes, health checks, certificate orders, pulls, benchmarks, the dashboard's requests and the load of scenarios use TLS",
    ),
    (
        "ractor",
        &["skein-dns", "skein-edge", "skein-machine", "skein-node", "skein-supervise", "skein-wireguard"],
        "only the crates with actors own state",
    ),
    ("rustic_core", &["skein-backups"], "only one crate knows the format of restic"),
    ("saphyr-parser", &["fly-toml"], "only the reader of fly.yaml uses the events of a YAML parser"),
    (
        "smoltcp",
        &["skein-tun", "skein-wireguard"],
        "only one crate terminates connections; the tests of offloads compare with its packets",
    ),
    ("toml_parser", &["fly-toml"], "only the reader of fly.toml uses the tokens of a TOML parser"),
];

/// Crates that the [`PURE`] crates may not depend on, directly or indirectly.
const IMPURE: &[(&str, &str)] = &[
    ("tokio", "a runtime"),
    ("mio", "sockets"),
    ("socket2", "sockets"),
    ("chrono", "ambient time"),
    ("skein-entropy", "ambient randomness"),
    ("tracing", "ambient context"),
    ("ractor", "actors"),
];

/// Crates that the [`PURE`] crates may not depend on directly. imbl and ulid bring them in as indirect dependencies.
const RANDOM: &[&str] = &["fastrand", "getrandom", "rand"];

/// Crates that must not be built at all.
const BANNED: &[(&str, &str)] = &[
    ("aws-lc-sys", "ring is the only crypto provider; this one needs cmake to build"),
    ("aws-lc-rs", "ring is the only crypto provider"),
    ("openssl-sys", "the build must not need a C library on the host"),
    ("native-tls", "rustls is the only TLS library"),
    ("async-std", "tokio is the only runtime"),
];

/// Direct dependencies that are unavoidably built in a second version.
const TWICE: &[(&str, &str)] = &[
    (
        "thiserror",
        "openraft and chitchat use 1.x; it is a derive macro and in no public API of the workspace",
    ),
    ("socket2", "fast-socks5 uses 0.5, but opens no socket here: it gets tokio streams"),
    ("lru", "chitchat uses 0.17, and ratatui 0.18"),
    ("nix", "boringtun and rustic_core use 0.31, and object_store 0.32"),
    ("smallvec", "hyper, hickory and others use 1.x; no value passes between them and the workspace"),
    ("walkdir", "object_store and rustic_core use 2.x"),
    ("zstd", "async-compression uses 0.14, and chitchat 0.13; both use the same C library"),
];

/// Licences that are compatible with distributing the binary under Apache-2.0.
const LICENCES: &[&str] = &[
    "0BSD",
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MPL-2.0+",
    "MPL-2.0",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

pub(crate) struct Graph {
    packages: BTreeMap<String, Value>,
    /// For each package, the ids of its dependencies on this platform, without dev-dependencies.
    uses: BTreeMap<String, BTreeSet<String>>,
    members: BTreeSet<String>,
}

impl Graph {
    pub(crate) fn read() -> &'static Self {
        static GRAPH: std::sync::OnceLock<Graph> = std::sync::OnceLock::new();
        GRAPH.get_or_init(Self::ask_cargo)
    }

    /// Reads the graph for this platform: crates for other platforms are neither built nor downloaded.
    fn ask_cargo() -> Self {
        let version = Command::new(env!("CARGO")).arg("-vV").output().unwrap();
        let version = String::from_utf8(version.stdout).unwrap();
        let host = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        let out = Command::new(env!("CARGO"))
            .args(["metadata", "--format-version", "1", "--locked", "--filter-platform", host])
            .args(["--manifest-path", concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml")])
            .output()
            .unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        let metadata: Value = serde_json::from_slice(&out.stdout).unwrap();
        let id = |value: &Value| value["id"].as_str().unwrap().to_owned();
        let list = |value: &Value| value.as_array().unwrap().clone();
        let packages = list(&metadata["packages"]).into_iter().map(|p| (id(&p), p)).collect();
        let uses = list(&metadata["resolve"]["nodes"])
            .iter()
            .map(|node| {
                let deps = list(&node["deps"]);
                let built =
                    deps.iter().filter(|dep| list(&dep["dep_kinds"]).iter().any(|k| k["kind"] != "dev"));
                (id(node), built.map(|dep| dep["pkg"].as_str().unwrap().to_owned()).collect())
            })
            .collect();
        let members = list(&metadata["workspace_members"]);
        Self { packages, uses, members: members.iter().map(|m| m.as_str().unwrap().to_owned()).collect() }
    }

    /// Returns the directory of each crate of the workspace, by its name.
    pub(crate) fn directories(&self) -> BTreeMap<String, PathBuf> {
        let manifest = |id: &String| PathBuf::from(self.packages[id]["manifest_path"].as_str().unwrap());
        self.members.iter().map(|id| (self.name(id), manifest(id).parent().unwrap().to_owned())).collect()
    }

    /// Returns the libraries, binaries and test suites of all crates of the workspace.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &Value> {
        self.members.iter().flat_map(|id| self.packages[id]["targets"].as_array().unwrap())
    }

    /// Returns the directory of the top level that has this crate of the workspace.
    fn top_directory(&self, name: &str) -> String {
        let directory = &self.directories()[name];
        let first = directory.strip_prefix(env!("CARGO_MANIFEST_DIR")).unwrap().iter().next();
        first.map_or("src", |first| first.to_str().unwrap()).to_owned()
    }

    fn name(&self, id: &str) -> String {
        self.packages[id]["name"].as_str().unwrap().to_owned()
    }

    /// Returns the names of all dependencies in a member's manifest, dev-dependencies included.
    fn direct_dependencies(&self, id: &str) -> BTreeSet<String> {
        let dependencies = self.packages[id]["dependencies"].as_array().unwrap();
        dependencies.iter().map(|dep| dep["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the ids of all packages that are built for `roots`, which are included, and a path to each.
    fn reachable_from(&self, roots: impl IntoIterator<Item = String>) -> BTreeMap<String, String> {
        let mut reached = BTreeMap::new();
        let mut next: Vec<(String, String)> = roots.into_iter().map(|id| (id, String::new())).collect();
        while let Some((id, from)) = next.pop() {
            let path = format!("{from} → {}", self.name(&id));
            if reached.insert(id.clone(), path.clone()).is_none() {
                next.extend(self.uses[&id].iter().map(|dep| (dep.clone(), path.clone())));
            }
        }
        reached
    }
}

#[test]
fn workspace_crates_depend_only_on_the_listed_crates() {
    let graph = Graph::read();
    let members: BTreeSet<String> = graph.members.iter().map(|id| graph.name(id)).collect();
    for id in &graph.members {
        let name = graph.name(id);
        let rule = MAY_USE.iter().find(|(crate_name, _, _)| *crate_name == name);
        for used in graph.direct_dependencies(id).intersection(&members) {
            assert!(
                layer(used) < layer(&name),
                "{name} must not depend on {used}, which is in no lower layer"
            );
            if let Some((_, allowed, reason)) = rule.filter(|_| used != "skein-testing") {
                assert!(
                    allowed.concat().contains(&used.as_str()),
                    "{name} must not depend on {used}: {reason}"
                );
            }
        }
    }
}

fn layer(name: &str) -> usize {
    LAYERS.iter().position(|layer| layer.contains(&name)).unwrap_or_else(|| panic!("{name} is in no layer"))
}

#[test]
fn directories_use_only_those_below_them() {
    let graph = Graph::read();
    let members = graph.directories();
    let layer = |directory: &str| {
        let found = DIRECTORIES.iter().position(|layer| layer.contains(&directory));
        found.unwrap_or_else(|| panic!("{directory} is in no layer"))
    };
    for id in &graph.members {
        let name = graph.name(id);
        let own = graph.top_directory(&name);
        for used in graph.direct_dependencies(id).into_iter().filter(|used| members.contains_key(used)) {
            let is_built = graph.uses[id].iter().any(|built| graph.name(built) == used);
            if !is_built && FOR_TESTS.contains(&used.as_str()) {
                continue;
            }
            let other = graph.top_directory(&used);
            assert!(
                other == own || layer(&other) < layer(&own),
                "{name} in {own} must not use {used} in {other}"
            );
        }
    }
}

#[test]
fn releases_are_built_without_the_backhaul() {
    let graph = Graph::read();
    let releases = graph.members.iter().find(|id| graph.name(id) == "skein-releases").unwrap();
    for (id, path) in graph.reachable_from([releases.clone()]) {
        assert_ne!(graph.name(&id), "quinn", "the dependency path is{path}");
    }
}

#[test]
fn wrapped_libraries_are_used_only_by_the_listed_crates() {
    let graph = Graph::read();
    for id in &graph.members {
        let name = graph.name(id);
        for used in graph.direct_dependencies(id) {
            let rule = WRAPPED.iter().find(|(library, _, _)| *library == used);
            if let Some((_, wrappers, reason)) = rule {
                assert!(wrappers.contains(&name.as_str()), "{name} must not depend on {used}: {reason}");
            }
        }
    }
}

#[test]
fn pure_crates_depend_on_no_io_clock_or_randomness() {
    let graph = Graph::read();
    for pure in PURE {
        let id = graph.members.iter().find(|id| graph.name(id) == *pure).unwrap().clone();
        for name in graph.direct_dependencies(&id) {
            assert!(!RANDOM.contains(&name.as_str()), "ambient randomness in {pure}: {name}");
        }
        for (id, path) in graph.reachable_from([id]) {
            let name = graph.name(&id);
            let ban = IMPURE.iter().find(|(library, _)| *library == name);
            assert!(ban.is_none(), "{} in {pure}; the dependency path is{path}", ban.unwrap().1);
        }
    }
}

#[test]
fn only_tests_and_the_simulator_use_the_fixtures() {
    let graph = Graph::read();
    let is_fixtures = |id: &String| graph.name(id) == "skein-testing";
    let users = graph.members.iter().filter(|id| graph.uses[*id].iter().any(is_fixtures));
    assert_eq!(users.map(|id| graph.name(id)).collect::<Vec<_>>(), ["skein-sim"]);
}

#[test]
fn packages_of_the_design_are_direct_dependencies_of_the_program() {
    let graph = Graph::read();
    let program = graph.members.iter().find(|id| graph.name(id) == "skein").unwrap();
    let own_crates =
        graph.reachable_from([program.clone()]).into_keys().filter(|id| graph.members.contains(id));
    let direct: BTreeSet<String> =
        own_crates.flat_map(|id| &graph.uses[&id]).map(|id| graph.name(id)).collect();
    for package in DESIGN {
        assert!(
            direct.contains(package),
            "no crate of the binary depends on {package}; see docs/ARCHITECTURE.md"
        );
    }
}

#[test]
fn banned_crates_are_not_built() {
    let graph = Graph::read();
    for (id, path) in graph.reachable_from(graph.members.clone()) {
        let name = graph.name(&id);
        let ban = BANNED.iter().find(|(library, _)| *library == name);
        assert!(ban.is_none(), "{name} is banned: {}; the dependency path is{path}", ban.unwrap().1);
    }
}

#[test]
fn direct_dependencies_have_a_single_version() {
    let graph = Graph::read();
    let direct_dependencies: BTreeSet<String> =
        graph.members.iter().flat_map(|id| graph.direct_dependencies(id)).collect();
    let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (id, path) in graph.reachable_from(graph.members.clone()) {
        let version = graph.packages[&id]["version"].as_str().unwrap();
        versions.entry(graph.name(&id)).or_default().push(format!("{version} by{path}"));
    }
    for (name, list) in
        versions.iter().filter(|(name, list)| list.len() > 1 && direct_dependencies.contains(*name))
    {
        let known = TWICE.iter().any(|(library, _)| library == name);
        assert!(known, "{name} is built in {} versions: {list:#?}", list.len());
    }
    for (name, reason) in TWICE {
        let twice = versions.get(*name).is_some_and(|list| list.len() > 1);
        assert!(twice, "{name} is built in one version, so remove its exception: {reason}");
    }
}

#[test]
fn dependencies_come_from_crates_io_under_allowed_licences() {
    let graph = Graph::read();
    for (id, path) in graph.reachable_from(graph.members.clone()) {
        let package = &graph.packages[&id];
        if graph.members.contains(&id) {
            assert_eq!(package["license"], "Apache-2.0", "{id}");
            continue;
        }
        let source = package["source"].as_str().unwrap_or("a directory");
        assert!(
            source.starts_with("registry+https://github.com/rust-lang/crates.io-index"),
            "{source}: {path}"
        );
        let expression = package["license"].as_str().unwrap_or_default();
        assert!(is_allowed(expression), "licence {expression:?} of{path}");
    }
}

/// Returns whether each part of a licence expression offers an allowed licence.
fn is_allowed(expression: &str) -> bool {
    let plain = expression.replace(['(', ')'], " ").replace('/', " OR ");
    let mut all = plain.split(" AND ").map(|part| {
        let mut choices =
            part.split(" OR ").map(|choice| choice.split(" WITH ").next().unwrap_or_default().trim());
        choices.any(|choice| LICENCES.contains(&choice))
    });
    all.all(|is_allowed| is_allowed)
}

#[test]
fn licence_expressions_are_evaluated() {
    for good in ["MIT", "MIT/Apache-2.0", "GPL-3.0 OR MIT", "(MIT OR Apache-2.0) AND Unicode-3.0"] {
        assert!(is_allowed(good), "{good}");
    }
    for bad in ["", "GPL-3.0", "MIT AND GPL-3.0"] {
        assert!(!is_allowed(bad), "{bad}");
    }
}
