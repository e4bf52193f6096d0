//! Tests of services, their ports and health checks.

use super::*;

#[test]
fn two_services_cannot_claim_one_port() {
    let service = |protocol: &str, port: &str| {
        format!("[[services]]\nprotocol = \"{protocol}\"\n[[services.ports]]\n{port}\n")
    };
    let conflict =
        format!("{}{}", service("tcp", "port = 5000"), service("", "start_port = 4000\nend_port = 6000"));
    let errors = messages(&conflict);
    assert_eq!(errors.len(), 1, "{errors:#?}");
    assert!(
        errors[0].contains("services[1].ports[0].start_port: TCP port 5000 is taken by services[0]"),
        "{errors:#?}"
    );

    let other_protocol = format!("{}{}", service("tcp", "port = 5000"), service("udp", "port = 5000"));
    assert!(read(&other_protocol).is_valid(), "ports of different protocols do not conflict");

    let http = format!("[http_service]\n{}", service("tcp", "port = 443"));
    assert!(messages(&http)[0].contains("TCP port 443 is taken by http_service already"));
    assert!(messages(&service("tcp", "start_port = 6000\nend_port = 4000"))[0].contains("runs backwards"));
}

#[test]
fn force_https_goes_only_with_the_http_handler() {
    let port = |handlers: &str| {
        format!("[[services]]\n[[services.ports]]\nport = 1\nhandlers = [{handlers}]\nforce_https = true\n")
    };
    assert!(read(&port("\"http\"")).is_valid());
    for handlers in ["", "\"tls\", \"http\"", "\"tls\""] {
        assert!(!read(&port(handlers)).is_valid(), "{handlers}");
    }
}

#[test]
fn with_processes_a_service_must_name_groups_that_exist() {
    let text = |groups: &str| format!("[processes]\nweb = \"run\"\n[http_service]\n{groups}\n");
    assert!(read(&text("processes = [\"web\"]")).is_valid());
    assert!(messages(&text(""))[0].contains("a service needs `processes`"));
    assert!(
        messages(&text("processes = [\"wbe\"]"))[0]
            .ends_with("no process group \"wbe\"; did you mean \"web\"?")
    );
}

#[test]
fn a_port_must_be_a_number_from_1_to_65535() {
    for wrong in ["\"eighty\"", "\"\"", "\"70000\"", "0", "-1", "80.5", "true", "[80]", "1_000_000"] {
        let text = format!("[[services]]\n[[services.ports]]\nport = {wrong}\n");
        let messages = messages(&text);
        assert!(
            messages.iter().any(|s| s.contains("expected a port from 1 to 65535")),
            "{wrong}: {messages:#?}"
        );
    }
}

#[test]
fn invalid_concurrency_is_an_error_and_the_app_name_is_still_read() {
    for wrong in ["20", "\"20\"", "\"a,b\"", "\"1,2,3\"", "[1, 2]", "true"] {
        let loaded = read(&format!("app = \"a\"\n[[services]]\nconcurrency = {wrong}\n"));
        assert!(!loaded.is_valid(), "{wrong}");
        assert_eq!(loaded.app.as_deref(), Some("a"));
    }
}

#[test]
fn invalid_value_of_auto_stop_machines_is_an_error() {
    for wrong in ["\"true\"", "\"Off\"", "\"\"", "1", "\"never\"", "[]", "{}"] {
        assert!(!read(&format!("[[services]]\nauto_stop_machines = {wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn check_times_beyond_the_limits_are_warnings() {
    let messages = |key: &str, value: &str| {
        let text = format!("[http_service]\n[[http_service.checks]]\n{key} = \"{value}\"\n");
        assert!(read(&text).is_valid());
        super::messages(&text)
    };
    for (key, value, expected) in [
        ("interval", "0s", Some("1s")),
        ("interval", "999ms", Some("1s")),
        ("interval", "1s", None),
        ("timeout", "1m", None),
        ("timeout", "61s", Some("1m0s")),
        ("grace_period", "0s", None),
        ("grace_period", "1ms", Some("1s")),
        ("grace_period", "2m", Some("1m0s")),
    ] {
        let messages = messages(key, value);
        match expected {
            Some(expected) => {
                assert!(
                    messages[0].contains("warning") && messages[0].contains(&format!("{expected} is used")),
                    "{messages:?}"
                );
            }
            None => assert!(messages.is_empty(), "{key} {value}: {messages:?}"),
        }
    }
}

#[test]
fn invalid_headers_of_checks_are_errors() {
    for wrong in ["[{ value = 1 }]", "[\"A: 1\"]", "\"A: 1\"", "{ A = [1] }"] {
        assert!(!read(&format!("[[http_service.checks]]\nheaders = {wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn top_level_checks_are_a_table_or_a_list_and_need_a_type() {
    let table = "[checks.pg]\ntype = \"http\"\nport = 5500\nmethod = \"head\"\nheaders = []\n";
    let list = "[[checks]]\nname = \"pg\"\ntype = \"http\"\nport = 5500\nmethod = \"head\"\n";
    assert_eq!(valid(table).checks, valid(list).checks);
    assert!(!read("[[checks]]\ntype = \"tcp\"\nport = 1\n").is_valid(), "a list needs names");
    for wrong in ["", "type = \"script\"", "type = 1"] {
        assert!(!read(&format!("[checks.a]\nport = 1\n{wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn an_unknown_group_of_a_service_is_an_error_and_a_missing_port_a_warning() {
    let service = |keys: &str| format!("[processes]\nweb = \"\"\n[[services]]\ninternal_port = 1\n{keys}\n");
    let missing = read(&service("ports = { port = 1 }"));
    let errors: Vec<&str> = missing.diagnostics_of(Severity::Error).map(|d| d.key_path.as_str()).collect();
    assert_eq!(errors, ["services[0]"]);
    let unknown = read(&service("ports = { port = 1 }\nprocesses = [\"web\", \"wob\"]"));
    let errors: Vec<&str> = unknown.diagnostics_of(Severity::Error).map(|d| d.key_path.as_str()).collect();
    assert_eq!(errors, ["services[0].processes[1]"]);
    let portless = read(&service("processes = [\"web\"]"));
    assert!(portless.is_valid());
    assert_eq!(portless.diagnostics_of(Severity::Warning).count(), 1);
}

#[test]
fn the_address_is_shared_only_for_http_and_https() {
    let ip_type = |protocol: &str, port: &str| {
        let text = format!("[[services]]\nprotocol = \"{protocol}\"\n[[services.ports]]\n{port}\n");
        valid(&text).ip_type()
    };
    for shared in [
        "port = 80\nhandlers = [\"http\"]",
        "port = 443\nhandlers = [\"http\", \"tls\"]",
        "port = \"443\"\nhandlers = [\"tls\", \"http\"]",
    ] {
        assert_eq!(ip_type("tcp", shared), IpType::Shared, "{shared}");
        assert_eq!(ip_type("TCP", shared), IpType::Shared, "{shared}");
        assert_eq!(ip_type("udp", &shared.replace("handlers", "#")), IpType::Dedicated);
    }
    for dedicated in [
        "port = 80",
        "port = 443\nhandlers = [\"tls\"]",
        "port = 443\nhandlers = [\"http\"]",
        "port = 8080\nhandlers = [\"http\"]",
        "start_port = 80\nend_port = 81\nhandlers = [\"http\"]",
        "start_port = 1",
        "end_port = 79",
    ] {
        assert_eq!(ip_type("tcp", dedicated), IpType::Dedicated, "{dedicated}");
    }
    assert_eq!(valid("[http_service]\n").ip_type(), IpType::Shared, "only [[services]] count");
    assert_eq!(valid("").ip_type(), IpType::Shared);
    assert_eq!(
        ip_type("", "port = 22"),
        IpType::Shared,
        "services without a protocol do not count, as in flyctl"
    );
}

#[test]
fn invalid_response_headers_are_errors() {
    let headers = "http_service.http_options.response.headers";
    for (line, expected) in [
        ("\"x a\" = \"1\"", "\"x a\" can't be the name of a header"),
        ("x-a = \"1\\n2\"", "a header's value can't have control characters"),
        ("x-a = [\"1\", \"1\\n2\"]", "a header's value can't have control characters"),
        ("x-a = 1", "expected a string or a list of strings, or false to remove it, found the number 1"),
    ] {
        let loaded = read(&format!("[{headers}]\n{line}\n"));
        let messages: Vec<&str> = loaded.diagnostics.iter().map(|d| d.message.as_str()).collect();
        assert_eq!((loaded.is_valid(), messages), (false, vec![expected]), "{line}");
    }
    assert!(read(&format!("[{headers}]\nX-A = [\"1\", \"2\"]\nserver = false\n")).is_valid());
}

#[test]
fn port_options_without_a_port_number_are_a_warning() {
    for text in [
        "[services.ports.http_options]\nidle_timeout = 600\n",
        "[services.ports.proxy_proto_options]\nversion = \"v2\"\n",
        "[[http_service.http_options.replay_cache]]\npath_prefix = \"a.example/api\"\n",
    ] {
        let loaded = read(text);
        assert!(loaded.is_valid(), "{text}: {:#?}", loaded.diagnostics);
        assert!(
            loaded.diagnostics_of(Severity::Warning).any(|d| d.message.contains("has no effect")),
            "{text}"
        );
        assert_eq!(loaded.config.unwrap().ip_type(), IpType::Shared);
    }
}

proptest! {
    #[test]
    fn ports_conflict_exactly_when_ranges_of_one_protocol_overlap(
        ranges in prop::collection::vec((1u16..60, 0u16..20, any::<bool>()), 1..6),
    ) {
        let mut text = String::new();
        for (start, length, udp) in &ranges {
            let protocol = if *udp { "udp" } else { "tcp" };
            let end = start + length;
            text.push_str(&format!(
                "[[services]]\nprotocol = \"{protocol}\"\n[[services.ports]]\nstart_port = {start}\nend_port = {end}\n"
            ));
        }
        let overlaps = ranges.iter().enumerate().any(|(i, a)| {
            ranges[..i].iter().any(|b| a.2 == b.2 && a.0 <= b.0 + b.1 && b.0 <= a.0 + a.1)
        });
        prop_assert_eq!(!read(&text).is_valid(), overlaps);
    }
}
