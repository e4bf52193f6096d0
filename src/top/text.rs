//! Measures text in cells of the terminal, and breaks it into lines.

use ratatui::text::Span;

/// The number of terminal cells that a string covers.
pub(super) fn width(text: &str) -> usize {
    Span::raw(text).width()
}

/// The beginning of a string that fits in `cells`, with `…` at its end if something is missing.
pub(super) fn shorten(text: &str, cells: usize) -> String {
    if width(text) <= cells {
        return text.to_owned();
    }
    let (beginning, _) = text.split_at(fitting_length(text, cells.saturating_sub(1)));
    if cells == 0 { String::new() } else { format!("{beginning}…") }
}

/// The number of bytes at the beginning of a string that fit in `cells`.
fn fitting_length(text: &str, cells: usize) -> usize {
    let mut used = 0;
    let mut characters = text.char_indices();
    let end = characters.find(|(index, c)| {
        used += width(&text[*index..index + c.len_utf8()]);
        used > cells
    });
    end.map_or(text.len(), |(index, _)| index)
}

/// Breaks a line between words, so that its parts fit in `cells`. The later parts are indented like the first one.
pub(super) fn wrap(line: &str, cells: usize) -> Vec<String> {
    let text = line.trim_start();
    let indent = line.len() - text.len();
    // A deep indent in a narrow terminal would leave no space for the text.
    let indent = " ".repeat(indent.min(cells / 2));
    let space = cells.saturating_sub(indent.len()).max(1);
    let mut parts = Vec::new();
    let mut rest = text;
    while width(rest) > space {
        // At least one character, so that the loop ends also for a wide character in a single cell.
        let first = rest.chars().next().map_or(0, char::len_utf8);
        let end = fitting_length(rest, space).max(first);
        let next_is_space = rest[end..].starts_with(' ');
        let end =
            if next_is_space { end } else { rest[..end].rfind(' ').filter(|end| *end > 0).unwrap_or(end) };
        parts.push(format!("{indent}{}", rest[..end].trim_end()));
        rest = rest[end..].trim_start();
    }
    if !rest.is_empty() || parts.is_empty() {
        parts.push(format!("{indent}{rest}"));
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_text_fits_and_shows_that_something_is_missing() {
        assert_eq!(shorten("hello", 5), "hello");
        assert_eq!(shorten("hello!", 5), "hell…");
        assert_eq!(shorten("日本語", 5), "日本…");
        assert_eq!(shorten("日本語", 4), "日…");
        assert_eq!(shorten("hello", 0), "");
    }

    #[test]
    fn long_lines_are_broken_between_words_and_keep_their_indent() {
        assert_eq!(wrap("", 10), [""]);
        assert_eq!(wrap("  1. to the nearest", 12), ["  1. to the", "  nearest"]);
        assert_eq!(wrap("abcdefgh ij", 4), ["abcd", "efgh", "ij"]);
        assert_eq!(wrap("日本", 1), ["日", "本"]);
        assert_eq!(wrap("          x y", 4), ["  x", "  y"]);
    }
}
