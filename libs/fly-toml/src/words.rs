//! Splits a command line into words as flyctl does, with the rules of `google/shlex`, and quotes words for one.

/// A command line that ends inside quotes or an escape. The field says which, for example `single quotes`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the command ends inside {0}; close it, or write a backslash before it")]
pub struct UnbalancedWords(pub &'static str);

/// Splits a command line into words, as flyctl splits the commands of a `fly.toml`.
///
/// Spaces separate words. Single quotes keep every character, double quotes all but backslash escapes, and a
/// backslash keeps the next character. A `#` at the start of a word begins a comment. Variables and patterns
/// are not expanded.
///
/// ```
/// assert_eq!(fly_toml::split_words("sh -c 'echo $HOME'")?, ["sh", "-c", "echo $HOME"]);
/// # Ok::<(), fly_toml::UnbalancedWords>(())
/// ```
///
/// # Errors
/// [`UnbalancedWords`] when the line ends inside quotes or after a backslash.
pub fn split_words(line: &str) -> Result<Vec<String>, UnbalancedWords> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
            '#' if word.is_none() => {
                chars.by_ref().find(|c| *c == '\n');
            }
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match chars.next() {
                        Some('\'') => break,
                        Some(c) => word.push(c),
                        None => return Err(UnbalancedWords("single quotes")),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match chars.next() {
                        Some('"') => break,
                        Some('\\') => word.push(chars.next().ok_or(UnbalancedWords("double quotes"))?),
                        Some(c) => word.push(c),
                        None => return Err(UnbalancedWords("double quotes")),
                    }
                }
            }
            '\\' => {
                let escaped = chars.next().ok_or(UnbalancedWords("a backslash escape"))?;
                word.get_or_insert_default().push(escaped);
            }
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Quotes a word if it needs that, so that a POSIX shell and [`split_words`] read it as it is.
pub fn quote_word(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:=@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// The first operator or variable of a shell that is outside of quotes, or an assignment before the program.
pub(crate) fn shell_syntax(line: &str) -> Option<&str> {
    let first_word = line.split_whitespace().next()?;
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if let Some((name, _)) = first_word.split_once('=').filter(|(name, _)| is_name(name)) {
        return Some(&first_word[..=name.len()]);
    }
    let mut quote = None;
    let mut chars = line.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None | Some('"'), '\\') => drop(chars.next()),
            (None, '"' | '\'') => quote = Some(c),
            (None, '#') if line[..at].ends_with(char::is_whitespace) => drop(chars.find(|(_, c)| *c == '\n')),
            (None, '&' | '|' | ';' | '<' | '>' | '$' | '`') => {
                let length = if line[at + 1..].starts_with(c) { 2 } else { 1 };
                return Some(&line[at..at + length]);
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        split_words(line).unwrap()
    }

    #[test]
    fn syntax_of_a_shell_is_found_outside_of_quotes() {
        for (line, expected) in [
            ("a && b", Some("&&")),
            ("a; b", Some(";")),
            ("a --port $PORT", Some("$")),
            ("MODE=1 a", Some("MODE=")),
            ("sh -c 'a && b' \"c | \\\" $d\" \\; --e=f # g > h", None),
            ("", None),
        ] {
            assert_eq!(shell_syntax(line), expected, "{line}");
        }
    }

    #[test]
    fn command_lines_split_as_flyctl_splits_them() {
        assert_eq!(words("node server.js"), ["node", "server.js"]);
        assert_eq!(words(r#"sh -c "echo 'a b' \"c\"""#), ["sh", "-c", r#"echo 'a b' "c""#]);
        assert_eq!(words(r"a\ b 'c\d' ''"), ["a b", r"c\d", ""]);
        assert_eq!(words("run # a comment\n--now a#b"), ["run", "--now", "a#b"]);
        assert!(words(" \t\n").is_empty());
    }

    #[test]
    fn an_unbalanced_quote_is_an_error_that_names_it() {
        for (line, name) in
            [("a 'b", "single quotes"), ("a \"b", "double quotes"), ("a\\", "a backslash escape")]
        {
            assert_eq!(split_words(line), Err(UnbalancedWords(name)), "{line}");
        }
    }

    #[test]
    fn words_are_quoted_only_if_needed() {
        assert_eq!(quote_word("./my-scenario.toml"), "./my-scenario.toml");
        assert_eq!(quote_word("it's a test"), r"'it'\''s a test'");
        assert_eq!(quote_word(""), "''");
    }

    proptest! {
        #[test]
        fn words_in_single_quotes_are_kept_whole(list in prop::collection::vec("[^']{0,20}", 0..6)) {
            let line: Vec<String> = list.iter().map(|word| format!("'{word}'")).collect();
            prop_assert_eq!(split_words(&line.join(" ")).unwrap(), list);
        }

        #[test]
        fn any_line_gives_words_or_an_error(line in ".{0,80}") {
            if let Ok(words) = split_words(&line) {
                prop_assert!(words.iter().map(String::len).sum::<usize>() <= line.len());
            }
        }
    }
}
