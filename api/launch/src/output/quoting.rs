//! Quotes text, so that it stays text in TOML and in a command line.

pub(super) fn string(text: &str) -> String {
    toml::Value::from(text).to_string()
}

pub(super) fn list(items: &[impl AsRef<str>]) -> String {
    toml::Value::from(Vec::from_iter(items.iter().map(AsRef::as_ref))).to_string()
}

pub(crate) fn command_line(words: &[String]) -> String {
    Vec::from_iter(words.iter().map(|word| fly_toml::quote_word(word))).join(" ")
}
