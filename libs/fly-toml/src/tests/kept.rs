//! Tests of keys that are kept as JSON.

use serde_json::json;

use super::*;

const NO_EFFECT: &str = "this has no effect here";

/// All diagnostics of a file, on a platform where kept keys have no effect.
fn messages(text: &str) -> Vec<String> {
    let loaded = load_with(text, Format::Toml, &|setting| {
        matches!(setting, Setting::Kept(_)).then(|| Finding::note(NO_EFFECT))
    });
    loaded.diagnostics.iter().map(ToString::to_string).collect()
}

#[test]
fn a_kept_key_of_another_type_is_an_error_at_its_position() {
    for (text, error) in [
        ("swap_size_mb = \"512\"\n", "1:16: error: swap_size_mb: expected a whole number"),
        ("console_command = 1\n", "1:19: error: console_command: expected a string, found the number 1"),
        ("statics = [1]\n", "1:12: error: statics[0]: expected a table, found the number 1"),
        (
            "[[statics]]\nguest_path = []\n",
            "2:14: error: statics[0].guest_path: expected a string, found a list",
        ),
        ("[[files]]\nprocesses = \"app\"\n", "2:13: error: files[0].processes: expected a list of strings"),
        ("[[mounts]]\nsource = 1\n", "2:10: error: mounts[0].source: expected a string"),
        ("[mount]\nscheduled_snapshots = \"yes\"\n", "2:23: error: mount.scheduled_snapshots: expected true"),
        ("[metrics]\nport = \"9090\"\n", "2:8: error: metrics.port: expected a whole number"),
        ("[build.args]\nA = 1\n", "2:5: error: build.args.A: expected a string, found the number 1"),
        ("[build]\nbuild_target = 1\n", "2:16: error: build.build_target: expected a string"),
        (
            "[build]\ncompression = \"zip\"\n",
            "2:15: error: build.compression: expected \"gzip\" or \"zstd\", found \"zip\"",
        ),
        ("[experimental]\nenable_consul = 1\n", "2:17: error: experimental.enable_consul: expected true"),
        (
            "[experimental]\nmetrics_port = \"1\"\n",
            "2:16: error: experimental.metrics_port: expected a whole",
        ),
        ("[deploy]\nrelease_command_vm = 1\n", "2:22: error: deploy.release_command_vm: expected a table"),
        (
            "[deploy]\nrelease_command_timeout = \"1 minute\"\n",
            "2:27: error: deploy.release_command_timeout: expected a duration",
        ),
        ("[vm]\ngpus = \"1\"\n", "2:8: error: vm.gpus: expected a whole number"),
        (
            "[[http_service.machine_checks]]\ncommand = \"curl\"\n",
            "2:11: error: http_service.machine_checks[0].command: expected a list of strings",
        ),
        (
            "[[services]]\nports = { port = 1 }\nmachine_checks = \"none\"\n",
            "3:18: error: services[0].machine_checks: expected a table or a list of tables",
        ),
    ] {
        let messages = messages(text);
        assert!(messages.iter().any(|found| found.starts_with(error)), "{text}: {messages:#?}");
        assert!(
            messages.iter().any(|found| found.ends_with(NO_EFFECT))
                || text.contains("metrics_port")
                || text.contains("release_command_timeout"),
            "{text}: {messages:#?}"
        );
    }
}

#[test]
fn unknown_key_of_a_kept_section_is_a_warning_with_a_suggestion() {
    let text =
        "[[mounts]]\nsuorce = \"data\"\n[[machine_checks]]\nimages = \"curl\"\n[metrics]\nzzzzzz = 1\n";
    let messages = messages(text);
    for warning in [
        "2:1: warning: mounts[0].suorce: unknown key, it has no effect; did you mean `source`?",
        "4:1: warning: machine_checks[0].images: unknown key, it has no effect; did you mean `image`?",
        "6:1: warning: metrics.zzzzzz: unknown key, it has no effect",
    ] {
        assert!(messages.iter().any(|found| found == warning), "{messages:#?}");
    }
    assert_eq!(valid(text).kept["mounts"], json!([{"suorce": "data"}]), "the unknown key is kept");
}

#[test]
fn kept_sections_are_accepted_with_all_their_keys() {
    let text = "swap_size_mb = 512\nmachine_config = \"{}\"\n[[statics]]\nguest_path = \"/a\"\nurl_prefix = \"/\"\n\
                [[files]]\nguest_path = \"/f\"\nraw_value = \"x\"\n[[mounts]]\nsource = \"data\"\ndestination = \"/data\"\n\
                initial_size = 10\nsnapshot_retention = 5\nauto_extend_size_threshold = 80\nauto_extend_size_increment = \"1GB\"\n\
                auto_extend_size_limit = \"5GB\"\n[[vm]]\nkernel_args = \"no-hlt=true\"\n[deploy.release_command_vm]\n\
                memory = \"8g\"\n[[machine_checks]]\ncommand = [\"curl\"]\nkill_timeout = \"5s\"\n";
    let loaded = read(text);
    assert!(loaded.diagnostics.iter().all(|d| d.severity == Severity::Note), "{:#?}", loaded.diagnostics);
    let kept = loaded.config.unwrap().kept;
    assert_eq!(kept["mounts"][0]["initial_size"], "10");
    assert_eq!(kept["machine_checks"], json!([{"command": ["curl"], "kill_timeout": "5s"}]));
}

#[test]
fn a_mount_smaller_than_a_gigabyte_is_refused() {
    let mount = |key: &str, value: &str| read(&format!("[mounts]\n{key} = {value}\n")).is_valid();
    for good in ["1", "\"1\"", "\"1gb\"", "\"30GB\"", "\"1000 mb\"", "\"\""] {
        assert!(mount("initial_size", good), "{good}");
    }
    for wrong in ["0", "0.5", "\"15Mb\"", "\"unparseable\"", "true"] {
        assert!(!mount("initial_size", wrong), "{wrong}");
    }
    assert!(mount("snapshot_retention", "60") && !mount("snapshot_retention", "0"));
}
