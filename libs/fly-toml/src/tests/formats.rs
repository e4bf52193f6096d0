//! Tests that JSON and YAML files have the same meaning and diagnostics as TOML files.

use std::path::Path;

use super::*;

/// All diagnostics of a file, on a platform that refuses the name `ü`.
fn messages_of(text: &str, format: Format) -> Vec<String> {
    load_on_platform(text, format).diagnostics.iter().map(ToString::to_string).collect()
}

fn load_on_platform(text: &str, format: Format) -> Loaded {
    load_with(text, format, &|setting| {
        (setting == Setting::App("ü")).then(|| Finding::error("this name is not valid"))
    })
}

#[test]
fn format_follows_from_the_file_extension() {
    for (name, format) in [
        ("fly.toml", Format::Toml),
        ("a/fly.json", Format::Json),
        ("fly.yaml", Format::Yaml),
        ("fly.yml", Format::Yaml),
        ("fly", Format::Toml),
    ] {
        assert_eq!(Format::of(Path::new(name)), format, "{name}");
    }
}

#[test]
fn the_normal_form_loads_to_the_same_value_in_every_format() {
    for text in [EXPRESS, LARGE, ""] {
        let config = valid(text);
        let json = serde_json::to_string_pretty(&config).unwrap();
        // JSON is also valid YAML.
        for format in [Format::Json, Format::Yaml] {
            let loaded = load(&json, format);
            assert_eq!(loaded.config.as_ref(), Some(&config), "{format:?} {:#?}", loaded.diagnostics);
        }
    }
}

#[test]
fn the_normal_form_keeps_uninterpreted_keys_of_any_type() {
    let text = "console_command = \"sh\"\nswap_size_mb = 512\nuser_data = { a = [1, { b = inf }], c = nan, d = 1979-05-27 }\n\
                [env]\nA = 1\n[build]\nbuilder = \"x\"\n[build.args]\nB = \"2\"\n[build.settings]\nc = -inf\nd = 2.0\ne = 2e300\n\
                [[statics]]\nguest_path = \"/a\"\n[experimental]\nenable_consul = true\n";
    let config = valid(text);
    let normal = ::toml::to_string(&config).unwrap();
    assert_eq!(valid(&normal), config, "{normal}");
    let json = serde_json::to_string(&config).unwrap();
    for format in [Format::Json, Format::Yaml] {
        assert_eq!(load(&json, format).config.as_ref(), Some(&config), "{format:?} {json}");
    }
}

pub(super) const YAML: &str = r#"
# a file as flyctl writes it
app: todo
primary_region: iad
kill_timeout: 10
env:
  NODE_ENV: production
  PORT: 8080
  ANSWER: "42"
  EMPTY:
  YES: yes
processes:
  web: |
    node server.js
  worker: >-
    node
    worker.js
http_service:
  internal_port: "3000"
  auto_stop_machines: suspend
  processes: [web]
  concurrency: {type: requests, soft_limit: 10, hard_limit: 25}
  checks:
    - &probe
      interval: 10s
      timeout: 2000
      path: /health
    - <<: *probe
      path: /deep
services:
  - protocol: tcp
    processes:
    - worker
    ports:
    - port: 5432
      handlers: [pg_tls]
"#;

#[test]
fn yaml_is_read_with_its_scalars_blocks_anchors_and_merges() {
    let loaded = load(YAML, Format::Yaml);
    let config = loaded.config.unwrap_or_else(|| panic!("{:#?}", loaded.diagnostics));
    assert_eq!(config.kill_timeout.unwrap().0.as_secs(), 10);
    let env: Vec<(&str, &str)> = config.env.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(env, [("ANSWER", "42"), ("NODE_ENV", "production"), ("PORT", "8080"), ("YES", "yes")]);
    let words = |group: &str| split_words(&config.processes[group]).unwrap();
    assert_eq!(words("web"), ["node", "server.js"]);
    let web = config.http_service.as_ref().unwrap();
    assert_eq!(web.settings.internal_port, 3000);
    let checks = &web.checks;
    assert_eq!((checks[0].path.as_deref(), checks[1].path.as_deref()), (Some("/health"), Some("/deep")));
    assert_eq!(checks[0].interval, checks[1].interval);
    assert_eq!(words("worker"), ["node", "worker.js"]);
    assert_eq!(config.services[0].ports[0].port, Some(5432));
}

#[test]
fn mistakes_are_reported_at_their_position_in_every_format() {
    let json = "{\n  \"app\": \"ü\",\n  \"http_service\": {\"internal_prot\": 1, \"force_https\": \"yes\"},\n  \"kill_timeout\": []\n}";
    let expected = [
        "2:10: error: app: ",
        "3:20: warning: http_service.internal_prot: unknown key",
        "3:55: error: http_service.force_https: expected true or false, found the string \"yes\"",
        "4:19: error: kill_timeout: expected a duration",
    ];
    let messages = messages_of(json, Format::Json);
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
    assert!(messages.iter().zip(expected).all(|(found, start)| found.starts_with(start)), "{messages:#?}");

    let yaml = "app: ü\nhttp_service:\n  internal_prot: 1\n  force_https: \"yes\"\nkill_timeout: [ü, 1]\n";
    let expected = [
        "1:6: error: app: ",
        "3:3: warning: http_service.internal_prot: unknown key",
        "4:16: error: http_service.force_https: expected true or false, found the string \"yes\"",
        "5:15: error: kill_timeout: expected a duration",
    ];
    let messages = messages_of(yaml, Format::Yaml);
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
    assert!(messages.iter().zip(expected).all(|(found, start)| found.starts_with(start)), "{messages:#?}");
    let rendered = load_on_platform(yaml, Format::Yaml).diagnostics[3].render("fly.yaml", yaml);
    assert!(rendered.ends_with("5 | kill_timeout: [ü, 1]\n  |               ^^^^^^"), "{rendered}");
}

#[test]
fn json_syntax_error_is_located_and_the_app_name_is_still_read() {
    for (text, position, message) in [
        ("", "1:1:", "expected a value, found the end"),
        ("{\"app\": \"a\",}", "1:13:", "expected a key in double quotes, found '}'"),
        ("{\"app\": \"a\" \"b\": 1}", "1:13:", "expected \",\" or \"}\""),
        ("{\"app\": \"a\", \"b\" 1}", "1:18:", "expected \":\""),
        ("{\"app\": \"a\", b: 1}", "1:14:", "expected a key"),
        ("{\"app\": \"a\", \"b\": tru}", "1:19:", "expected a value"),
        ("{\"app\": \"a\", \"b\": 01}", "1:19:", "invalid number"),
        ("{\"app\": \"a\", \"b\": 1e999}", "1:19:", "the number is out of range"),
        ("{\"app\": \"a\", \"b\": \"\\x\"}", "1:19:", "the string has an invalid escape"),
        ("{\"app\": \"a\", \"b\": \"\t\"}", "1:19:", "the string has a control character"),
        ("{\"app\": \"a\", \"b\": \"open\n\"}", "1:24:", "closing quote"),
        ("{\"app\": \"a\"} // ", "1:14:", "expected the end of the file, found '/'"),
        ("{\"app\": \"a\", \"env\": [1, null]}", "1:25:", "null has no place"),
        ("[]", "1:1:", "expected a table, found a list"),
        ("{...}", "1:2:", "expected a key"),
    ] {
        let loaded = load(text, Format::Json);
        let messages = messages_of(text, Format::Json);
        assert!(
            !loaded.is_valid() && messages[0].starts_with(position) && messages[0].contains(message),
            "{text}: {messages:#?}"
        );
        assert_eq!(loaded.app.is_some(), text.contains("app"), "{text}");
    }
    let duplicate = load("{\"app\": \"a\", \"app\": \"b\", \"env\": null}", Format::Json);
    assert_eq!(duplicate.app.as_deref(), Some("b"), "the last definition is used");
    assert!(duplicate.is_valid() && duplicate.diagnostics_of(Severity::Warning).count() == 1);
    assert_eq!(valid("").http_service, None);
    let port = load("{\"http_service\": {\"internal_port\": 3.0e3}}", Format::Json).config.unwrap();
    assert_eq!(
        port.http_service.unwrap().settings.internal_port,
        3000,
        "an exponent is allowed in a whole number"
    );
}

#[test]
fn yaml_syntax_error_is_located() {
    for (text, line, message) in [
        ("app: a\nenv: [1\n", 3, "this is not YAML"),
        ("app: a\n\tenv: 1\n", 1, "this is not YAML"),
        ("app: a\nenv: *unknown\n", 2, "this is not YAML"),
        ("app: a\napp: b\n", 2, "the key \"app\" is defined twice"),
        ("app: a\n? [b]\n: 1\n", 2, "a key must be a string"),
        ("app: a\nenv:\n  - \n", 3, "no place in a list"),
        ("app: a\nenv: &e\n  A: *e\n", 3, "an alias cannot refer to a value that contains it"),
        ("app: a\nenv: {<<: 1}\n", 2, "`<<` merges"),
        ("app: a\nenv: {<<: [1]}\n", 2, "`<<` merges"),
        ("- app: a\n", 1, "expected a table, found a list"),
        ("just text", 1, "expected a table, found the string"),
    ] {
        let loaded = load(text, Format::Yaml);
        let messages = messages_of(text, Format::Yaml);
        assert!(!loaded.is_valid(), "{text}");
        let first = &loaded.diagnostics[0];
        assert!(first.line == line && first.message.contains(message), "{text}: {messages:#?}");
    }
    assert!(load("# nothing\n", Format::Yaml).is_valid());
    let two = load("app: a\n---\napp: 7\n", Format::Yaml);
    assert!(two.is_valid() && two.diagnostics_of(Severity::Warning).count() == 1, "{:#?}", two.diagnostics);
}

#[test]
fn unquoted_yaml_scalars_have_the_same_types_as_in_go() {
    for (text, expected) in [
        ("0x1F", "31"),
        ("0o17", "15"),
        ("017", "15"),
        ("0b11", "3"),
        ("1_000", "1000"),
        ("-5", "-5"),
        ("089", "89"),
        ("1.0", "1"),
        ("2.5", "2.5"),
        ("1e3", "1000"),
        (".inf", "+Inf"),
        ("True", "true"),
        ("on", "on"),
        ("1.2.3.4", "1.2.3.4"),
        ("10:30", "10:30"),
        ("infinity", "infinity"),
        ("-", "-"),
        ("2024-01-01", "2024-01-01"),
        ("!!str 17", "17"),
        ("!!str true", "true"),
        ("'007'", "007"),
    ] {
        let loaded = load(format!("env: {{A: {text} }}\n"), Format::Yaml);
        let env = loaded.config.map(|config| config.env["A"].clone());
        if text == "-" {
            assert_eq!(env, None, "a list item inside of a table");
        } else {
            assert_eq!(env.as_deref(), Some(expected), "{text}");
        }
    }
}

#[test]
fn aliases_cannot_make_a_small_file_large() {
    let mut billion_laughs = "a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol]\n".to_owned();
    for level in 1..12 {
        let aliases = vec![format!("*a{}", level - 1); 9].join(", ");
        billion_laughs.push_str(&format!("a{level}: &a{level} [{aliases}]\n"));
    }
    let loaded = load(&billion_laughs, Format::Yaml);
    assert!(!loaded.is_valid());
    let messages = messages_of(&billion_laughs, Format::Yaml);
    assert!(
        messages.iter().any(|found| found.contains("the aliases of this file make it too large")),
        "{messages:#?}"
    );

    let wide = format!("x: &x {:?}\nenv:\n{}", "y".repeat(10_000), "  - A: *x\n".repeat(50_000));
    assert!(!load(&wide, Format::Yaml).is_valid());

    // A hundred uses of one check are allowed.
    let mut many =
        "x: &x {interval: 10s, path: /health, headers: {A: b}}\nhttp_service:\n  checks:\n".to_owned();
    many.push_str(&"  - *x\n".repeat(100));
    let config = load(&many, Format::Yaml).config.unwrap();
    assert_eq!(config.http_service.unwrap().checks.len(), 100);
}
