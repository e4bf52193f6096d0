//! Reads `.env` files. Where the dotenv libraries of Node.js and Python agree, the value is theirs. Where they differ,
//! the text is taken as it is written, with a warning. No message contains a value.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use skein_model::SecretName;

#[derive(Debug, Default)]
pub(super) struct EnvFile {
    pub(super) values: BTreeMap<String, String>,
    pub(super) warnings: Vec<String>,
}

/// A value, and how it was read if the libraries differ about it.
type Value = (String, Option<&'static str>);

/// Parses lines `NAME=VALUE`. Empty lines and comments are skipped, `export` and quotes are removed, and a quoted value
/// may span several lines.
pub(super) fn parse(text: &str) -> anyhow::Result<EnvFile> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut file = EnvFile::default();
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid_line = || format!("line {} of standard input is not NAME=VALUE", index + 1);
        let (name, written) = line.split_once('=').with_context(invalid_line)?;
        let exported =
            name.trim_end().strip_prefix("export").filter(|rest| rest.starts_with(char::is_whitespace));
        let name: SecretName = exported.unwrap_or(name).trim().parse().with_context(invalid_line)?;
        let start = written.trim_start();
        let (value, difference) =
            match ["\"\"\"", "\"", "'"].into_iter().find(|quote| start.starts_with(*quote)) {
                Some(quote) => {
                    let next_lines = lines.by_ref().map(|(_, line)| line);
                    let inner = between_quotes(&start[quote.len()..], quote, next_lines)
                        .with_context(invalid_line)?;
                    quoted(&inner, quote)
                }
                None => unquoted(written),
            };
        let has_variable = value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'));
        let reasons = difference.into_iter().chain(has_variable.then_some("`${…}` is not replaced"));
        file.warnings.extend(reasons.map(|reason| {
            format!("warning: {name} in line {}: {reason}; dotenv libraries differ about this", index + 1)
        }));
        file.values.insert(name.to_string(), value);
    }
    Ok(file)
}

/// A value without quotes ends at a `#` that follows a space.
fn unquoted(written: &str) -> Value {
    let comment = written.match_indices('#').find(|(at, _)| written[..*at].ends_with(char::is_whitespace));
    let value = written[..comment.map_or(written.len(), |(at, _)| at)].trim();
    let difference = if value.starts_with('`') && written.trim_start()[1..].contains('`') {
        Some("the backticks are part of the value")
    } else {
        value.contains('#').then_some("a `#` without a space before it is part of the value")
    };
    (value.to_owned(), difference)
}

/// In double quotes, `\n` and `\r` are line ends.
fn quoted(inner: &str, quote: &str) -> Value {
    if quote.len() == 3 {
        let value = inner.strip_prefix('\n').unwrap_or(inner).to_owned();
        return (value, Some("the value is all the text between the triple quotes"));
    }
    let mut value = String::new();
    let mut difference = None;
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        match (c, if c == '\\' { chars.next() } else { None }) {
            (_, Some('n')) if quote == "\"" => value.push('\n'),
            (_, Some('r')) if quote == "\"" => value.push('\r'),
            (c, escaped) => {
                // Python's library reads these as escapes, and that of Node.js does not.
                let disputed = if quote == "\"" { "\\'\"abftv" } else { "\\'" };
                if c == '\\' && escaped.is_none_or(|escaped| disputed.contains(escaped)) {
                    difference = Some("a backslash is part of the value");
                } else if quote.starts_with(c) {
                    difference = Some("the quotes within the quotes are part of the value");
                }
                value.push(c);
                value.extend(escaped);
            }
        }
    }
    (value, difference)
}

/// Returns the text from `line`, which follows the opening quote, to the closing quote.
fn between_quotes<'a>(
    mut line: &'a str,
    quote: &str,
    mut next_lines: impl Iterator<Item = &'a str>,
) -> anyhow::Result<String> {
    let mut value = String::new();
    loop {
        if let Some(last_line) = before_closing_quote(line, quote) {
            return Ok(value + last_line);
        }
        // Other quotes, as in `don't`, belong to a value that continues on the next line.
        let is_end = |after: &str| after.starts_with([' ', '\t', ',', ';']);
        if value.is_empty() && quotes(line, quote).next().is_some_and(|(_, after)| is_end(after)) {
            bail!("only a comment may follow the closing quote");
        }
        value.push_str(line);
        value.push('\n');
        line = next_lines.next().context("a quote does not end")?;
    }
}

/// Returns the text before the closing quote, or `None` if the value continues on the next line. Only spaces and a
/// comment may follow the closing quote, so a value can contain the same quotes.
fn before_closing_quote<'a>(line: &'a str, quote: &str) -> Option<&'a str> {
    // A `#` right after a later quote is a part of the value, as in "{"color":"#fff"}".
    let is_end = |index, after: &str| {
        let rest = after.trim_start();
        rest.is_empty() || (rest.starts_with('#') && (index == 0 || rest != after))
    };
    let closing = quotes(line, quote).enumerate().find(|(index, (_, after))| is_end(*index, after));
    let closing = closing.map(|(_, (before, _))| before);
    // In 'C:\' and in """x"""" the last quote closes all the same.
    closing.or_else(|| {
        line.trim_end().strip_suffix(quote).filter(|before| quote != "\"" || !before.ends_with('\\'))
    })
}

/// Returns the text before and after each quote in a line that no backslash escapes.
fn quotes<'a>(line: &'a str, quote: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    line.match_indices(quote).filter_map(move |(at, quote)| {
        let before = &line[..at];
        let backslashes = before.len() - before.trim_end_matches('\\').len();
        backslashes.is_multiple_of(2).then_some((before, &line[at + quote.len()..]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value of `A`, and the warnings. Checks that the next line is read too.
    fn value_of(text: &str) -> (String, Vec<String>) {
        let EnvFile { mut values, warnings } =
            parse(&format!("# c\r\n\r\nA={text}\nexport\tB = \"2\"\n")).unwrap();
        assert_eq!(values["B"], "2", "{text}");
        (values.remove("A").unwrap(), warnings)
    }

    #[test]
    fn value_is_that_of_the_dotenv_libraries_where_they_agree() {
        for (text, expected) in [
            ("25  # connections", "25"),
            (" # ask for one", ""),
            ("a\t#b #c", "a"),
            ("", ""),
            (" two words ", "two words"),
            ("it's $HOME", "it's $HOME"),
            (r"a\nb", r"a\nb"),
            (r#"{"a": 1}"#, r#"{"a": 1}"#),
            ("\"x\"#note", "x"),
            ("\"x\" # say \"y\"", "x"),
            ("'x'\t# the 'old' one", "x"),
            ("\"\" # empty", ""),
            ("\" x # y \"", " x # y "),
            ("\"1  \n  2\"  ", "1  \n  2"),
            ("\"1\r\n2\r3\" # note\r", "1\n2\n3"),
            (r#""a\nb\r""#, "a\nb\r"),
            (r"'a\nb'", r"a\nb"),
            (r#""C:\dir\$x""#, r"C:\dir\$x"),
        ] {
            assert_eq!(value_of(text), (expected.to_owned(), Vec::new()), "{text}");
        }
        assert_eq!(parse("export=1\rC=2").unwrap().values.len(), 2);
    }

    #[test]
    fn value_about_which_the_libraries_differ_is_taken_as_written_with_a_warning() {
        for (text, expected) in [
            ("hunter#2", "hunter#2"),
            ("#hunter", "#hunter"),
            ("`hunter`", "`hunter`"),
            ("${hunter}/x", "${hunter}/x"),
            ("'${hunter}'", "${hunter}"),
            (r#""hunter\t""#, r"hunter\t"),
            (r#""hunter\\n""#, r"hunter\\n"),
            (r#""say \"hunter\" # all""#, r#"say \"hunter\" # all"#),
            (r"'hunter\'s'", r"hunter\'s"),
            (r"'hunter\'", r"hunter\"),
            ("\"say \"hunter\"\"", "say \"hunter\""),
            ("\"{\"color\":\"#fff\"}\"", "{\"color\":\"#fff\"}"),
            ("'don't\nstop'", "don't\nstop"),
            ("\"\"\"\nx\ny\n\"\"\" # note", "x\ny\n"),
        ] {
            let (value, warnings) = value_of(text);
            assert_eq!((value.as_str(), warnings.len()), (expected, 1), "{text}");
            assert!(warnings[0].contains("A in line 3") && !warnings[0].contains("hunter"), "{warnings:?}");
        }
    }

    #[test]
    fn error_names_the_line_and_not_the_value() {
        for text in
            ["hunter2", "A=\"hunter2\n", "1A=hunter2", "A=\"x\" hunter2\nB=\"2\"", "A='x'; hunter2\nB='2'"]
        {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains("line 1") && !error.contains("hunter2"), "{error}");
        }
    }
}
