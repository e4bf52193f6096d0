//! Makes the command of an app from a line of its `Procfile` or `package.json`.

use fly_toml::split_words;

/// The first words of a line that only a shell knows.
const SHELL_WORDS: [&str; 10] =
    ["!", ".", "cd", "eval", "exec", "export", "set", "source", "ulimit", "umask"];

/// The `start` script of a `package.json`.
///
/// # Errors
/// When the text is no JSON.
pub(super) fn start_script(text: &str) -> serde_json::Result<Option<Vec<String>>> {
    let package: serde_json::Value = serde_json::from_str(text)?;
    Ok(package["scripts"]["start"].as_str().map(shell).filter(|words| !words.is_empty()))
}

/// Splits a line into words, or wraps it in a shell if it uses shell syntax.
pub(super) fn shell(line: &str) -> Vec<String> {
    let is_plain = !line.contains(|c| "$&|;<>(){}[*?~`\\\n".contains(c));
    let is_program = |first: &String| !first.contains('=') && !SHELL_WORDS.contains(&first.as_str());
    match split_words(line) {
        Ok(words) if is_plain && words.first().is_none_or(is_program) => words,
        Ok(_) | Err(_) => ["/bin/sh", "-c", line].map(str::to_owned).into(),
    }
}
