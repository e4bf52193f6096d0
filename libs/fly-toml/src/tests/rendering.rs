//! Tests of diagnostics rendered for a terminal.

use super::*;

#[test]
fn a_diagnostic_shows_its_line_with_the_position_marked() {
    let text = "app = \"ok\"\n  kill_timeout = \"1 minute\"\n";
    let rendered = read(text).diagnostics[0].render("fly.toml", text);
    assert_eq!(
        rendered,
        "fly.toml:2:18: error: kill_timeout: expected a duration such as \"15s\" or \"1m30s\", or a number \
         of seconds, found the string \"1 minute\"\n  |\n2 |   kill_timeout = \"1 minute\"\n  |                  ^^^^^^^^^^"
    );
}

#[test]
fn columns_count_characters_instead_of_bytes() {
    assert!(messages("env = { \"Ü\" = \"ß\", X = [] }\n")[0].starts_with("1:24: error: env.X"));
}

#[test]
fn page_contains_all_diagnostics_and_their_count() {
    let text = "app = 1\nprimary_region = 2\n\n[env]\nA = []\n";
    let loaded = read(text);
    let each: String = loaded.diagnostics.iter().map(|d| d.render("f", text) + "\n").collect();
    assert_eq!(render("f", text, &loaded.diagnostics), each + "f: 3 errors\n");
    assert_eq!(render("f", "", &read("").diagnostics), "");
}

#[test]
fn a_long_line_is_shortened_around_the_position() {
    let text = format!("env = {{ A = \"{}\", B = [], C = \"{}\" }}\n", "ü".repeat(300), "x".repeat(300));
    let rendered = read(&text).diagnostics[0].render("f", &text);
    let lines: Vec<&str> = rendered.lines().collect();
    assert!(lines[2].starts_with("1 | …ü") && lines[2].ends_with("x…"), "{rendered}");
    let at = lines[3].find('^').unwrap();
    let marked: String = lines[2].chars().skip(at).take(2).collect();
    assert_eq!(marked, "[]", "{rendered}");
}

#[test]
fn control_characters_of_a_file_do_not_reach_the_terminal() {
    let text = "app = \"\u{202e}\u{1b}[31m\" # \u{200b}\r\n";
    let rendered = render("f", text, &read("app = 1 # x\r\n").diagnostics);
    assert!(
        rendered.chars().all(|c| c == '\n' || !c.is_control() && c != '\u{202e}' && c != '\u{200b}'),
        "{rendered:?}"
    );
    let loaded = read("app = \"\u{1b}[31m\"\n\"\u{1b}k\" = 1\n");
    assert!(loaded.diagnostics.len() >= 2);
    for diagnostic in loaded.diagnostics {
        let line = diagnostic.to_string();
        assert!(line.chars().all(|c| !c.is_control()), "{line:?}");
    }
}
