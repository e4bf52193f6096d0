//! Tests of Skein's own checks.

use skein_model::machine::Port;

use super::*;

#[test]
fn all_diagnostics_of_a_file_are_shown_at_once() {
    let text = "app = \"ok\"\n[http_service]\n\tinternal_prot = 3000\n  auto_stop_machines = \"of\"\n\
                [[services]]\nprotocol = \"tpc\"\nports = { port = 22, handlers = [\"htp\"] }\n[[metrics]]\npath = \"/m\"\n";
    let expected = "\
fly.toml:3:2: warning: http_service.internal_prot: unknown key, it has no effect; did you mean `internal_port`?
  |
3 |  internal_prot = 3000
  |  ^^^^^^^^^^^^^
fly.toml:4:24: error: http_service.auto_stop_machines: expected \"off\", \"stop\", \"suspend\", false or true, \
found the string \"of\"; did you mean \"off\"?
  |
4 |   auto_stop_machines = \"of\"
  |                        ^^^^
fly.toml:6:12: error: services[0].protocol: expected \"tcp\" or \"udp\", found \"tpc\"; did you mean \"tcp\"?
  |
6 | protocol = \"tpc\"
  |            ^^^^^
fly.toml:7:33: error: services[0].ports.handlers: there is no handler \"htp\"; the handlers are http, tls, \
pg_tls and proxy_proto; did you mean \"http\"?
  |
7 | ports = { port = 22, handlers = [\"htp\"] }
  |                                 ^^^^^^^
fly.toml:8:1: note: metrics: this is kept and has no effect in Skein
  |
8 | [[metrics]]
  | ^^^^^^^^^^^
fly.toml: 3 errors, 1 warning, 1 note
";
    let page = render("fly.toml", text, &read(text).diagnostics);
    assert_eq!(page, expected, "{page}");
}

#[test]
fn diagnostics_of_the_file_and_of_skein_are_in_the_order_of_the_text() {
    let text = "app = 5\nprimary_region = \"Ohio\"\n[http_service]\ninternal_port = 70000\n\
                force_https = \"yes\"\n[[services]]\nprotocol = \"sctp\"\n\
                [[services.ports]]\nport = 5432\nhandlers = [\"pgtls\"]\n";
    let messages = diagnostic_messages(text);
    let starts: Vec<&str> = messages.iter().map(|text| text.split(' ').next().unwrap()).collect();
    assert_eq!(starts, ["1:7:", "2:18:", "4:17:", "5:15:", "7:12:", "10:12:"], "{messages:#?}");
    assert!(messages[5].contains("there is no handler \"pgtls\""), "{messages:#?}");
}

#[test]
fn section_without_effect_is_kept_and_reported_as_a_note() {
    let loaded = read("[[metrics]]\npath = \"/data\"\nport = 9091\n");
    assert_eq!(
        loaded.diagnostics_of(Severity::Note).map(|d| d.key_path.as_str()).collect::<Vec<_>>(),
        ["metrics"]
    );
    assert_eq!(loaded.config.unwrap().kept["metrics"][0]["path"], "/data");
}

#[test]
fn keys_of_mounts_that_have_no_effect_are_notes() {
    let loaded = read(
        "[[mounts]]\nsource = \"data\"\ndestination = \"/data\"\ninitial_size = 2\nsnapshot_retention = 14\n\
         scheduled_snapshots = true\nauto_extend_size_threshold = 80\nauto_extend_size_increment = \"1GB\"\n\
         auto_extend_size_limit = \"5GB\"\n",
    );
    assert!(loaded.diagnostics.iter().all(|d| d.severity == Severity::Note), "{:#?}", loaded.diagnostics);
    let notes: Vec<&str> = loaded.diagnostics.iter().map(|note| note.key_path.as_str()).collect();
    assert_eq!(
        notes,
        [
            "mounts[0].scheduled_snapshots",
            "mounts[0].auto_extend_size_threshold",
            "mounts[0].auto_extend_size_increment",
            "mounts[0].auto_extend_size_limit",
        ]
    );
}

#[test]
fn keys_of_deploy_that_have_no_effect_are_notes() {
    let loaded = read(
        "[deploy]\nstrategy = \"canary\"\nmax_unavailable = 0.5\nwait_timeout = \"2m\"\n\
         release_command = \"migrate\"\nrelease_command_timeout = \"9m\"\nseed_command = \"seed\"\n",
    );
    assert!(loaded.is_valid(), "{:#?}", loaded.diagnostics);
    let notes: Vec<&str> = loaded.diagnostics_of(Severity::Note).map(|note| note.key_path.as_str()).collect();
    assert_eq!(notes, ["deploy.seed_command"]);
}

#[test]
fn size_is_a_note_because_not_every_machine_is_limited() {
    let loaded = read("[build]\nimage = \"nginx\"\n[[vm]]\nmemory = \"512mb\"\n");
    let notes: Vec<&str> = loaded.diagnostics_of(Severity::Note).map(|note| note.key_path.as_str()).collect();
    assert_eq!(notes, ["vm[0].memory"]);
}

#[test]
fn dockerfile_in_which_the_command_is_looked_for_is_not_reported() {
    let messages = diagnostic_messages("[build]\ndockerfile = \"Dockerfile.web\"\n");
    assert!(messages.is_empty(), "{messages:#?}");
}

#[test]
fn unknown_region_is_an_error_that_suggests_similar_regions() {
    assert!(read("primary_region = \"lhr\"\n").is_valid());
    for wrong in ["lrh", "LHR", "zzz"] {
        let messages = diagnostic_messages(&format!("app = \"a\"\nprimary_region = \"{wrong}\"\n"));
        assert_eq!(messages.len(), 1, "{messages:#?}");
        assert!(messages[0].starts_with("2:18: error: primary_region: there is no region"), "{messages:#?}");
        assert!(wrong == "zzz" || messages[0].contains("near ones are lhr"), "{messages:#?}");
    }
}

#[test]
fn a_retired_region_is_a_warning() {
    for code in ["mia", "scl", "sea", "bos"] {
        let text = format!("app = \"a\"\nprimary_region = \"{code}\"\n");
        let messages = diagnostic_messages(&text);
        let warning = format!("2:18: warning: primary_region: there is no region {code:?}; near ones are ");
        assert!(messages.len() == 1 && messages[0].starts_with(&warning), "{messages:#?}");
        assert!(messages[0].ends_with("or deploy with --regions"), "{messages:#?}");
        assert_eq!(machine_for_group(&text, "app").env["PRIMARY_REGION"], code);
    }
}

#[test]
fn a_tls_version_that_is_not_offered_is_an_error() {
    for port in
        ["[http_service]\n[http_service", "[[services]]\n[[services.ports]]\nport = 443\n[services.ports"]
    {
        let with = |options: &str| format!("{port}.tls_options]\n{options}\n");
        assert!(read(&with("versions = [\"TLSv1.2\"]\nalpn = [\"mqtt\"]")).is_valid(), "{port}");
        let messages = diagnostic_messages(&with("versions = [\"TLSv1.1\"]"));
        let expected = "TLS version \"TLSv1.1\" is not offered; the versions are \"TLSv1.2\" and \"TLSv1.3\"";
        assert!(
            messages.iter().any(|line| line.contains("tls_options") && line.contains(expected)),
            "{messages:#?}"
        );
    }
}

#[test]
fn udp_service_has_the_public_port_and_no_handlers() {
    let text = |internal: u16| {
        format!(
            "[[services]]\nprotocol = \"udp\"\ninternal_port = {internal}\n\
             [[services.ports]]\nport = 53\nhandlers = [\"http\"]\nforce_https = true\n"
        )
    };
    let messages = diagnostic_messages(&text(5_353));
    let error =
        "5:8: error: services[0].ports[0].port: datagrams for port 53 do not reach the internal port 5353";
    assert!(messages[0].starts_with(error) && messages[0].ends_with("internal_port = 53"), "{messages:#?}");
    let expected = Port { port: Some(53), ..Port::default() };
    assert_eq!(machine_for_group(&text(53), "app").services[0].ports, [expected]);
}

#[test]
fn a_replay_cache_without_effect_is_a_warning() {
    let rule = |keys: &str| {
        diagnostic_messages(&format!("[http_service.http_options]\nreplay_cache = {{ {keys} }}\n"))
    };
    let valid_rule = "path_prefix = \"a.example/x\", type = \"cookie\", name = \"a\", ttl_seconds = 10";
    assert_eq!(rule(valid_rule), Vec::<String>::new());
    for (from, to, expected) in [
        ("10", "5", "ttl_seconds: 5s has no effect: the minimum is 10s"),
        (", ttl_seconds = 10", "", "a replay cache without `ttl_seconds` has no effect"),
        (", name = \"a\"", "", "a replay cache without `name` has no effect"),
        ("a.example/x", "a.example:80/x", "its host is not a name or address without a port"),
        ("a.example/x", "/a/*/b", "its path is not one that ends with an optional /*"),
    ] {
        let messages = rule(&valid_rule.replace(from, to));
        assert!(messages.len() == 1 && messages[0].ends_with(expected), "{to}: {messages:#?}");
    }
}

#[test]
fn names_and_handlers_that_cannot_be_used_are_errors() {
    for (text, error) in [
        ("app = \"Shop\"\n", "1:7: error: app: app name \"Shop\" is not valid"),
        (
            "[processes]\n\"a b\" = \"run\"\n",
            "2:1: error: processes.\"a b\": process group \"a b\" is not valid",
        ),
        (
            "[[services]]\nports = { port = 1, handlers = [\"pg_tls\", \"http\"] }\n",
            "2:32: error: services[0].ports.handlers: the handlers pg_tls and http can't be combined",
        ),
    ] {
        let messages = diagnostic_messages(text);
        assert!(messages.len() == 1 && messages[0].starts_with(error), "{messages:#?}");
    }
}
