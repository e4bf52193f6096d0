//! Configurations that are accepted, and those that are refused.

use proptest::prelude::*;
use skein_model::machine::MachineConfig;

use super::check_and_set_defaults;

fn config(json: serde_json::Value) -> MachineConfig {
    serde_json::from_value(json).unwrap()
}

fn validate(json: serde_json::Value) -> Result<MachineConfig, String> {
    let mut config = config(json);
    check_and_set_defaults(&mut config).map(|()| config).map_err(|error| error.to_string())
}

fn service(ports: serde_json::Value) -> serde_json::Value {
    serde_json::json!({"image": "skein/hello", "services": [{"internal_port": 8080, "ports": ports}]})
}

#[test]
fn missing_image_is_set_to_the_name_of_the_driver() {
    let command = validate(serde_json::json!({"init": {"exec": ["node", "server.js"]}})).unwrap();
    assert_eq!(command.image, "skein/command");
    let processes = validate(serde_json::json!({"processes": [{"exec": ["sleep", "1"]}]})).unwrap();
    assert_eq!(processes.image, "skein/command");
    let external = validate(serde_json::json!({"metadata": {"skein_external": "127.0.0.1:3000"}})).unwrap();
    assert_eq!(external.image, "skein/external");
    assert!(validate(serde_json::json!({"image": "flyio/hellofly:latest"})).is_ok());
    assert_eq!(
        validate(serde_json::json!({"image": "nginx", "init": {"cmd": ["nginx"]}})).unwrap().image,
        "nginx"
    );
}

#[test]
fn configuration_needs_an_image_or_a_command() {
    assert!(validate(serde_json::json!({"image": "nginx"})).is_ok());
    assert!(validate(serde_json::json!({})).unwrap_err().contains("no command to run"));
    let external = validate(serde_json::json!({"metadata": {"skein_external": "3000"}})).unwrap_err();
    assert!(external.contains("host:port"), "{external}");
}

#[test]
fn expansion_of_http_service_is_accepted() {
    let ports = serde_json::json!([
        {"port": 80, "handlers": ["http"], "force_https": true},
        {"port": 443, "handlers": ["http", "tls"], "tls_options": {"alpn": ["h2"], "versions": ["TLSv1.3"]}}
    ]);
    assert!(validate(service(ports)).is_ok());
    let bytes = serde_json::json!([{"port": 8883, "handlers": ["tls"], "tls_options": {"alpn": ["mqtt"]}}]);
    assert!(validate(service(bytes)).is_ok());
}

#[test]
fn tcp_ports_are_accepted_alone_and_in_ranges() {
    let ports = serde_json::json!([
        {"port": 7},
        {"start_port": 5000, "end_port": 5999},
        {"port": 6432, "handlers": ["pg_tls"]},
        {"port": 6000, "handlers": ["proxy_proto"]},
        {"start_port": 6001, "end_port": 6002, "handlers": ["proxy_proto"],
         "proxy_proto_options": {"version": "v2"}}
    ]);
    assert!(validate(service(ports)).is_ok());
}

#[test]
fn errors_name_the_path_of_the_invalid_member() {
    let cases = [
        (serde_json::json!([{"port": 80, "handlers": ["donuts"]}]), "there is no handler \"donuts\""),
        (serde_json::json!([{"port": 80, "handlers": ["http", "pg_tls"]}]), "can't be combined"),
        (serde_json::json!([{"port": 7, "handlers": ["tls", "http", "proxy_proto"]}]), "can't be combined"),
        (
            serde_json::json!([{"port": 7, "handlers": ["proxy_proto"], "proxy_proto_options": {"version": "v3"}}]),
            "no version \"v3\"",
        ),
        (serde_json::json!([{"handlers": ["http"]}]), "give port"),
        (
            serde_json::json!([{"port": 443, "handlers": ["tls", "http"], "tls_options": {"versions": ["TLSv1.1"]}}]),
            "TLS version \"TLSv1.1\" is not offered",
        ),
        (
            serde_json::json!([{"port": 80, "handlers": ["http"]}, {"start_port": 1, "end_port": 90, "handlers": ["http"]}]),
            "port 80 is used twice",
        ),
    ];
    for (ports, expected) in cases {
        let error = validate(service(ports)).unwrap_err();
        assert!(error.starts_with("services[0].ports["), "{error}");
        assert!(error.contains(expected), "{error}");
    }
    let https = serde_json::json!([{"port": 443, "handlers": ["tls"], "force_https": true}]);
    assert!(validate(service(https)).unwrap_err().contains("force_https"));
    let port = serde_json::json!({"image": "skein/hello", "services": [{"internal_port": 0}]});
    assert!(validate(port).unwrap_err().contains("services[0].internal_port"));
    let check = serde_json::json!({"image": "skein/hello", "checks": {"alive": {"type": "icmp"}}});
    assert!(validate(check).unwrap_err().contains("checks.alive.type"));
    let check =
        serde_json::json!({"image": "skein/hello", "checks": {"alive": {"type": "tcp", "kind": "liveness"}}});
    assert!(validate(check).unwrap_err().contains("checks.alive.kind"));
}

#[test]
fn invalid_response_headers_are_refused() {
    let with_headers = |headers: serde_json::Value| {
        let options = serde_json::json!({"response": {"headers": headers}});
        validate(service(serde_json::json!([{"port": 80, "handlers": ["http"], "http_options": options}])))
    };
    assert!(with_headers(serde_json::json!({"X-A": "1", "x-b": ["2", "3"], "server": false})).is_ok());
    let at = "services[0].ports[0].http_options.response.headers";
    assert_eq!(
        with_headers(serde_json::json!({"x a": "1"})).unwrap_err(),
        format!("{at}: \"x a\" can't be the name of a header")
    );
    for value in [
        serde_json::json!("a\nb"),
        serde_json::json!(["1", "a\nb"]),
        serde_json::json!(["1", 2]),
        serde_json::json!(1),
        serde_json::json!(true),
    ] {
        let error = with_headers(serde_json::json!({"x-a": value})).unwrap_err();
        assert!(error.starts_with(&format!("{at}.x-a: use a string")), "{error}");
    }
}

#[test]
fn unknown_type_of_concurrency_is_refused_with_the_allowed_values() {
    let with_type = |kind: &str| {
        let service = serde_json::json!({"internal_port": 1, "concurrency": {"type": kind, "soft_limit": 4}});
        validate(serde_json::json!({"image": "skein/hello", "services": [service]}))
    };
    for kind in ["", "connections", "requests"] {
        assert!(with_type(kind).is_ok(), "{kind:?}");
    }
    let error = with_type("foo").unwrap_err();
    assert_eq!(error, r#"services[0].concurrency.type: "foo" is neither "connections" nor "requests""#);
}

#[test]
fn spot_prices_are_refused_by_name() {
    let with_restart =
        |restart: serde_json::Value| serde_json::json!({"image": "skein/hello", "restart": restart});
    let unset = serde_json::json!({"policy": "always", "gpu_bid_price": 0});
    assert!(validate(with_restart(unset)).is_ok());
    let error = validate(with_restart(serde_json::json!({"gpu_bid_price": 0.5}))).unwrap_err();
    assert!(error.starts_with("restart.gpu_bid_price: ") && error.contains("not supported"), "{error}");
    let policy =
        serde_json::from_value::<MachineConfig>(with_restart(serde_json::json!({"policy": "spot-price"})));
    assert!(policy.unwrap_err().to_string().contains("spot-price"));
}

#[test]
fn missing_features_are_refused_by_name_unless_their_value_is_empty() {
    let with_member = |name: &str, value: serde_json::Value| {
        let mut json = serde_json::json!({"image": "skein/hello"});
        json[name] = value;
        validate(json)
    };
    let cases = [
        ("containers", serde_json::json!([{"name": "a"}])),
        ("statics", serde_json::json!([{"guest_path": "/a", "url_prefix": "/b", "tigris_bucket": "c"}])),
        ("processes", serde_json::json!([{"exec": ["a"]}, {"exec": ["b"]}])),
        ("processes", serde_json::json!([{"exec": ["a"], "secrets": [{"env_var": "A"}]}])),
    ];
    for (name, value) in cases {
        let empty = if value.is_string() { serde_json::json!("") } else { serde_json::json!([]) };
        assert!(with_member(name, empty).is_ok(), "{name}");
        let error = with_member(name, value).unwrap_err();
        assert!(error.starts_with(name) && error.contains("not supported"), "{error}");
    }
    assert!(with_member("guest", serde_json::json!({"memory_mb": 256, "gpus": 1})).is_ok());
}

#[test]
fn files_and_statics_need_plain_paths_and_one_content() {
    use serde_json::json;
    let with_member = |name: &str, entry| validate(json!({"image": "nginx", name: [entry]}));
    assert!(with_member("files", json!({"guest_path": "/f", "raw_value": "eA==\r\n"})).is_ok());
    assert!(with_member("statics", json!({"guest_path": "/a", "url_prefix": "/b"})).is_ok());
    let cases = [
        ("files", json!({"guest_path": "/f", "raw_value": "not base64!"}), "no base64"),
        ("files", json!({"guest_path": "/f", "raw_value": "eA==", "secret_name": "A"}), "either"),
        ("files", json!({"guest_path": "/.fly/api", "raw_value": ""}), "absolute path"),
        ("statics", json!({"guest_path": "/a/../proc"}), "absolute path"),
        ("statics", json!({"guest_path": "public"}), "absolute path"),
    ];
    for (name, entry, message) in cases {
        let error = with_member(name, entry).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn disable_machine_autostart_is_the_default_for_all_services() {
    let config = validate(serde_json::json!({
        "image": "skein/hello", "disable_machine_autostart": true,
        "services": [{"internal_port": 1}, {"internal_port": 2, "autostart": true}],
    }));
    let autostart: Vec<_> = config.unwrap().services.iter().map(|service| service.autostart).collect();
    assert_eq!(autostart, [Some(false), Some(true)]);
}

proptest! {
    #[test]
    fn two_ports_are_accepted_only_if_they_do_not_overlap(
        a in 1u16..60, more_a in 0u16..20, b in 1u16..60, more_b in 0u16..20,
    ) {
        let overlap = a <= b + more_b && b <= a + more_a;
        let range = |start: u16, more: u16| {
            serde_json::json!({"start_port": start, "end_port": start + more, "handlers": ["http"]})
        };
        prop_assert_eq!(validate(service(serde_json::json!([range(a, more_a), range(b, more_b)]))).is_ok(), !overlap);
    }
}

#[test]
fn volume_cannot_be_mounted_in_the_directories_of_skein_and_the_kernel() {
    let mount = |path| {
        validate(serde_json::json!({"image": "skein/hello", "mounts": [{"volume": "v", "path": path}]}))
    };
    for path in ["/", "/dev", "/.fly/node", "/proc/self/root/.fly", "/sys/fs"] {
        assert!(mount(path).unwrap_err().contains("can't be the path of a volume"), "{path}");
    }
    for path in ["/data", "/dev/shm", "/system"] {
        mount(path).unwrap();
    }
}
