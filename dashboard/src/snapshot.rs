//! The page as a single file that works without a server.
//!
//! Browsers do not load ES modules from `file://`, so all modules become one script: each is a function that returns its
//! exports. The security policy permits this script and the style sheet by their hashes, and nothing else.

use std::fmt::Write as _;

use data_encoding::BASE64;
use ring::digest::{SHA256, digest};

use crate::FILES;

/// The module that starts the page.
const MAIN: &str = "main.js";
/// The elements of `index.html` that load other files.
const STYLE_LINK: &str = "<link rel=\"stylesheet\" href=\"style.css\">";
const SCRIPT_LINK: &str = "<script type=\"module\" src=\"main.js\"></script>";

/// Returns an HTML file that shows `json`, the recorded responses of the API.
pub fn snapshot(json: &str) -> String {
    let style = content("style.css");
    let script = script();
    let hash = |text: &str| BASE64.encode(digest(&SHA256, text.as_bytes()).as_ref());
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; base-uri 'none'; \
         form-action 'none'",
        hash(&script),
        hash(style)
    );
    // The policy comes first: it does not apply to elements before it.
    let head = format!("<meta http-equiv=\"Content-Security-Policy\" content=\"{policy}\">");
    let data = format!("<script type=\"application/json\" id=\"snapshot\">{}</script>", escape(json));
    content("index.html")
        .replacen("<head>", &format!("<head>\n{head}"), 1)
        .replacen(STYLE_LINK, &format!("<style>{style}</style>"), 1)
        .replacen(SCRIPT_LINK, &format!("{data}\n<script type=\"module\">{script}</script>"), 1)
}

/// Escapes JSON for an HTML element: no text in it can end the element or begin another one.
fn escape(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for letter in json.chars() {
        match letter {
            // Outside of strings, JSON has none of these characters.
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                // Writing to a string does not fail.
                let _written = write!(escaped, "\\u{:04x}", u32::from(letter));
            }
            _ => escaped.push(letter),
        }
    }
    escaped
}

fn content(name: &str) -> &'static str {
    let file = FILES.iter().find(|(known, _)| *known == name);
    // A test reads every module that another one imports.
    file.map(|(_, content)| *content).unwrap_or_default()
}

/// All modules as one script, each after those that it imports.
fn script() -> String {
    let mut script = String::new();
    let mut added = Vec::new();
    add(MAIN, &mut script, &mut added);
    script
}

fn add(name: &'static str, script: &mut String, added: &mut Vec<&'static str>) {
    if added.contains(&name) {
        return;
    }
    added.push(name);
    let mut body = String::new();
    let mut exports = Vec::new();
    for line in content(name).lines() {
        if let Some((names, module)) = import(line) {
            add(module, script, added);
            body += &format!("const {{{}}} = {};\n", names.replace(" as ", ": "), variable(module));
        } else if let Some(declaration) = line.strip_prefix("export ") {
            exports.push(declared_name(declaration));
            body += &format!("{declaration}\n");
        } else {
            body += &format!("{line}\n");
        }
    }
    *script += &format!(
        "const {} = (() => {{\n{body}return {{ {} }};\n}})();\n",
        variable(name),
        exports.join(", ")
    );
}

/// Splits `import { a, b } from "./c.js";` into the names and the module.
fn import(line: &'static str) -> Option<(&'static str, &'static str)> {
    let (names, module) = line.strip_prefix("import {")?.split_once("} from \"./")?;
    Some((names, module.strip_suffix("\";")?))
}

/// The name that a declaration such as `async function attempt(action) {` declares.
fn declared_name(declaration: &str) -> &str {
    let keywords = ["async", "function", "const", "class"];
    let is_part_of_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut words = declaration.split(|letter| !is_part_of_name(letter));
    words.find(|word| !word.is_empty() && !keywords.contains(word)).unwrap_or_default()
}

fn variable(module: &str) -> String {
    format!("${}", module.trim_end_matches(".js"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_loads_nothing_from_elsewhere() {
        let html = snapshot("{}");
        for link in ["href=\"style.css\"", " src=", "import {", "\nexport "] {
            assert!(!html.contains(link), "{link}");
        }
        assert!(html.contains("default-src 'none'"));
        let policy = html.find("Content-Security-Policy").unwrap();
        let style = html.find("<style>").unwrap();
        assert!(policy < style, "the policy applies to everything after it");
    }

    #[test]
    fn every_import_names_a_module_and_its_exports() {
        for (name, content) in FILES.iter().filter(|(name, _)| name.ends_with(".js")) {
            for line in content.lines().filter(|line| line.starts_with("import")) {
                let (names, module) = import(line).unwrap_or_else(|| panic!("{name}: {line}"));
                for imported in names.split(',').map(|name| name.split(" as ").next().unwrap().trim()) {
                    let is_exported = |line: &str| {
                        line.strip_prefix("export ").is_some_and(|line| declared_name(line) == imported)
                    };
                    assert!(self::content(module).lines().any(is_exported), "{name}: {imported} of {module}");
                }
            }
        }
    }

    #[test]
    fn modules_follow_those_that_they_import() {
        let script = script();
        for (name, content) in FILES.iter().filter(|(name, _)| name.ends_with(".js")) {
            let position = |module| script.find(&format!("const {} = (", variable(module)));
            let own = position(name).unwrap_or_else(|| panic!("{name} is imported"));
            for (_, module) in content.lines().filter_map(import) {
                assert!(position(module).unwrap() < own, "{name} and {module} import each other");
            }
        }
    }

    #[test]
    fn data_cannot_end_its_element() {
        let json =
            r#"{"path":"</script><script>alert(1)</script><!--\u2028"}"#.replace("\\u2028", "\u{2028}");
        let escaped = escape(&json);
        assert!(!escaped.contains(['<', '>', '\u{2028}']), "{escaped}");
        assert!(snapshot(&json).contains(&escaped));
        assert!(!content("main.js").contains("</script"));
        assert!(!script().contains("</script") && !script().contains("<!--"));
    }
}
