//! Tests the conversion of a `fly.toml` into the Machine configuration of each process group.

use skein_model::machine::Autostop::{Off, Stop, Suspend};

use super::*;

/// The `fly.toml` of a typical Node.js (Express) web app.
const EXPRESS: &str = include_str!("../../../../libs/fly-toml/src/tests/express.toml");

#[test]
fn a_typical_web_app_converts_to_the_expected_machine_config() {
    let config = serde_json::to_value(machine_for_group(EXPRESS, "app")).unwrap();
    assert_eq!(
        config,
        json!({
            "env": {"NODE_ENV": "production", "RETRIES": "3", "VERBOSE": "true",
                    "FLY_PROCESS_GROUP": "app", "PRIMARY_REGION": "iad"},
            "init": {},
            "metadata": {"fly_platform_version": "v2", "fly_process_group": "app"},
            "restart": {},
            "stop_config": {"signal": "SIGTERM", "timeout": "10s"},
            "services": [{
                "protocol": "tcp",
                "internal_port": 3000,
                "autostop": "suspend",
                "autostart": false,
                "min_machines_running": 2,
                "concurrency": {"type": "requests", "soft_limit": 10, "hard_limit": 25},
                "ports": [
                    {"port": 80, "handlers": ["http"], "force_https": true},
                    {"port": 443, "handlers": ["http", "tls"]}
                ],
                "checks": [{"type": "http", "interval": "10s", "timeout": "2s", "grace_period": "5s",
                            "method": "GET", "path": "/health",
                            "headers": [{"name": "X-Probe", "values": ["1"]}]}]
            }]
        })
    );
    assert!(diagnostic_messages(EXPRESS).is_empty());
}

#[test]
fn http_service_comes_first_and_other_services_do_not_get_its_options() {
    let text = "[[services]]\n[[services.ports]]\nport = 22\n\
                [http_service]\ninternal_port = 8080\n[http_service.http_options]\ncompress = true\n";
    let services = serde_json::to_value(machine_for_group(text, "app").services).unwrap();
    assert_eq!(services[0]["internal_port"], 8080);
    assert_eq!(services[1]["ports"], json!([{"port": 22}]));
}

#[test]
fn http_options_apply_to_both_ports_and_tls_options_to_443() {
    let text = "[http_service]\nforce_https = true\n[http_service.http_options]\ncompress = true\n\
                [http_service.tls_options]\nalpn = [\"h2\"]\n";
    let services = serde_json::to_value(machine_for_group(text, "app").services).unwrap();
    assert_eq!(
        services[0]["ports"],
        json!([
            {"port": 80, "handlers": ["http"], "force_https": true, "http_options": {"compress": true}},
            {"port": 443, "handlers": ["http", "tls"], "http_options": {"compress": true},
             "tls_options": {"alpn": ["h2"]}}
        ])
    );
}

/// A file with several process groups that have their own settings.
const GROUPS: &str = r#"
[processes]
web = "node server.js --name 'a b'"
worker = "node worker.js"
cron = ""
[http_service]
processes = ["web"]
[[services]]
processes = ["worker", "web"]
internal_port = 9000
protocol = "tcp"
[[services.ports]]
port = "9000"
[[services.tcp_checks]]
interval = "15s"
[checks.alive]
type = "http"
port = 9000
method = "get"
processes = ["worker"]
[[restart]]
policy = "never"
processes = ["worker"]
[[vm]]
size = "shared-cpu-2x"
[[vm]]
memory = "1gb"
processes = ["worker"]
"#;

#[test]
fn process_groups_get_their_own_services_checks_and_commands() {
    let text = GROUPS;
    let config = read_valid_config(text);
    let names: Vec<String> = config.groups().iter().map(ToString::to_string).collect();
    assert_eq!(names, ["cron", "web", "worker"]);
    assert_eq!(
        config.default_group(),
        "cron",
        "if no group is named `app`, the first group by name is the default"
    );

    let web = machine_for_group(text, "web");
    assert_eq!(web.init.cmd, ["node", "server.js", "--name", "a b"]);
    assert_eq!(web.services.iter().map(|s| s.internal_port).collect::<Vec<_>>(), [8080, 9000]);
    assert_eq!(web.process_group().as_str(), "web");
    assert!(web.checks.is_empty());
    assert_eq!(web.restart.policy, None);
    let guest = web.guest.unwrap();
    assert_eq!((guest.cpus, guest.memory_mb), (Some(2), Some(512)));

    let worker = machine_for_group(text, "worker");
    assert_eq!(worker.services.len(), 1);
    assert_eq!(worker.services[0].checks[0].kind, "tcp");
    assert_eq!(worker.checks["alive"].method.as_deref(), Some("GET"));
    assert_eq!(worker.restart.policy, Some(skein_model::machine::RestartPolicy::No));
    assert_eq!(worker.guest.unwrap().memory_mb, Some(1024));

    assert!(machine_for_group(text, "cron").services.is_empty());
    assert!(machine_for_group(text, "cron").init.cmd.is_empty());
    assert_eq!(machine_config(&config, "unknown"), None);
}

#[test]
fn without_a_processes_section_the_only_group_is_named_app() {
    let config = machine_for_group("[http_service]\n[experimental]\ncmd = [\"run\", \"it\"]\n", "app");
    assert_eq!(config.services[0].internal_port, 8080);
    assert_eq!(config.init.cmd, ["run", "it"]);
    assert_eq!(machine_for_group("", "app").services, []);
}

#[test]
fn auto_stop_accepts_booleans_and_strings() {
    let forms =
        [("\"off\"", Off), ("false", Off), ("\"stop\"", Stop), ("true", Stop), ("\"suspend\"", Suspend)];
    for (form, expected) in forms {
        let config = machine_for_group(&format!("[http_service]\nauto_stop_machines = {form}\n"), "app");
        assert_eq!(config.services[0].autostop, Some(expected), "{form}");
    }
    assert_eq!(
        diagnostic_messages("[http_service]\nauto_stop_machines = \"of\"\n"),
        [
            "2:22: error: http_service.auto_stop_machines: expected \"off\", \"stop\", \"suspend\", false or true, \
          found the string \"of\"; did you mean \"off\"?"
        ]
    );
}

#[test]
fn invalid_concurrency_is_reported() {
    assert!(!read("[http_service]\nconcurrency = 20\n").is_valid());
    // The next two cases only cause a warning, which says what value is used instead of the invalid one.
    assert!(
        diagnostic_messages("[http_service.concurrency]\nsoft_limit = 30\nhard_limit = 20\n")[0]
            .contains("20 is used")
    );
    assert!(
        diagnostic_messages("[http_service.concurrency]\ntype = \"donuts\"\n")[0]
            .contains("\"connections\" is used")
    );
}

#[test]
fn concurrency_can_be_a_string_with_two_limits() {
    let service = machine_for_group("[[services]]\nconcurrency = \"12,23\"\n", "app").services.remove(0);
    let expected = json!({"type": "requests", "soft_limit": 12, "hard_limit": 23});
    assert_eq!(serde_json::to_value(service.concurrency).unwrap(), expected);
}

/// An unknown concurrency type is replaced, because the API would refuse it.
#[test]
fn unknown_concurrency_type_becomes_connections() {
    let text = "[[services]]\nconcurrency = { type = \"donuts\", soft_limit = 4 }\n";
    let service = machine_for_group(text, "app").services.remove(0);
    assert_eq!(service.concurrency.unwrap().kind, "connections");
}

#[test]
fn an_omitted_protocol_stays_empty() {
    let text = "[[services]]\n[[services.ports]]\nport = 80\n";
    assert_eq!(machine_for_group(text, "app").services[0].protocol, "");
}

#[test]
fn ports_may_be_strings() {
    let text = "[[services]]\ninternal_port = \"8080\"\n[[services.ports]]\nport = \"80\"\n\
                [[services.ports]]\nstart_port = \"90\"\nend_port = \"95\"\n";
    let service = machine_for_group(text, "app").services.remove(0);
    assert_eq!(service.internal_port, 8080);
    assert_eq!((service.ports[0].range(), service.ports[1].range()), (80..=80, 90..=95));
}

#[test]
fn a_ports_entry_without_a_port_or_range_is_reported_and_matches_no_port() {
    let text = "[[services]]\n[[services.ports]]\nhandlers = []\n";
    assert!(
        diagnostic_messages(text)[0].contains("has no effect")
            && machine_for_group(text, "app").services[0].ports[0].range().is_empty()
    );
}

#[test]
fn missing_bounds_of_a_port_range_default_to_0_and_65535() {
    let range = |keys: &str| {
        let text = format!("[[services]]\n[[services.ports]]\n{keys}\n");
        machine_for_group(&text, "app").services[0].ports[0].range()
    };
    assert_eq!(range("start_port = 60000"), 60000..=65535);
    assert_eq!(range("end_port = 100"), 0..=100);
}

#[test]
fn durations_in_http_options_are_rounded_up_to_whole_seconds() {
    // Sets `option_name` and `ttl_seconds` to `value`. Returns the option in seconds, the TTL in seconds, and the
    // number of warnings. Only a TTL below 10 seconds causes a warning.
    let convert = |option_name: &str, value: &str| {
        let text = format!(
            "[http_service]\n[http_service.http_options]\n{option_name} = {value}\n\
             replay_cache = [{{ path_prefix = \"/\", type = \"cookie\", name = \"a\", ttl_seconds = {value} }}]\n"
        );
        let options = machine_for_group(&text, "app").services[0].ports[1].http_options.clone().unwrap();
        let options = serde_json::to_value(options).unwrap();
        (
            options[option_name].clone(),
            options["replay_cache"][0]["ttl_seconds"].clone(),
            read(&text).diagnostics.len(),
        )
    };
    // The last column is the number of warnings.
    for option_name in ["idle_timeout", "headers_read_timeout"] {
        for (value, seconds, warnings) in [
            ("600", 600, 0),
            ("\"90s\"", 90, 0),
            ("\"1h\"", 3600, 0),
            ("10.0", 10, 0),
            ("\"10500ms\"", 11, 0),
            ("\"1500ms\"", 2, 1),
            ("\"1ms\"", 1, 1),
            ("9", 9, 1),
        ] {
            assert_eq!(
                convert(option_name, value),
                (json!(seconds), json!(seconds), warnings),
                "{option_name} {value}"
            );
        }
    }
}

#[test]
fn a_top_level_check_takes_its_port_from_the_http_service_of_its_group() {
    let check = "[checks.a]\ntype = \"tcp\"\n";
    assert!(diagnostic_messages(check)[0].contains("needs a `port`"));
    let with_http_service =
        machine_for_group(&format!("{check}[http_service]\ninternal_port = 3000\n"), "app");
    assert_eq!(with_http_service.checks["a"].port, Some(3000));
    let http_service_only_in_web_group =
        "[processes]\napp = \"\"\nweb = \"\"\n[http_service]\nprocesses = [\"web\"]\n";
    assert!(
        !read(&format!("{http_service_only_in_web_group}{check}")).is_valid(),
        "the check belongs to the default group `app`, which has no http_service to take a port from"
    );
}

#[test]
fn a_top_level_check_without_a_processes_key_applies_only_to_the_default_group() {
    let file_with_groups = |default_group: &str, other_group: &str| {
        format!(
            "[processes]\n{default_group} = \"\"\n{other_group} = \"\"\n[checks.a]\ntype = \"tcp\"\nport = 1\n"
        )
    };
    // The default group is `app`. If no group is named `app`, it is the first group in alphabetical order.
    for (default_group, other_group) in [("app", "zz"), ("app", "aa"), ("bb", "zz")] {
        let file = file_with_groups(default_group, other_group);
        assert_eq!(machine_for_group(&file, default_group).checks.len(), 1, "{default_group}");
        assert!(machine_for_group(&file, other_group).checks.is_empty(), "{other_group}");
    }
}

#[test]
fn headers_of_checks_may_be_a_table_or_a_list() {
    let headers = |value: &str| {
        let text = format!("[[http_service.checks]]\nheaders = {value}\n");
        let headers = machine_for_group(&text, "app").services[0].checks[0].headers.clone();
        serde_json::to_value(headers).unwrap()
    };
    let both_headers = json!([{"name": "A", "values": ["1"]}, {"name": "B", "values": ["true"]}]);
    assert_eq!(headers("{ A = 1, B = true }"), both_headers);
    assert_eq!(headers("[{ name = \"A\", value = 1 }, { name = \"B\", value = true }]"), both_headers);
    assert_eq!(headers("[{ name = \"A\" }]"), json!([{"name": "A", "values": [""]}]));
    assert_eq!(headers("[]"), json!([]));
}

#[test]
fn the_method_of_top_level_checks_becomes_upper_case() {
    let top_level_check = "[checks.pg]\ntype = \"http\"\nport = 5500\nmethod = \"head\"\nheaders = []\n";
    assert_eq!(machine_for_group(top_level_check, "app").checks["pg"].method.as_deref(), Some("HEAD"));
    let service_check = "[[services]]\nports = { port = 1 }\n[[services.http_checks]]\nmethod = \"get\"\n";
    let check = &machine_for_group(service_check, "app").services[0].checks[0];
    assert_eq!(check.method.as_deref(), Some("get"), "the method of a service check keeps its case");
}

#[test]
fn processes_may_be_a_list_of_tables() {
    let list = "[[processes]]\nname = \"web\"\ncommand = \"./web\"\n[[processes]]\nname = \"bare\"\n";
    assert_eq!(machine_for_group(list, "web").init.cmd, ["./web"]);
    assert!(
        machine_for_group(list, "bare").init.cmd.is_empty(),
        "without a `command`, `cmd` stays empty, so the image's command runs"
    );
    let duplicate_name =
        "[[processes]]\nname = \"a\"\ncommand = \"x\"\n[[processes]]\nname = \"a\"\ncommand = \"y\"\n";
    assert_eq!(
        machine_for_group(duplicate_name, "a").init.cmd,
        ["y"],
        "if two entries have the same name, the last one wins"
    );
    let numeric_name_and_command = "[[processes]]\nname = 7\ncommand = 8\n";
    assert_eq!(
        machine_for_group(numeric_name_and_command, "7").init.cmd,
        ["8"],
        "numbers are converted to strings"
    );
}

#[test]
fn a_command_string_in_the_experimental_section_is_not_split() {
    let init = machine_for_group(
        "[experimental]\ncmd = \"run it\"\nexec = \"/e\"\nentrypoint = [\"a\", \"b\"]\n",
        "app",
    )
    .init;
    assert_eq!(
        (init.cmd, init.exec, init.entrypoint),
        (vec!["run it".into()], vec!["/e".into()], vec!["a".into(), "b".into()])
    );
}

#[test]
fn vm_size_selects_a_flyctl_preset_and_explicit_keys_override_it() {
    for (section, expected) in [
        ("", ("shared", 1, 256)),
        ("size = \"shared-cpu-4x\"", ("shared", 4, 1024)),
        ("size = \"performance-2x\"", ("performance", 2, 4096)),
        ("gpu_kind = \"a10\"\nmemory = \"64gb\"", ("performance", 8, 65_536)),
        ("memory = 512", ("shared", 1, 512)),
        ("memory = \"1.5 GB\"", ("shared", 1, 1536)),
        (
            "size = \"\"\nmemory = \"\"\ncpu_kind = \"\"\ncpus = 0\nmemory_mb = 0\ngpu_kind = \"\"",
            ("shared", 1, 256),
        ),
        ("memory = \"8gb\"\nmemory_mb = 1024\ncpus = 3", ("shared", 3, 1024)),
    ] {
        let guest = machine_for_group(&format!("[[vm]]\n{section}\n"), "app").guest.unwrap();
        let actual = (guest.cpu_kind.as_deref().unwrap(), guest.cpus.unwrap(), guest.memory_mb.unwrap());
        assert_eq!(actual, expected, "{section}");
    }
    assert_eq!(machine_for_group("", "app").guest, None);
    let guest =
        serde_json::to_value(machine_for_group("[vm]\nsize = \"a10\"\ngpus = 2\n", "app").guest).unwrap();
    assert_eq!(
        guest,
        json!({"cpu_kind": "performance", "cpus": 8, "memory_mb": 32768, "gpu_kind": "a10", "gpus": 2})
    );
}

#[test]
fn a_group_uses_the_last_vm_section_that_names_it_or_else_the_one_without_processes() {
    let text = "[processes]\na = \"\"\nb = \"\"\n[[vm]]\ncpus = 1\n[[vm]]\ncpus = 2\nprocesses = [\"a\"]\n\
                [[vm]]\ncpus = 3\nprocesses = [\"a\"]\n";
    assert_eq!(machine_for_group(text, "a").guest.unwrap().cpus, Some(3));
    assert_eq!(machine_for_group(text, "b").guest.unwrap().cpus, Some(1));
}

#[test]
fn host_dedication_id_of_a_vm_section_overrides_the_top_level_one() {
    let text = "host_dedication_id = \"top\"\n[processes]\na = \"\"\nb = \"\"\n[[vm]]\nprocesses = [\"a\"]\n\
                [[vm]]\nprocesses = [\"b\"]\nhost_dedication_id = \"own\"\n";
    for (group, id) in [("a", "top"), ("b", "own")] {
        let guest = serde_json::to_value(machine_for_group(text, group).guest).unwrap();
        assert_eq!(guest["host_dedication_id"], id, "{group}");
    }
}

#[test]
fn empty_strings_and_zeros_count_as_absent() {
    let text = "app = \"\"\nprimary_region = \"\"\nkill_signal = \"\"\n[deploy]\nstrategy = \"\"\n\
                [[restart]]\npolicy = \"always\"\nretries = 0\n\
                [http_service.concurrency]\nsoft_limit = 0\nhard_limit = 0\n";
    let loaded = read(text);
    assert!(loaded.diagnostics.is_empty(), "{:#?}", loaded.diagnostics);
    let config = loaded.config.unwrap();
    assert_eq!(
        (config.app.clone(), config.primary_region.clone(), config.kill_signal.clone()),
        (None, None, None)
    );
    assert_eq!(config.deploy.strategy, None);
    let machine = machine_config(&config, "app").unwrap();
    assert_eq!(machine.restart.max_retries, None, "`retries = 0` counts as unset, so the default applies");
    let limits = machine.services[0].limits();
    assert_eq!(
        (limits.soft, limits.hard),
        (20, None),
        "the default soft limit is 20; there is no default hard limit"
    );
}

proptest! {
    #[test]
    fn a_mutated_file_yields_either_machine_configs_or_error_diagnostics(
        use_groups_file in any::<bool>(),
        edits in prop::collection::vec((0usize..2000, 0usize..40, "[\\[\\]{}=.,\"'#a-z0-9 \n_-]{0,12}"), 1..6),
    ) {
        let mut text: Vec<char> = if use_groups_file { GROUPS } else { EXPRESS }.chars().collect();
        for (at, length, new) in edits {
            let at = at.min(text.len());
            let end = (at + length).min(text.len());
            text.splice(at..end, new.chars());
        }
        let text: String = text.into_iter().collect();
        let loaded = load(&text, Format::Toml);
        prop_assert_eq!(loaded.config.is_none(), loaded.diagnostics_of(Severity::Error).next().is_some());
        for diagnostic in &loaded.diagnostics {
            // Rendering uses the diagnostic's position in `text`. It must not panic, and must include the message.
            prop_assert!(diagnostic.render("fly.toml", &text).contains(&diagnostic.message));
        }
        if let Some(config) = loaded.config {
            for group in config.groups() {
                prop_assert!(machine_config(&config, group).is_some());
            }
        }
    }
}
