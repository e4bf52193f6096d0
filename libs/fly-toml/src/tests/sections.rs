//! Tests of all sections except services.

use serde_json::json;

use super::*;

#[test]
fn default_unit_of_a_duration_depends_on_the_key() {
    let config = valid(
        "kill_timeout = 3\n[deploy]\nwait_timeout = 5000000000\n[[http_service.checks]]\ninterval = 2500\n",
    );
    let seconds = |duration: Option<GoDuration>| duration.unwrap().0.as_secs_f64();
    assert_eq!(seconds(config.kill_timeout), 3.0);
    assert_eq!(seconds(config.deploy.wait_timeout), 5.0);
    assert_eq!(seconds(config.http_service.unwrap().checks[0].interval), 2.5);
}

#[test]
fn durations_are_numbers_or_strings_in_the_syntax_of_go() {
    let probe = |value: &str| {
        let text =
            format!("[[services]]\nports = {{ port = 1 }}\n[[services.tcp_checks]]\ninterval = {value}\n");
        seconds(valid(&text).services[0].tcp_checks[0].interval)
    };
    assert_eq!(probe("10000"), Some(10.0), "milliseconds");
    assert_eq!(probe("\"1m21s\""), Some(81.0));
    assert_eq!(probe("\"1500ms\""), Some(1.5));
    assert_eq!(probe("\"\""), None, "an empty string counts as absent");
    let top_level = |key: &str| {
        let text = format!("[checks.a]\ntype = \"tcp\"\nport = 1\n{key} = 2500\n");
        let config = valid(&text);
        let probe = &config.checks["a"].probe;
        [probe.interval, probe.timeout, probe.grace_period].map(seconds)
    };
    assert_eq!(top_level("interval"), [Some(2.5), None, None]);
    assert_eq!(top_level("timeout"), [None, Some(2.5), None]);
    assert_eq!(top_level("grace_period"), [None, None, Some(2.5)]);

    assert_eq!(seconds(valid("kill_timeout = 3\n").kill_timeout), Some(3.0), "seconds");
    assert_eq!(seconds(valid("kill_timeout = \"\"\n").kill_timeout), None);
    let old_form = "[experimental]\nkill_timeout = 3\n";
    assert_eq!(
        seconds(valid(old_form).kill_timeout),
        Some(3.0),
        "the unit is seconds in the old section too"
    );
    let both = format!("kill_timeout = \"9s\"\n{old_form}");
    assert_eq!(seconds(valid(&both).kill_timeout), Some(9.0));
    assert!(
        messages(&both)[0].starts_with("3:16: warning: experimental.kill_timeout: the `kill_timeout` at")
    );

    assert_eq!(seconds(valid("[deploy]\nwait_timeout = 5_000_000_000\n").deploy.wait_timeout), Some(5.0));
    assert!(!read("[deploy]\nwait_timeout = \"\"\n").is_valid(), "only checks and kill_timeout may be empty");
    for wrong in ["\"5\"", "\"5 s\"", "\"s\"", "-1", "true", "[]"] {
        assert!(!read(&format!("kill_timeout = {wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn a_whole_number_may_be_written_with_a_fraction_or_exponent() {
    for (text, format) in [
        (
            "kill_timeout = 3.0\n[http_service]\ninternal_port = 3e3\nmin_machines_running = 2.0\n",
            Format::Toml,
        ),
        (
            r#"{"kill_timeout": 3.0, "http_service": {"internal_port": 3e3, "min_machines_running": 2.0}}"#,
            Format::Json,
        ),
        ("kill_timeout: 3.0\nhttp_service: {internal_port: 3e3, min_machines_running: 2.0}\n", Format::Yaml),
    ] {
        let config = load(text, format).config.unwrap_or_else(|| panic!("{text}"));
        let http = config.http_service.unwrap().settings;
        assert_eq!((http.internal_port, http.min_machines_running), (3000, Some(2)), "{text}");
        assert_eq!(seconds(config.kill_timeout), Some(3.0), "{text}");
    }
    for wrong in ["2.5", "-1.0", "1e300", "nan"] {
        assert!(!read(&format!("[http_service]\nmin_machines_running = {wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn kill_signal_is_one_of_the_documented_signals() {
    for signal in ["SIGINT", "SIGTERM", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGKILL", "SIGHUP", "SIGSTOP"] {
        assert_eq!(valid(&format!("kill_signal = \"{signal}\"\n")).kill_signal.as_deref(), Some(signal));
    }
    for wrong in ["\"SIGTREM\"", "\"TERM\"", "15"] {
        assert!(!read(&format!("kill_signal = {wrong}\n")).is_valid(), "{wrong}");
    }
}

#[test]
fn an_unknown_key_is_a_warning_that_suggests_the_nearest_one() {
    let text = "[http_service]\ninternal_prot = 3000\nzzzzzzzz = 1\n";
    assert_eq!(
        messages(text),
        [
            "2:1: warning: http_service.internal_prot: unknown key, it has no effect; \
             did you mean `internal_port`?",
            "3:1: warning: http_service.zzzzzzzz: unknown key, it has no effect"
        ]
    );
    assert!(read(text).is_valid());
}

#[test]
fn key_with_a_missing_or_extra_prefix_is_suggested() {
    for (text, suggestion) in [
        ("[[http_service.http_checks]]\n", "checks"),
        ("[http_service]\nstop_machines = true\n", "auto_stop_machines"),
        ("[[services]]\nchecks = []\n", "tcp_checks"),
        ("primary-region = \"iad\"\n", "primary_region"),
    ] {
        let messages = messages(text);
        let hint = format!("unknown key, it has no effect; did you mean `{suggestion}`?");
        assert!(messages.iter().any(|found| found.ends_with(&hint)), "{text}: {messages:#?}");
    }
}

#[test]
fn a_release_command_is_read_with_its_time_limit() {
    let loaded = read("[deploy]\nrelease_command = \"migrate\"\nrelease_command_timeout = \"90s\"\n");
    assert!(loaded.diagnostics.is_empty(), "{:?}", loaded.diagnostics);
    let deploy = loaded.config.unwrap().deploy;
    assert_eq!(deploy.release_command.unwrap(), "migrate");
    assert_eq!(deploy.release_command_timeout.unwrap().0.as_secs(), 90);
}

#[test]
fn mounts_without_groups_belong_to_the_default_group() {
    let config = valid(
        "[processes]\napp = \"a\"\nworker = \"b\"\n[[mounts]]\nsource = \"data\"\ndestination = \"/data\"\n\
         initial_size = \"3gb\"\nsnapshot_retention = 14\n\
         [[mounts]]\nsource = \"jobs\"\ndestination = \"/jobs\"\nprocesses = [\"worker\"]\n",
    );
    let mounts = |group: &str| config.mounts(group);
    let data = Mount {
        source: "data".into(),
        destination: "/data".into(),
        size_gb: Some(3),
        snapshot_retention_days: Some(14),
    };
    let jobs = Mount {
        source: "jobs".into(),
        destination: "/jobs".into(),
        size_gb: None,
        snapshot_retention_days: None,
    };
    assert_eq!((mounts("app"), mounts("worker")), (vec![data], vec![jobs]));
}

#[test]
fn mount_that_creates_no_volume_is_a_warning() {
    let warnings = |mount: &str| -> Vec<String> {
        let loaded = read(&format!("[processes]\nweb = \"a\"\n[[mounts]]\n{mount}"));
        assert!(loaded.is_valid(), "{mount}: {:#?}", loaded.diagnostics);
        loaded.diagnostics_of(Severity::Warning).map(|d| format!("{}: {}", d.key_path, d.message)).collect()
    };
    let source = "source = \"data\"\n";
    let destination = "destination = \"/data\"\n";
    assert_eq!(warnings(destination), ["mounts[0]: a mount without `source` has no effect"]);
    assert_eq!(warnings(source), ["mounts[0]: a mount without `destination` has no effect"]);
    let complete = format!("{source}{destination}");
    assert!(warnings(&complete).is_empty());
    assert_eq!(
        warnings(&format!("{complete}processes = [\"web\", \"wbe\"]\n")),
        ["mounts[0].processes[1]: there is no process group \"wbe\"; did you mean \"web\"?"]
    );
}

#[test]
fn old_forms_of_sections_load_like_the_current_ones() {
    let list = valid("[[processes]]\nname = \"web\"\ncommand = \"run\"\n");
    assert_eq!(list.processes, valid("[processes]\nweb = \"run\"\n").processes);
    let env = valid("[[env]]\nA = 1\n[[env]]\nA = \"2\"\nB = true\n").env;
    assert_eq!(env.into_iter().collect::<Vec<_>>(), [("A".into(), "2".into()), ("B".into(), "true".into())]);
    let single = valid("[services]\ninternal_port = 1\n[services.ports]\nport = 2\n");
    assert_eq!(single.services[0].ports[0].port, Some(2));
    assert!(valid("[[services]]\n").services.is_empty(), "an empty service is dropped");
    assert_eq!(valid("[compute]\ncpus = 2\n").vm[0].cpus, Some(2));
    let headers = "[[http_service.checks]]\nheaders = [{ name = \"A\", value = 1 }]\n";
    assert_eq!(valid(headers).http_service.unwrap().checks[0].headers["A"], "1");
}

#[test]
fn sections_may_be_a_table_or_a_list_and_have_synonyms() {
    let kept = |text: &str| valid(text).kept;
    for key in ["mount", "mounts"] {
        for brackets in [format!("[{key}]"), format!("[[{key}]]")] {
            let text = format!("{brackets}\nsource = \"data\"\ninitial_size = 200\n");
            let expected = json!([{"source": "data", "initial_size": "200"}]);
            assert_eq!(kept(&text)["mounts"], expected, "{brackets}");
        }
    }
    let metrics = json!([{"port": 9999, "path": "/metrics"}]);
    for section in ["[metrics]", "[[metrics]]", "[metric]", "[[metric]]"] {
        assert_eq!(kept(&format!("{section}\nport = 9999\npath = \"/metrics\"\n"))["metrics"], metrics);
    }
    let old_form = "[experimental]\nmetrics_port = 9999\nmetrics_path = \"/metrics\"\n";
    assert_eq!(kept(old_form)["metrics"], metrics);
    assert_eq!(
        kept(&format!("{old_form}[metrics]\nport = 1\n"))["metrics"],
        json!([{"port": 1}]),
        "the current section takes precedence"
    );

    let sizes = valid("[vm]\ncpus = 1\n[[compute]]\ncpus = 2\n[computes]\ncpus = 3\n").vm;
    let cpus: Vec<Option<u32>> = sizes.iter().map(|vm| vm.cpus).collect();
    assert_eq!(cpus, [Some(2), Some(3), Some(1)], "all of them, in flyctl's order");
    assert_eq!(valid("[build]\nbuild_target = \"x\"\n").build.kept["build-target"], "x");
    assert_eq!(valid("[build]\nbuild-target = \"x\"\n").build.kept["build-target"], "x");

    let text = "[services]\n[services.ports]\nport = 1\n[services.tcp_checks]\ninterval = \"2s\"\n";
    assert_eq!(valid(text).services[0].tcp_checks.len(), 1);
    assert!(
        valid("[[services]]\n[[services]]\ninternal_port = 1\n").services.len() == 1,
        "empty services are dropped"
    );
    for wrong in ["mounts = 1", "vm = [\"a\"]", "services = \"web\"", "metrics = [1]"] {
        assert!(!read(wrong).is_valid(), "{wrong}");
    }
}

#[test]
fn processes_may_be_a_list_and_an_empty_list_counts_as_absent() {
    let names =
        |text: &str| -> Vec<String> { valid(text).groups().iter().map(ToString::to_string).collect() };
    for empty in ["[[processes]]\n", "processes = []\n", "[processes]\n"] {
        assert_eq!(names(empty), ["app"], "{empty}");
        assert!(valid(empty).processes.is_empty());
        assert!(read(&format!("{empty}[http_service]\n")).is_valid());
    }
    let list = "[[processes]]\nname = \"web\"\ncommand = \"./web\"\n[[processes]]\nname = \"bare\"\n";
    assert_eq!(names(list), ["bare", "web"]);
    let twice =
        "[[processes]]\nname = \"a\"\ncommand = \"x\"\n[[processes]]\nname = \"a\"\ncommand = \"y\"\n";
    assert!(messages(twice)[0].contains("warning") && messages(twice)[0].contains("is defined twice"));
    assert!(!read("[[processes]]\ncommand = \"x\"\n").is_valid(), "a process without a name");
    assert!(!read("[processes]\nweb = 1\n").is_valid());
}

#[test]
fn values_of_env_become_strings_as_go_writes_them() {
    let env = valid(
        "[[env]]\nA = 1\nB = true\nC = 1.0\nD = 1e6\nDD = 123456.0\nE = 0.00001\nF = -2.5e-7\nG = inf\nH = nan\nI = 0x1F\n\
         J = 1979-05-27\n[[env]]\nA = \"later\"\n",
    )
    .env;
    let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let expected = [
        ("A", "later"),
        ("B", "true"),
        ("C", "1"),
        ("D", "1e+06"),
        ("DD", "123456"),
        ("E", "1e-05"),
        ("F", "-2.5e-07"),
        ("G", "+Inf"),
        ("H", "NaN"),
        ("I", "31"),
        ("J", "1979-05-27"),
    ];
    assert_eq!(env, expected);
    for wrong in ["env = 1", "env = [1]", "env = { A = [] }", "env = { \"A=B\" = 1 }", "env = { \"\" = 1 }"] {
        assert!(!read(wrong).is_valid(), "{wrong}");
    }
}

#[test]
fn an_unknown_size_is_an_error_that_suggests_the_nearest() {
    for (size, suggestion) in [
        ("shared-cpu-3x", "; did you mean \"shared-cpu-1x\"?"),
        ("shared-cpu-2", "; did you mean \"shared-cpu-2x\"?"),
        ("performence-4x", "; did you mean \"performance-4x\"?"),
        ("dedicated", ""),
    ] {
        let messages = messages(&format!("[[vm]]\nsize = \"{size}\"\n"));
        let start = format!(
            "2:8: error: vm[0].size: there is no size {size:?}{suggestion}; the sizes are shared-cpu-1x, "
        );
        assert!(messages.len() == 1 && messages[0].starts_with(&start), "{messages:#?}");
    }
    for wrong in ["\"0\"", "\"-1g\"", "\"1x\"", "0", "-5", "99999999999", "\"900pb\"", "true"] {
        let messages = messages(&format!("[[vm]]\nmemory = {wrong}\n"));
        assert!(messages[0].starts_with("2:10: error: vm[0].memory: expected a"), "{wrong}: {messages:#?}");
    }
}

#[test]
fn table_of_skein_is_typed_and_survives_the_normal_form() {
    let config = valid("[skein]\nruntime = \"image\"\nuser = 999\naddresses = \"both\"\n");

    let expected = SkeinSection {
        runtime: Some(Runtime::Image),
        user: Some("999".to_owned()),
        addresses: Some(Addresses::Both),
    };
    assert_eq!(config.skein, expected);
    assert_eq!(load(serde_json::to_string(&config).unwrap(), Format::Json).config, Some(config));
    assert!(messages("skein.addresses = \"privat\"")[0].ends_with("did you mean \"private\"?"));
    assert!(messages("skein.usr = \"redis\"")[0].contains("did you mean `user`?"));
}
