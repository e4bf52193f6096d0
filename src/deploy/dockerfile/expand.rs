//! Quotes, escapes and variables in the arguments of a Dockerfile's instructions.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

use anyhow::{Context as _, bail};

/// How many bytes the variables of one file may expand to. Without a limit, each line could double the size.
const MAX_EXPANDED_BYTES: usize = 1 << 20;
/// How deeply `${a:-${b:-…}}` may nest.
const MAX_DEPTH: usize = 32;

/// Values by name. `None` is a value that needs a pattern, as in `${name%.*}`, which Skein does not match.
pub(in crate::deploy) type Variables = BTreeMap<String, Option<String>>;

/// Splits `a=1 b="2 3" c` into names and values. Quotes and escapes stay in the text.
pub(super) fn assignments(text: &str, escape: char) -> Vec<(&str, Option<&str>)> {
    let mut quote = None;
    let mut is_escaped = false;
    let is_separator = |c: char| {
        match (std::mem::take(&mut is_escaped), quote) {
            (true, _) => {}
            (false, Some(open)) if c == open => quote = None,
            (false, None | Some('"')) if c == escape => is_escaped = true,
            (false, Some(_)) => {}
            (false, None) if c == '"' || c == '\'' => quote = Some(c),
            (false, None) => return c.is_whitespace(),
        }
        false
    };
    let words = text.split(is_separator).filter(|word| !word.is_empty());
    words.map(|word| word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)))).collect()
}

pub(super) struct Expander {
    pub(super) escape: char,
    bytes_left: Cell<usize>,
}

impl Expander {
    pub(super) fn new(escape: char) -> Self {
        Self { escape, bytes_left: Cell::new(MAX_EXPANDED_BYTES) }
    }

    /// Removes quotes and escapes, and replaces variables by their value in the first of `scopes` that has them.
    /// Returns `None` if the result depends on a pattern.
    ///
    /// # Errors
    /// When a quote or a brace does not end, or a required variable has no value.
    pub(super) fn expand(&self, text: &str, scopes: &[&Variables]) -> anyhow::Result<Option<String>> {
        let mut input = Input { expander: self, scopes, chars: text.chars().peekable(), is_known: true };
        let expanded = input.until(None, 0)?;
        Ok(input.is_known.then_some(expanded))
    }
}

struct Input<'a> {
    expander: &'a Expander,
    scopes: &'a [&'a Variables],
    chars: Peekable<Chars<'a>>,
    is_known: bool,
}

impl Input<'_> {
    /// Expands the text up to the character `end`, or all of it.
    fn until(&mut self, end: Option<char>, depth: usize) -> anyhow::Result<String> {
        if depth > MAX_DEPTH {
            bail!("variables are nested more than {MAX_DEPTH} deep");
        }
        let escape = self.expander.escape;
        let is_quoted = end == Some('"');
        let mut text = String::new();
        loop {
            match self.chars.next() {
                c if c == end => return Ok(text),
                None => bail!("a quote or a brace does not end"),
                Some('$') => text += &self.variable(depth)?,
                Some(c) if c == escape && is_quoted => {
                    text.push(self.chars.next_if(|next| ['"', '$', escape].contains(next)).unwrap_or(c));
                }
                Some(c) if c == escape => text.extend(self.chars.next()),
                Some('"') => text += &self.until(Some('"'), depth + 1)?,
                Some('\'') if !is_quoted => loop {
                    match self.chars.next().context("a quote does not end")? {
                        '\'' => break,
                        c => text.push(c),
                    }
                },
                Some(c) => text.push(c),
            }
        }
    }

    /// Expands what follows a `$`.
    fn variable(&mut self, depth: usize) -> anyhow::Result<String> {
        let has_brace = self.chars.next_if_eq(&'{').is_some();
        let name: String =
            std::iter::from_fn(|| self.chars.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
        if name.is_empty() && !has_brace {
            return Ok("$".to_owned());
        }
        let value = self.value(&name)?;
        if !has_brace || self.chars.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default());
        }
        // After a colon, an empty variable counts as one that is not set.
        let has_colon = self.chars.next_if_eq(&':').is_some();
        let value = value.filter(|value| !(has_colon && value.is_empty()));
        let operator = self.chars.next();
        let word = self.until(Some('}'), depth + 1)?;
        match operator {
            Some('-') => Ok(value.unwrap_or(word)),
            Some('+') => Ok(value.map(|_| word).unwrap_or_default()),
            Some('?') => value.with_context(|| format!("{name} has no value; give it one in [build.args]")),
            Some('#' | '%' | '/') if !has_colon => {
                self.is_known = false;
                Ok(String::new())
            }
            _ => bail!("`${{{name}` continues in a way that Docker does not know"),
        }
    }

    fn value(&mut self, name: &str) -> anyhow::Result<Option<String>> {
        let Some(value) = self.scopes.iter().find_map(|scope| scope.get(name)) else { return Ok(None) };
        self.is_known &= value.is_some();
        let left = self.expander.bytes_left.get().checked_sub(value.as_ref().map_or(0, String::len));
        let too_large = || format!("variables expand to more than {MAX_EXPANDED_BYTES} bytes");
        self.expander.bytes_left.set(left.with_context(too_large)?);
        Ok(value.clone())
    }
}
