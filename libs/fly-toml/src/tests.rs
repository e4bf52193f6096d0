//! Tests that load whole files. Tests of single functions stand next to the functions.

mod formats;
mod invalid;
mod kept;
mod rendering;
mod sections;
mod services;

use proptest::prelude::*;

use crate::*;

fn read(text: &str) -> Loaded {
    load(text, Format::Toml)
}

/// The configuration of a file without errors.
fn valid(text: &str) -> AppConfig {
    let loaded = read(text);
    let messages: Vec<String> = loaded.diagnostics_of(Severity::Error).map(ToString::to_string).collect();
    loaded.config.unwrap_or_else(|| panic!("{messages:#?}"))
}

/// All diagnostics of a file, as `line:column: severity: key: message`.
fn messages(text: &str) -> Vec<String> {
    read(text).diagnostics.iter().map(ToString::to_string).collect()
}

fn seconds(duration: Option<GoDuration>) -> Option<f64> {
    duration.map(|duration| duration.0.as_secs_f64())
}

/// The file of a web app that uses the Node.js framework Express.
const EXPRESS: &str = include_str!("tests/express.toml");

/// A file that uses most keys.
const LARGE: &str = r#"
app = "big"
primary_region = "lhr"
kill_timeout = "1m30s"
[build]
image = "skein/hello"
dockerfile = "Dockerfile"
[deploy]
strategy = "bluegreen"
max_unavailable = 0.5
release_command = "migrate --all"
[env]
A = "b"
[processes]
app = "serve"
worker = "work 'hard'"
[http_service]
internal_port = 3000
auto_stop_machines = true
processes = ["app"]
[http_service.http_options]
compress = true
idle_timeout = "90s"
[http_service.http_options.response]
pristine = true
[http_service.http_options.response.headers]
X-A = ["1", "2"]
Server = false
[[http_service.http_options.replay_cache]]
path_prefix = "/u"
ttl_seconds = 60
type = "cookie"
name = "sid"
[http_service.tls_options]
alpn = ["h2", "http/1.1"]
[[services]]
internal_port = 5432
protocol = "tcp"
processes = ["worker"]
[[services.ports]]
port = 5432
handlers = ["pg_tls"]
[[services.ports]]
start_port = 10000
end_port = 10010
handlers = ["proxy_proto", "tls"]
[services.ports.proxy_proto_options]
version = "v2"
[[services.tcp_checks]]
interval = "15s"
[checks.up]
type = "http"
port = 3000
path = "/up?full=1"
[[restart]]
policy = "always"
retries = 5
[[vm]]
size = "performance-1x"
gpus = 1
[[statics]]
guest_path = "/public"
url_prefix = "/"
"#;

#[test]
fn normal_form_loads_to_the_same_value() {
    for text in [EXPRESS, LARGE, "", "[http_service]\nauto_stop_machines = false\n"] {
        let config = valid(text);
        let normal = ::toml::to_string(&config).unwrap();
        assert_eq!(valid(&normal), config, "{normal}");
    }
}
