//! Makes text safe for a terminal. Text from apps and clients can contain control characters, which could clear the
//! screen or enter commands.

/// What happens to colour codes such as `ESC [ 1 ; 31 m`, which many apps write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Colours {
    /// They stay, and the text ends with a code that resets them.
    Keep,
    Remove,
}

/// Replaces control characters, and marks that reorder text, by `�`. Line breaks and tabs stay.
pub(super) fn printable(text: &str, colours: Colours) -> String {
    const RESET: &str = "\u{1b}[0m";
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let colour_code = colour_code_length(rest);
        let (part, after) = rest.split_at(colour_code.unwrap_or(c.len_utf8()));
        if colour_code.is_none() && acts_on_terminal(c, after) {
            output.push('\u{fffd}');
        } else if colour_code.is_none() || colours == Colours::Keep {
            output.push_str(part);
        }
        rest = after;
    }
    if output.contains('\u{1b}') && !output.ends_with(RESET) {
        output.push_str(RESET);
    }
    output
}

/// The text as a single line without colours: line breaks and tabs become spaces.
pub(super) fn single_line(text: &str) -> String {
    let text = printable(text, Colours::Remove).replace("\r\n", " ");
    text.replace(['\t', '\n', '\u{2028}', '\u{2029}'], " ")
}

/// Escapes the control characters U+007F to U+009F, which JSON permits in strings.
pub(super) fn escape_json(json: &str) -> String {
    let mut output = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '\u{7f}'..='\u{9f}' => output.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => output.push(c),
        }
    }
    output
}

/// The number of bytes of the colour code with which the text begins.
fn colour_code_length(text: &str) -> Option<usize> {
    let parameters = text.strip_prefix("\u{1b}[")?;
    let after = parameters.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';').strip_prefix('m')?;
    Some(text.len() - after.len())
}

fn acts_on_terminal(c: char, after: &str) -> bool {
    match c {
        '\t' | '\n' => false,
        '\r' => !after.starts_with('\n'),
        c => c.is_control() || reorders(c),
    }
}

/// Whether the character changes the direction of the text after it, which can hide its true order.
fn reorders(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colour_codes_and_line_breaks_reach_the_terminal() {
        let keep = |text| printable(text, Colours::Keep);
        assert_eq!(keep("a\tb é 日本\r\nc\n"), "a\tb é 日本\r\nc\n");
        assert_eq!(keep("\u{1b}[1;31mred"), "\u{1b}[1;31mred\u{1b}[0m");
        assert_eq!(keep("\u{1b}[1;31mred\u{1b}[0m"), "\u{1b}[1;31mred\u{1b}[0m");
        assert_eq!(keep("\u{1b}[2Jgone\r\u{7}"), "�[2Jgone��");
        assert_eq!(keep("\u{1b}[31"), "�[31");
        assert_eq!(keep("\u{9b}2J"), "�2J", "a control character of two bytes");
    }

    #[test]
    fn single_line_has_no_colours_and_no_control_characters() {
        assert_eq!(single_line("a\tb é\r\n日本\n"), "a b é 日本 ");
        assert_eq!(single_line("\u{1b}[1;31mred\u{1b}[0m"), "red");
        assert_eq!(single_line("\u{1b}[2J\u{1b}]0;title\u{7}"), "�[2J�]0;title�");
        assert_eq!(single_line("\r\u{8}\u{9b}5n"), "���5n");
        assert_eq!(single_line("\u{1b}[31"), "�[31");
        assert_eq!(single_line("/\u{202e}gpj.exe"), "/�gpj.exe");
    }

    #[test]
    fn json_has_no_control_characters_and_keeps_its_value() {
        let value = serde_json::json!({ "é": "\u{1b}[2J\u{7f}\u{80}\u{9f}\u{a0}" });
        let json = escape_json(&value.to_string());
        assert_eq!(json, "{\"é\":\"\\u001b[2J\\u007f\\u0080\\u009f\u{a0}\"}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), value);
    }
}
