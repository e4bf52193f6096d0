//! Finds the `Host` of the first request on a connection whose protocol is not known.

/// The longest method that counts as one. Browsers send others only after `OPTIONS`.
const MAX_METHOD: usize = 32;
/// The bytes of the fields before `Host` that are examined. Browsers send it first.
const MAX_FIELDS: usize = 64 << 10;
const VERSION: &[u8] = b"HTTP/1.";

/// What the first bytes of a client are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstBytes {
    /// Perhaps the beginning of a request line. Another protocol may wait for an answer to them.
    Undecided,
    /// A request whose `Host` has not arrived yet.
    Fields,
    /// A request for this host, in lower case and without port and trailing dot.
    Host(String),
    /// Another protocol, a request to a forward proxy, or one without `Host`.
    NoHost,
    /// A request without `Host` within the limit.
    TooLong,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// With the number of its bytes so far.
    Method(usize),
    TargetStart,
    Target,
    /// With the number of its bytes so far.
    Version(usize),
    /// With the number of their bytes so far.
    Fields(usize),
}

#[derive(Debug)]
pub struct HostScanner {
    part: Part,
    /// The field line so far.
    line: Vec<u8>,
}

impl Default for HostScanner {
    fn default() -> Self {
        Self { part: Part::Method(0), line: Vec::new() }
    }
}

impl HostScanner {
    /// Takes the next bytes. Only [`FirstBytes::Undecided`] and [`FirstBytes::Fields`] call for more.
    pub fn scan(&mut self, bytes: &[u8]) -> FirstBytes {
        for &byte in bytes {
            self.part = match (self.part, byte) {
                (Part::Method(length @ ..MAX_METHOD), b'A'..=b'Z' | b'a'..=b'z' | b'-') => {
                    Part::Method(length + 1)
                }
                (Part::Method(1..), b' ') => Part::TargetStart,
                (Part::TargetStart, b'/' | b'*') | (Part::Target, b'!'..) => Part::Target,
                (Part::Target, b' ') => Part::Version(0),
                (Part::Version(length), _) if VERSION.get(length) == Some(&byte) => Part::Version(length + 1),
                (Part::Version(7), b'0'..=b'9') | (Part::Version(8), b'\r') => Part::Version(8),
                (Part::Version(8), b'\n') => Part::Fields(0),
                (Part::Fields(MAX_FIELDS), _) => return FirstBytes::TooLong,
                (Part::Fields(length), _) => match self.scan_field(byte) {
                    Some(found) => return found,
                    None => Part::Fields(length + 1),
                },
                (Part::Method(_) | Part::TargetStart | Part::Target | Part::Version(_), _) => {
                    return FirstBytes::NoHost;
                }
            };
        }
        if matches!(self.part, Part::Fields(_)) { FirstBytes::Fields } else { FirstBytes::Undecided }
    }

    fn scan_field(&mut self, byte: u8) -> Option<FirstBytes> {
        if byte != b'\n' {
            self.line.push(byte.to_ascii_lowercase());
            return None;
        }
        let line = std::mem::take(&mut self.line);
        if line.trim_ascii().is_empty() {
            return Some(FirstBytes::NoHost);
        }
        let value = String::from_utf8_lossy(line.strip_prefix(b"host:")?.trim_ascii());
        let name = value.split(':').next().unwrap_or_default();
        Some(FirstBytes::Host(name.trim_end_matches('.').to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_the_same_for_pieces_of_any_size() {
        let host = || FirstBytes::Host("shop.example.net".to_owned());
        let long = format!("GET / HTTP/1.1\r\nx: {}", "a".repeat(MAX_FIELDS));
        for (bytes, expected) in [
            ("GET /a?b HTTP/1.1\r\nHost: shop.example.net\r\n", host()),
            ("OPTIONS * HTTP/1.0\ncookie: a\nHOST:\tShop.Example.net.:8080 \n", host()),
            ("GET / HTTP/1.0\r\n\r\nhost: shop.example.net\r\n", FirstBytes::NoHost),
            ("GET http://shop.example.net/ HTTP/1.1\r\n", FirstBytes::NoHost),
            ("GET /key\r\n", FirstBytes::NoHost),
            ("SSH-2.0-OpenSSH", FirstBytes::NoHost),
            ("PRI * HTTP/2.0", FirstBytes::NoHost),
            ("\x16\x03\x01", FirstBytes::NoHost),
            ("GET /", FirstBytes::Undecided),
            ("GET / HTTP/1.1\r\nhost: shop", FirstBytes::Fields),
            (&long, FirstBytes::TooLong),
        ] {
            for size in [1, 7, usize::MAX] {
                let mut scanner = HostScanner::default();
                let mut found = FirstBytes::Undecided;
                for piece in bytes.as_bytes().chunks(size) {
                    if matches!(found, FirstBytes::Undecided | FirstBytes::Fields) {
                        found = scanner.scan(piece);
                    }
                }
                assert_eq!(found, expected, "{bytes:.60} in pieces of {size}");
            }
        }
    }
}
