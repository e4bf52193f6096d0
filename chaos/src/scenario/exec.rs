//! Reads the line of an `exec`.
//!
//! No shell reads it, because an image may have none. The first program of `count | grep -q 70` would get the rest as
//! arguments, and the check would pass. So such a line is refused.

use fly_toml::fields::Node;

use super::value;

pub(super) struct Line {
    pub(super) line: String,
    pub(super) words: Vec<String>,
}

pub(super) fn read(value: &Node) -> Result<Line, String> {
    let words = value::words(value)?;
    let line = value::text(value)?.trim().replace("\r\n", "\n");
    let Some(syntax) = shell_syntax(&line) else { return Ok(Line { line, words }) };

    // TOML has the escapes of JSON.
    let in_shell = serde_json::Value::from(format!("sh -c '{}'", line.replace('\'', r"'\''")));
    Err(format!(
        "no shell reads this line, so `{syntax}` would be passed on as text; put it in quotes if that is meant, or \
         write exec = {in_shell}"
    ))
}

/// The first operator or substitution of a shell outside of quotes and comments.
fn shell_syntax(line: &str) -> Option<&str> {
    let mut quote = None;
    let mut is_in_word = false;
    let mut characters = line.char_indices();
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (Some(open), _) if character == open => quote = None,
            (None | Some('"'), '\\') => _ = characters.next(),
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(character),
            (None, '#') if !is_in_word => {
                characters.find(|(_, character)| *character == '\n');
                continue;
            }
            (None, _) => {
                if let Some(syntax) = leading_syntax(&line[at..], is_in_word) {
                    return Some(syntax);
                }
            }
        }
        is_in_word = !character.is_ascii_whitespace();
    }
    None
}

/// The operator or substitution with which unquoted text begins.
fn leading_syntax(text: &str, is_in_word: bool) -> Option<&str> {
    let is_of_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let length = match text.as_bytes() {
        // This separates the parameters of a URL or a form.
        [b'&', next, ..] if is_in_word && is_of_name(next) => return None,
        [b'&', b'&', ..]
        | [b'|', b'|', ..]
        | [b'<', b'<', ..]
        | [b'>', b'>', ..]
        | [b'$', b'(' | b'{', ..] => 2,
        [b'&' | b'|' | b';' | b'<' | b'>' | b'`', ..] => 1,
        [b'$', name @ ..]
            if name.first().is_some_and(|first| is_of_name(first) && !first.is_ascii_digit()) =>
        {
            1 + name.iter().take_while(|byte| is_of_name(byte)).count()
        }
        _ => return None,
    };
    Some(&text[..length])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Command, parse};

    /// The command of a check with this key, or its mistake.
    fn check(exec: &str) -> Result<Command, String> {
        let scenario = parse(&format!("title = 'a'\n[[check]]\nmachine = 'hello'\n{exec}"));
        scenario
            .map(|scenario| scenario.checks[0].command.clone())
            .map_err(|mistakes| mistakes[0].message.clone())
    }

    #[test]
    fn operators_and_substitutions_are_found_outside_of_quotes() {
        for (line, expected) in [
            ("count | grep -q 70", "|"),
            ("count|grep 70", "|"),
            ("a&&b", "&&"),
            ("a 'b' || c", "||"),
            ("a; b", ";"),
            ("a & b", "&"),
            ("a&", "&"),
            ("a 2>&1", ">"),
            ("a >> log", ">>"),
            ("psql < seed.sql", "<"),
            ("test 1 = $(count)", "$("),
            ("test 1 = `count`", "`"),
            ("test -n $URL/a", "$URL"),
            ("test -n ${URL}", "${"),
            ("a # it's\nb#c | d", "|"),
        ] {
            assert_eq!(shell_syntax(line), Some(expected), "{line}");
        }
    }

    #[test]
    fn quoted_and_harmless_characters_are_arguments() {
        for line in [
            r#"sh -c 'a | b' "c && \" $d" \; \|"#,
            "curl http://db.internal/?a=1&b=2",
            "grep -q done$ log",
            "redis-cli JSON.GET order $.total $ $1",
            "echo größe # a | b",
        ] {
            assert_eq!(shell_syntax(line), None, "{line}");
        }
    }

    #[test]
    fn refusal_has_a_form_that_gives_the_line_to_a_shell() {
        let line = r#"psql -c 'select "a\b"' | grep -q 70"#;

        let message = check(&format!("exec = {}", serde_json::Value::from(line))).unwrap_err();

        let (_, form) = message.split_once("or write ").unwrap();
        let Ok(Command::Exec { words, .. }) = check(form) else { panic!("{message}") };
        assert_eq!(words, ["sh", "-c", line]);
    }

    #[test]
    fn line_is_refused_wherever_a_command_can_stand() {
        for (table, keys) in [("step", "at = '1s'"), ("load", ""), ("check", ""), ("ready", "")] {
            let text = format!("title = 'a'\n[[{table}]]\n{keys}\nmachine = 'hello'\nexec = 'a && b'");
            let message = parse(&text).unwrap_err()[0].to_string();
            assert!(message.contains("sh -c 'a && b'"), "{table}: {message}");
        }
    }

    #[test]
    fn command_is_printed_with_its_quotes() {
        let command = check(r#"exec = "sh -c 'a | b'""#).unwrap();
        assert_eq!(command.to_string(), "sh -c 'a | b' in hello");
    }
}
