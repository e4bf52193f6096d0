//! Negotiation of TLS with a PostgreSQL client, before TLS and the PostgreSQL protocol begin.
//!
//! [`Negotiation`] is a state machine over the first bytes of a connection. It tells what to answer, when TLS
//! begins, and when the client must be rejected because it does not use TLS.
//!
//! Invariants: each decision needs at most [`MAX_DECISION_BYTES`] bytes, and bytes after these are not
//! consumed. After a refused request for GSSAPI encryption, a client may still request TLS, but not GSSAPI
//! again.
//!
//! Source: PostgreSQL's "Frontend/Backend Protocol", sections Message Flow (SSL and GSSAPI session
//! encryption) and Message Formats (`SSLRequest`, `GSSENCRequest`, `CancelRequest`, `StartupMessage`,
//! `ErrorResponse`).

/// The code of `SSLRequest`: 1234 in the upper 16 bits, 5679 in the lower 16 bits.
const SSL_REQUEST: u32 = 80_877_103;
/// The code of `GSSENCRequest`.
const GSSENC_REQUEST: u32 = 80_877_104;
/// The code of `CancelRequest`.
const CANCEL_REQUEST: u32 = 80_877_102;
/// The length of `SSLRequest` and `GSSENCRequest`, in bytes.
const REQUEST_LENGTH: u32 = 8;
/// The length of `CancelRequest` in bytes: 16 in protocol 3.0, up to 268 in later versions.
const CANCEL_LENGTH: std::ops::RangeInclusive<u32> = 16..=268;
/// The longest startup message that a PostgreSQL server accepts, in bytes.
const MAX_STARTUP_LENGTH: u32 = 10_000;
/// The first byte of a TLS handshake (RFC 8446 section 5.1). PostgreSQL messages begin with a length, whose
/// first byte is 0.
const TLS_HANDSHAKE: u8 = 22;
/// The maximum number of bytes that a decision needs.
pub const MAX_DECISION_BYTES: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Negotiation {
    /// Whether the client requested GSSAPI encryption and was refused.
    gss_refused: bool,
}

/// The next action on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NegotiationStep {
    /// Wait for more bytes.
    Wait,
    /// Consume this many bytes, send this byte as the answer, and read the client's next message.
    Answer(usize, u8),
    /// Consume this many bytes, send this byte as the answer, and begin TLS.
    AcceptTls(usize, u8),
    /// Begin TLS without consuming or sending any bytes.
    Direct,
    /// The client does not use TLS. Read its whole message, which has this length, then send
    /// [`tls_required_error`] and close. Closing with unread bytes could cause a TCP reset that discards the
    /// answer.
    NoTls(usize),
    /// A request without TLS to cancel a query. Close without an answer, since the client expects none
    /// (Message Flow, Canceling Requests in Progress).
    Cancel,
    /// The bytes are not from a PostgreSQL client.
    NotPostgres,
}

impl Negotiation {
    /// Decides by the received bytes that were not consumed yet.
    pub fn next_step(&mut self, bytes: &[u8]) -> NegotiationStep {
        match bytes.first() {
            None => return NegotiationStep::Wait,
            // After the answer `N` to a request for GSSAPI encryption, a client sends a plain startup message
            // or `SSLRequest`, never a TLS handshake.
            Some(&TLS_HANDSHAKE) if !self.gss_refused => return NegotiationStep::Direct,
            Some(0) => {}
            Some(_) => return NegotiationStep::NotPostgres,
        }
        let Some(head) = bytes.first_chunk::<MAX_DECISION_BYTES>() else {
            return if is_message_prefix(bytes) {
                NegotiationStep::Wait
            } else {
                NegotiationStep::NotPostgres
            };
        };
        let [l0, l1, l2, l3, c0, c1, c2, c3] = *head;
        let length = u32::from_be_bytes([l0, l1, l2, l3]);
        let code = u32::from_be_bytes([c0, c1, c2, c3]);
        match code {
            SSL_REQUEST if length == REQUEST_LENGTH => NegotiationStep::AcceptTls(MAX_DECISION_BYTES, b'S'),
            GSSENC_REQUEST if length == REQUEST_LENGTH && !self.gss_refused => {
                self.gss_refused = true;
                NegotiationStep::Answer(MAX_DECISION_BYTES, b'N')
            }
            CANCEL_REQUEST if CANCEL_LENGTH.contains(&length) => NegotiationStep::Cancel,
            // A startup message of protocol version 1 to 3. All current clients use version 3.
            0x0001_0000..=0x0003_ffff if (REQUEST_LENGTH..=MAX_STARTUP_LENGTH).contains(&length) => {
                NegotiationStep::NoTls(length as usize)
            }
            _ => NegotiationStep::NotPostgres,
        }
    }
}

/// Whether the bytes, at most seven, can be the beginning of a valid message.
fn is_message_prefix(bytes: &[u8]) -> bool {
    let Some(length) = bytes.first_chunk::<4>() else { return bytes.iter().take(2).all(|byte| *byte == 0) };
    (REQUEST_LENGTH..=MAX_STARTUP_LENGTH).contains(&u32::from_be_bytes(*length))
}

/// The `ErrorResponse` for a client that did not request TLS. It is the last message on the connection.
pub fn tls_required_error() -> Vec<u8> {
    const FIELDS: [(u8, &str); 5] = [
        (b'S', "FATAL"),
        (b'V', "FATAL"),
        (b'C', "28000"),
        (b'M', "this server takes connections with TLS only"),
        (b'H', "Connect with sslmode=require, or with sslmode=verify-full and sslrootcert."),
    ];
    let mut body = Vec::new();
    for (kind, text) in FIELDS {
        body.push(kind);
        body.extend_from_slice(text.as_bytes());
        body.push(0);
    }
    body.push(0);
    let length = body.len() as u32 + 4;
    let mut message = vec![b'E'];
    message.extend_from_slice(&length.to_be_bytes());
    message.append(&mut body);
    message
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(length: u32, code: u32) -> Vec<u8> {
        [length.to_be_bytes(), code.to_be_bytes()].concat()
    }

    fn first_step(bytes: &[u8]) -> NegotiationStep {
        Negotiation::default().next_step(bytes)
    }

    #[test]
    fn each_first_message_leads_to_its_step() {
        assert_eq!(first_step(&message(8, SSL_REQUEST)), NegotiationStep::AcceptTls(8, b'S'));
        assert_eq!(first_step(&message(8, GSSENC_REQUEST)), NegotiationStep::Answer(8, b'N'));
        assert_eq!(first_step(b"\x16\x03\x01\x02\x00"), NegotiationStep::Direct);
        // `StartupMessage` of the versions 3.0, 3.2 and 2.0.
        for version in [0x0003_0000, 0x0003_0002, 0x0002_0000] {
            assert_eq!(first_step(&message(60, version)), NegotiationStep::NoTls(60), "{version:x}");
        }
        assert_eq!(first_step(&message(16, CANCEL_REQUEST)), NegotiationStep::Cancel);
        assert_eq!(first_step(&message(44, CANCEL_REQUEST)), NegotiationStep::Cancel, "a longer key, of 3.2");
        for invalid in [&b"GET / HTTP/1.1\r\n"[..], b"\x01", b"\0\0\xff\xff", b"\0\0\0\x07", b"\0\x01"] {
            assert_eq!(first_step(invalid), NegotiationStep::NotPostgres, "{invalid:?}");
        }
        for (length, code) in
            [(9, SSL_REQUEST), (7, SSL_REQUEST), (12, CANCEL_REQUEST), (8, 0), (8, 0x0004_0000)]
        {
            assert_eq!(first_step(&message(length, code)), NegotiationStep::NotPostgres, "{length} {code}");
        }
    }

    #[test]
    fn client_may_request_tls_but_not_gssapi_after_refused_gssapi() {
        let mut negotiation = Negotiation::default();
        assert_eq!(negotiation.next_step(&message(8, GSSENC_REQUEST)), NegotiationStep::Answer(8, b'N'));
        assert_eq!(negotiation.next_step(&[]), NegotiationStep::Wait);
        assert_eq!(negotiation.clone().next_step(&message(8, GSSENC_REQUEST)), NegotiationStep::NotPostgres);
        assert_eq!(negotiation.clone().next_step(b"\x16\x03\x01"), NegotiationStep::NotPostgres);
        assert_eq!(negotiation.clone().next_step(&message(60, 0x0003_0000)), NegotiationStep::NoTls(60));
        assert_eq!(negotiation.next_step(&message(8, SSL_REQUEST)), NegotiationStep::AcceptTls(8, b'S'));
    }

    /// CVE-2021-23214: bytes that arrive together with the request were sent in plain text and must not count
    /// as encrypted.
    #[test]
    fn bytes_after_an_ssl_request_are_not_consumed() {
        let mut bytes = message(8, SSL_REQUEST);
        bytes.extend(message(60, 0x0003_0000));
        assert_eq!(first_step(&bytes), NegotiationStep::AcceptTls(8, b'S'));
    }

    #[test]
    fn error_response_has_code_28000_and_names_sslmode() {
        let error = tls_required_error();
        assert_eq!(error[0], b'E');
        let length = u32::from_be_bytes(*error[1..].first_chunk().unwrap());
        assert_eq!(length as usize, error.len() - 1);
        assert!(error.ends_with(&[0, 0]));
        let fields: Vec<&[u8]> = error[5..error.len() - 2].split(|byte| *byte == 0).collect();
        assert!(fields.contains(&&b"SFATAL"[..]) && fields.contains(&&b"C28000"[..]));
        assert!(String::from_utf8_lossy(&error).contains("sslmode=require"));
    }

    proptest! {
        /// The decision does not depend on how the bytes are split.
        #[test]
        fn eight_bytes_are_enough_for_a_decision(
            kind in 0..4, length in 0u32..12_000, bytes in proptest::collection::vec(any::<u8>(), 0..40), refused: bool,
        ) {
            let code = [SSL_REQUEST, GSSENC_REQUEST, CANCEL_REQUEST, 0x0003_0000][kind as usize];
            for bytes in [&bytes, &[message(length, code), bytes.clone()].concat()] {
                let step_for = |bytes: &[u8]| Negotiation { gss_refused: refused }.next_step(bytes);
                let final_step = step_for(bytes);
                let first_decision = (0..bytes.len()).map(|cut| step_for(&bytes[..cut])).find(|step| *step != NegotiationStep::Wait);
                prop_assert_eq!(first_decision.unwrap_or(final_step), final_step);
                prop_assert!(final_step != NegotiationStep::Wait || bytes.len() < MAX_DECISION_BYTES);
                if let NegotiationStep::Answer(taken, _) | NegotiationStep::AcceptTls(taken, _) = final_step {
                    prop_assert!(taken <= bytes.len());
                }
            }
        }
    }
}
