//! Cleans what apps have printed, for all kinds of reports.

/// Removes colour codes, and the characters that XML can't contain, not even escaped (XML 1.0, section 2.2). HTML forbids
/// them too.
pub(super) fn without_forbidden_characters(text: &str) -> String {
    let is_allowed = |char: &char| match char {
        '\n' | '\t' => true,
        '\u{fffe}' | '\u{ffff}' => false,
        other => !other.is_control(),
    };
    let mut parts = text.split('\u{1b}');
    let first = parts.next();
    first.into_iter().chain(parts.map(after_colour_code)).flat_map(str::chars).filter(is_allowed).collect()
}

/// Other control sequences stay, since their last character could belong to the markup around them.
fn after_colour_code(text: &str) -> &str {
    let parameters = text.strip_prefix('[');
    let end =
        parameters.map(|rest| rest.trim_start_matches(|char: char| char.is_ascii_digit() || char == ';'));
    end.and_then(|rest| rest.strip_prefix('m')).unwrap_or(text)
}
