//! Scans the requests of an HTTP/1 connection for two faults that hyper does not report: hyper accepts a
//! repeated `Content-Length` with the same value, and accepts a bare line feed in trailers as part of the
//! line.
//!
//! The scanner finds the end of each message in the same way as hyper. hyper rejects malformed messages and
//! closes the connection, so the result of the scan after a malformed message does not matter.

use memchr::{memchr, memchr2};

/// A fault, with its position in the scanned bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeadFault {
    /// The colon after the second `Content-Length` of a head. The scan ends there.
    SecondLength(usize),
    /// A line feed in trailers without a carriage return. The caller inserts the carriage return and
    /// continues the scan there.
    LineFeed(usize),
}

/// A header field that affects the framing of the message or the protocol of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Length,
    Coding,
    Upgrade,
}

impl Field {
    const fn name(self) -> &'static [u8] {
        match self {
            Self::Length => b"content-length",
            Self::Coding => b"transfer-encoding",
            Self::Upgrade => b"upgrade",
        }
    }
}

/// The position of the next byte within a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanState {
    /// Before a head. Empty lines are skipped.
    BeforeHead,
    /// At the beginning of a line of the head.
    Line,
    /// In a field name. The number is how many bytes of the line match this name.
    Name(Field, u8),
    /// In the value of `Content-Length`.
    Digits,
    /// In the rest of a line of the head.
    RestOfLine,
    /// After the carriage return of the empty line that ends the head.
    HeadEnd,
    /// In a body with `Content-Length`. The number is how many bytes remain.
    Body(u64),
    /// In the size of a chunk. The number is the value of the digits so far.
    Size(u64),
    /// After the size of a chunk, on the same line. The number is the size.
    Extension(u64),
    /// In the data of a chunk. The number is how many bytes remain, including the line end.
    Chunk(u64),
    /// At the beginning of a line of trailers.
    Trailer,
    TrailerRest,
    /// After the carriage return of a line of trailers.
    TrailerEnd,
    /// After the carriage return of the empty line that ends the trailers.
    TrailersEnd,
    Ended,
}

/// The state of the scan of one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadScanner {
    state: ScanState,
    /// The `Content-Length` of the current or last head.
    length: u64,
    /// Whether the current head has a `Content-Length`.
    has_length: bool,
    /// Whether the current head has a `Transfer-Encoding`.
    is_chunked: bool,
    /// Whether the current head has an `Upgrade` field.
    names_upgrade: bool,
    /// Whether any complete head had an `Upgrade` field.
    upgrade_requested: bool,
    /// Number of complete heads; wraps around.
    complete: u32,
}

impl Default for HeadScanner {
    fn default() -> Self {
        Self {
            state: ScanState::BeforeHead,
            length: 0,
            has_length: false,
            is_chunked: false,
            names_upgrade: false,
            upgrade_requested: false,
            complete: 0,
        }
    }
}

impl HeadScanner {
    /// Number of complete heads; wraps around.
    #[must_use]
    pub fn complete_heads(&self) -> u32 {
        self.complete
    }

    /// Whether any complete head had an `Upgrade` field. The bytes after such a request may not be HTTP.
    #[must_use]
    pub fn requests_upgrade(&self) -> bool {
        self.upgrade_requested
    }

    /// Whether the scanned bytes end with a complete message.
    #[must_use]
    pub fn is_between_messages(&self) -> bool {
        self.state == ScanState::BeforeHead
    }

    /// Scans the next bytes of the connection up to the first fault. The bytes may be split anywhere.
    pub fn scan(&mut self, bytes: &[u8]) -> Option<HeadFault> {
        let mut at = 0;
        while let Some((&byte, rest)) = bytes.get(at..).and_then(<[u8]>::split_first) {
            let length = rest.len() + 1;
            let (state, consumed) = match self.state {
                ScanState::BeforeHead => match byte {
                    b'\r' | b'\n' => (ScanState::BeforeHead, 1),
                    _ => {
                        self.length = 0;
                        self.has_length = false;
                        self.is_chunked = false;
                        self.names_upgrade = false;
                        (ScanState::Line, 0)
                    }
                },
                ScanState::Line => match byte {
                    b'c' | b'C' => (ScanState::Name(Field::Length, 1), 1),
                    b't' | b'T' => (ScanState::Name(Field::Coding, 1), 1),
                    b'u' | b'U' => (ScanState::Name(Field::Upgrade, 1), 1),
                    b'\n' => (self.end_head(), 1),
                    b'\r' => (ScanState::HeadEnd, 1),
                    _ => (ScanState::RestOfLine, 1),
                },
                ScanState::Name(field, matched) => match field.name().get(usize::from(matched)) {
                    Some(letter) if byte.to_ascii_lowercase() == *letter => {
                        (ScanState::Name(field, matched + 1), 1)
                    }
                    None if byte == b':' && field == Field::Length && self.has_length => {
                        self.state = ScanState::Ended;
                        return Some(HeadFault::SecondLength(at));
                    }
                    None if byte == b':' => (self.end_field_name(field), 1),
                    _ => (ScanState::RestOfLine, 0),
                },
                ScanState::Digits => match byte {
                    b'0'..=b'9' => {
                        self.length = self.length.wrapping_mul(10).wrapping_add(u64::from(byte - b'0'));
                        (ScanState::Digits, 1)
                    }
                    b'\n' => (ScanState::Line, 1),
                    _ => (ScanState::Digits, 1),
                },
                ScanState::RestOfLine => match memchr(b'\n', &bytes[at..]) {
                    Some(end) => (ScanState::Line, end + 1),
                    None => (ScanState::RestOfLine, length),
                },
                ScanState::HeadEnd => (self.end_head(), 1),
                ScanState::Body(left) => match skip(left, length) {
                    (0, consumed) => (ScanState::BeforeHead, consumed),
                    (left, consumed) => (ScanState::Body(left), consumed),
                },
                ScanState::Size(size) => match char::from(byte).to_digit(16) {
                    Some(digit) => (ScanState::Size(size.wrapping_mul(16).wrapping_add(digit.into())), 1),
                    None => (ScanState::Extension(size), 0),
                },
                ScanState::Extension(size) => match (memchr(b'\n', &bytes[at..]), size) {
                    (None, _) => (ScanState::Extension(size), length),
                    (Some(end), 0) => (ScanState::Trailer, end + 1),
                    // Add the line end after the data.
                    (Some(end), _) => (ScanState::Chunk(size.saturating_add(2)), end + 1),
                },
                ScanState::Chunk(left) => match skip(left, length) {
                    (0, consumed) => (ScanState::Size(0), consumed),
                    (left, consumed) => (ScanState::Chunk(left), consumed),
                },
                ScanState::Trailer | ScanState::TrailerRest if byte == b'\n' => {
                    return Some(HeadFault::LineFeed(at));
                }
                ScanState::Trailer if byte == b'\r' => (ScanState::TrailersEnd, 1),
                ScanState::Trailer => (ScanState::TrailerRest, 1),
                ScanState::TrailerRest if byte == b'\r' => (ScanState::TrailerEnd, 1),
                ScanState::TrailerRest => match memchr2(b'\r', b'\n', &bytes[at..]) {
                    Some(end) => (ScanState::TrailerRest, end),
                    None => (ScanState::TrailerRest, length),
                },
                ScanState::TrailerEnd => (ScanState::Trailer, 1),
                ScanState::TrailersEnd => (ScanState::BeforeHead, 1),
                ScanState::Ended => return None,
            };
            self.state = state;
            at += consumed;
        }
        None
    }

    /// Returns the state after the colon that follows the name of `field`.
    fn end_field_name(&mut self, field: Field) -> ScanState {
        match field {
            Field::Length => {
                self.has_length = true;
                return ScanState::Digits;
            }
            Field::Coding => self.is_chunked = true,
            Field::Upgrade => self.names_upgrade = true,
        }
        ScanState::RestOfLine
    }

    fn end_head(&mut self) -> ScanState {
        self.complete = self.complete.wrapping_add(1);
        self.upgrade_requested |= self.names_upgrade;
        match self.length {
            // Requests with another `Transfer-Encoding` than `chunked` are rejected.
            _ if self.is_chunked => ScanState::Size(0),
            0 => ScanState::BeforeHead,
            length => ScanState::Body(length),
        }
    }
}

/// Skips up to `left` of the `available` bytes. Returns how many remain to be skipped, and how many
/// were skipped.
fn skip(left: u64, available: usize) -> (u64, usize) {
    let consumed = usize::try_from(left).map_or(available, |left| left.min(available));
    (left - consumed as u64, consumed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The text before the colon at which the scan reports the second `Content-Length`.
    fn text_before_second_length(text: &str) -> Option<&str> {
        let found = HeadScanner::default().scan(text.as_bytes());
        found.map(|found| match found {
            HeadFault::SecondLength(at) => &text[..at],
            HeadFault::LineFeed(at) => panic!("a line feed at {at}"),
        })
    }

    const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\n";

    #[test]
    fn second_content_length_is_found_in_any_case() {
        for (second, is_found) in [
            ("Content-Length", true),
            ("content-length", true),
            ("CONTENT-lengtH", true),
            ("content-lengt", false),
            ("content-lengths", false),
            ("xcontent-length", false),
            ("content-length ", false),
        ] {
            let before = format!("{POST}Content-Length: 3\r\nX: y\r\n{second}");
            let found = text_before_second_length(&format!("{before}: 3\r\n\r\nabc")).map(str::len);
            assert_eq!(found, is_found.then_some(before.len()), "{second}");
            let bare = before.replace('\r', "");
            let found = text_before_second_length(&format!("{bare}: 3\n\nabc")).map(str::len);
            assert_eq!(found, is_found.then_some(bare.len()), "{second}, lines with a line feed alone");
        }
    }

    #[test]
    fn content_length_in_bodies_and_other_messages_is_ignored() {
        let twice = "Content-Length: 3\r\nContent-Length: 3\r\n";
        let body = format!("{POST}Content-Length: {}\r\n\r\n{twice}", twice.len());
        let chunk = format!("{POST}Transfer-Encoding: chunked\r\n\r\n{:x};a=b\r\n{twice}\r\n", twice.len());
        let chunks = format!("{chunk}1\r\na\r\n0\r\n{twice}\r\n");
        let each = format!("{POST}Content-Length: 3\r\n\r\nabc");
        for good in [&body, &chunks, &each, &format!("{body}\r\n\r\n{chunks}{each}{body}{each}{chunks}")] {
            assert_eq!(text_before_second_length(good), None, "{good}");
            let bad = format!("{good}{POST}Content-Length: 3\r\nContent-Length");
            assert_eq!(text_before_second_length(&format!("{bad}: 3\r\n\r\nabc")), Some(&*bad));
        }
    }

    #[test]
    fn single_line_feed_in_trailers_is_found() {
        let head = format!("{POST}Transfer-Encoding: chunked\r\n\r\n0\r\n");
        let next = format!("{POST}Content-Length: 3\r\nContent-Length");
        for trailers in ["\n", "X: y\n\r\n", "X: y\n\n", "X: y\r\n\n", "X: y\r\nZ: y\n\r\n"] {
            let mut input = format!("{head}{trailers}{next}: 3").into_bytes();
            let mut scanner = HeadScanner::default();
            let mut output = Vec::new();
            while let Some(HeadFault::LineFeed(at)) = scanner.scan(&input) {
                output.extend(input.drain(..at));
                input.insert(0, b'\r');
            }
            output.extend(input);
            let expected = trailers.replace("\r\n", "\n").replace('\n', "\r\n");
            assert_eq!(String::from_utf8(output).unwrap(), format!("{head}{expected}{next}: 3"));
            assert_eq!(scanner.state, ScanState::Ended, "the next head was found after {trailers:?}");
        }
    }

    #[test]
    fn complete_heads_and_upgrade_requests_are_recorded() {
        let mut scanner = HeadScanner::default();
        assert_eq!(scanner.scan(POST.as_bytes()), None);
        assert_eq!(scanner.scan(b"Upgrade-Insecure-Requests: 1\r\n"), None);
        assert_eq!((scanner.complete_heads(), scanner.requests_upgrade()), (0, false));
        assert_eq!(scanner.scan(b"\r\n\r\nGET / HTTP/1.1\r\nupgradE: x\r\n\r"), None);
        assert_eq!((scanner.complete_heads(), scanner.requests_upgrade()), (1, false));
        assert_eq!(scanner.scan(b"\nGET / HTTP/1.1\r\n\r\n"), None);
        assert_eq!((scanner.complete_heads(), scanner.requests_upgrade()), (3, true));
    }

    #[test]
    fn scanner_state_is_small() {
        assert!(size_of::<HeadScanner>() <= 32, "{} bytes", size_of::<HeadScanner>());
    }

    fn piece() -> impl Strategy<Value = Vec<u8>> {
        let known = prop::sample::select(vec![
            "POST / HTTP/1.1\r\n",
            "Content-Length: 3\r\n",
            "content-length:5\n",
            "Transfer-Encoding: chunked\r\n",
            "Upgrade: x\r\n",
            "\r\n",
            "\n",
            "\r",
            "abc",
            "3\r\nabc\r\n",
            "0\r\n",
        ]);
        prop_oneof![
            8 => known.prop_map(|text| text.as_bytes().to_vec()),
            1 => prop::collection::vec(any::<u8>(), 0..4),
        ]
    }

    proptest! {
        #[test]
        fn result_does_not_depend_on_how_bytes_are_split(
            pieces in prop::collection::vec(piece(), 0..30),
            cuts in prop::collection::vec(1..40usize, 1..20),
        ) {
            let bytes = pieces.concat();
            let mut scanner = HeadScanner::default();
            let found = scanner.scan(&bytes);
            let mut split_scanner = HeadScanner::default();
            let mut at = 0;
            let mut found_in_parts = None;
            for size in cuts.iter().cycle() {
                let end = bytes.len().min(at + size);
                found_in_parts = split_scanner.scan(&bytes[at..end]).map(|found| match found {
                    HeadFault::SecondLength(inside) => HeadFault::SecondLength(at + inside),
                    HeadFault::LineFeed(inside) => HeadFault::LineFeed(at + inside),
                });
                at = end;
                if at == bytes.len() || found_in_parts.is_some() {
                    break;
                }
            }
            prop_assert_eq!(found_in_parts, found);
            prop_assert_eq!(split_scanner, scanner);
        }
    }
}
