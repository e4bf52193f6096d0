//! Quotes text, so that it stays text in TOML and in a command line.

pub(super) fn string(text: &str) -> String {
    toml::Value::from(text).to_string()
}

pub(super) fn list(items: &[impl AsRef<str>]) -> String {
    toml::Value::from(Vec::from_iter(items.iter().map(AsRef::as_ref))).to_string()
}

/// A word as a shell and [`fly_toml::split_words`] read it.
pub(crate) fn word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

pub(crate) fn command_line(words: &[String]) -> String {
    Vec::from_iter(words.iter().map(|text| word(text))).join(" ")
}
