//! Reports of runs as files: a page for people, and JUnit XML for CI systems. Both are made from records alone.

mod history;
mod html;
mod junit;
mod plot;

#[cfg(test)]
mod tests;

pub use html::html;
pub use junit::junit;

/// Removes the characters that XML can't contain, not even escaped (XML 1.0, section 2.2). HTML forbids them too.
fn without_forbidden_characters(text: &str) -> String {
    let is_allowed = |char: &char| match char {
        '\n' | '\t' => true,
        '\u{fffe}' | '\u{ffff}' => false,
        other => !other.is_control(),
    };
    text.chars().filter(is_allowed).collect()
}
