//! Path patterns of the replay cache: `[host]/path/*`.
//!
//! Paths are compared byte by byte and by whole segments, as the client sent them. Nothing is decoded, and
//! `..` is an ordinary segment, since the target also receives the path unchanged. All functions accept
//! arbitrary bytes, and their running time is bounded by [`MAX_PREFIX`], however long the path is.

/// The longest prefix of a pattern, in bytes.
pub const MAX_PREFIX: usize = 1_024;
/// The maximum number of segments of a prefix.
pub const MAX_SEGMENTS: usize = 32;

/// A parsed pattern `[host]/path/*`: "`example.com/api`, `example.com/api/`, and `example.com/api/*` are all
/// equivalent".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pattern<'a> {
    /// The host as written, or `None` for every host.
    pub host: Option<&'a [u8]>,
    /// The path without the final `/` and wildcard. An empty prefix matches every path.
    pub prefix: &'a [u8],
}

/// Why a pattern is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPattern {
    /// The host has a port or is malformed.
    #[error("its host is not a name or address without a port")]
    Host,
    /// The path has a wildcard before its end, a query, or an invalid byte, or the whole pattern is empty.
    #[error("its path is not one that ends with an optional /*")]
    Path,
    /// The path is longer than [`MAX_PREFIX`] or has more than [`MAX_SEGMENTS`] segments.
    #[error("it has more than {MAX_PREFIX} bytes or {MAX_SEGMENTS} segments")]
    Long,
}

impl<'a> Pattern<'a> {
    /// Parses a pattern. Surrounding whitespace is ignored.
    pub fn parse(text: &'a [u8]) -> Result<Self, BadPattern> {
        let text = text.trim_ascii();
        let (host, path) = text.split_at(text.iter().position(|byte| *byte == b'/').unwrap_or(text.len()));
        if path.is_empty() && host.is_empty() {
            return Err(BadPattern::Path);
        }
        if !host.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(byte)) {
            // IPv6 addresses are written in brackets.
            let inside = host.strip_prefix(b"[").and_then(|rest| rest.strip_suffix(b"]"));
            if !inside.is_some_and(|address| address.iter().all(|b| b.is_ascii_hexdigit() || *b == b':')) {
                return Err(BadPattern::Host);
            }
        }
        let prefix = path.strip_suffix(b"/*").or_else(|| path.strip_suffix(b"/")).unwrap_or(path);
        let plain = |byte: &u8| !byte.is_ascii_control() && !b" *?#".contains(byte);
        if !prefix.iter().all(plain) {
            return Err(BadPattern::Path);
        }
        if prefix.len() > MAX_PREFIX || prefix.iter().filter(|byte| **byte == b'/').count() > MAX_SEGMENTS {
            return Err(BadPattern::Long);
        }
        Ok(Self { host: Some(host).filter(|host| !host.is_empty()), prefix })
    }

    /// Whether the pattern matches a request. `host` is in lower case, without port and final dot.
    pub fn matches(&self, host: &str, path: &[u8]) -> bool {
        let is_named =
            |name: &[u8]| name.strip_suffix(b".").unwrap_or(name).eq_ignore_ascii_case(host.as_bytes());
        self.host.is_none_or(is_named) && covers(self.prefix, path)
    }
}

/// Whether `path` is the prefix or below it. `/some/path` covers `/some/path` and `/some/path/x`, but not
/// `/some/pathology`. The empty prefix covers every path.
pub fn covers(prefix: &[u8], path: &[u8]) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| prefix.is_empty() || rest.is_empty() || rest[0] == b'/')
}

/// All prefixes of valid patterns that cover the path, longest first. The last prefix is empty.
pub fn prefixes(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    // The end of each prefix: before a slash, or at the end of the path.
    let mut ends = [0_usize; MAX_SEGMENTS + 1];
    let mut count = 1;
    let beginning = &path[..path.len().min(MAX_PREFIX + 1)];
    let slashes = beginning.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
    let full_path_end = (beginning.len() <= MAX_PREFIX && !path.is_empty()).then_some(path.len());
    for end in slashes.chain(full_path_end) {
        // A prefix begins with a slash, so it has as many segments as slashes.
        if let Some(slot) = ends.get_mut(count) {
            *slot = end;
            count += 1;
        }
    }
    (0..count).rev().map(move |index| &path[..ends[index]])
}

/// The part of a path that determines which prefixes cover it.
pub fn covered_part(path: &[u8]) -> &[u8] {
    &path[..path.len().min(MAX_PREFIX + 1)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<(Option<&str>, &str), BadPattern> {
        let text_of = |bytes| std::str::from_utf8(bytes).unwrap();
        Pattern::parse(text.as_bytes()).map(|pattern| (pattern.host.map(text_of), text_of(pattern.prefix)))
    }

    /// "This needs to be a path-matching pattern, and implicitly ends with a wildcard `/*`."
    #[test]
    fn final_wildcard_is_optional() {
        for text in ["/some/path", "/some/path/", "/some/path/*", "  /some/path/*\t"] {
            assert_eq!(parse(text), Ok((None, "/some/path")), "{text}");
        }
        for text in ["example.com/api", "example.com/api/", "example.com/api/*"] {
            assert_eq!(parse(text), Ok((Some("example.com"), "/api")), "{text}");
        }
        assert_eq!(parse("/"), Ok((None, "")));
        assert_eq!(parse("/*"), Ok((None, "")));
        assert_eq!(parse("example.com"), Ok((Some("example.com"), "")));
        assert_eq!(parse("[2001:db8::1]/x"), Ok((Some("[2001:db8::1]"), "/x")));
    }

    /// "The domain part should not include ports; use `example.com`, not `example.com:80`."
    #[test]
    fn invalid_patterns_report_the_invalid_part() {
        for (text, error) in [
            ("example.com:80/x", BadPattern::Host),
            ("https://example.com/x", BadPattern::Host),
            ("[2001:db8::1]:80/x", BadPattern::Host),
            ("*", BadPattern::Host),
            ("exa mple/x", BadPattern::Host),
            ("", BadPattern::Path),
            ("/a/*/b", BadPattern::Path),
            ("/a*", BadPattern::Path),
            ("/a?b", BadPattern::Path),
            ("/a b", BadPattern::Path),
            (&"/a".repeat(MAX_SEGMENTS + 1), BadPattern::Long),
            (&format!("/{}", "a".repeat(MAX_PREFIX)), BadPattern::Long),
        ] {
            assert_eq!(parse(text), Err(error), "{text}");
        }
        assert!(parse(&"/a".repeat(MAX_SEGMENTS)).is_ok());
        assert!(parse(&format!("/{}", "a".repeat(MAX_PREFIX - 1))).is_ok());
    }

    #[test]
    fn prefix_covers_whole_segments() {
        let matches = |pattern: &str, host, path: &str| {
            Pattern::parse(pattern.as_bytes()).unwrap().matches(host, path.as_bytes())
        };
        assert!(matches("/some/path/*", "a", "/some/path") && matches("/some/path/*", "a", "/some/path/x"));
        assert!(!matches("/some/path/*", "a", "/some/pathology") && !matches("/some/path", "a", "/some"));
        assert!(matches("/*", "a", "/") && matches("/*", "a", "*") && matches("/*", "a", "/x/y"));
        assert!(matches("Example.COM./x", "example.com", "/x") && !matches("example.com/x", "b", "/x"));
        assert!(!matches("/some/path", "a", "/some/%70ath"), "nothing is decoded");
    }

    proptest! {
        #[test]
        fn prefixes_are_all_covering_prefixes_longest_first(
            path in proptest::collection::vec(prop_oneof![Just(b'/'), any::<u8>()], 0..80),
            text in proptest::collection::vec(prop_oneof![Just(b'/'), any::<u8>()], 0..40),
        ) {
            let all: Vec<&[u8]> = prefixes(&path).collect();
            prop_assert!(all.is_sorted_by(|a, b| a.len() > b.len()), "{all:?}");
            prop_assert!(all.iter().all(|prefix| covers(prefix, &path)));
            prop_assert_eq!(all.last(), Some(&&b""[..]));
            let pattern = Pattern::parse(&text);
            for prefix in pattern.iter().map(|pattern| pattern.prefix).chain((0..path.len()).map(|end| &path[..end])) {
                // Check each prefix that a valid pattern can have.
                let text = [prefix, b"/*"].concat();
                if covers(prefix, &path) && Pattern::parse(&text).is_ok_and(|pattern| pattern.host.is_none()) {
                    prop_assert!(all.contains(&prefix), "{prefix:?} of {path:?}");
                }
            }
        }

        #[test]
        fn only_the_beginning_of_a_long_path_matters(path in proptest::collection::vec(Just(b'/'), 0..4_000)) {
            prop_assert!(prefixes(&path).count() <= MAX_SEGMENTS + 1);
            prop_assert!(prefixes(&path).eq(prefixes(covered_part(&path))));
        }
    }
}
