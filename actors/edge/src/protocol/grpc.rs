//! Recognizes gRPC calls, and expresses the proxy's errors as their status (`PROTOCOL-HTTP2.md` of `grpc/grpc`).

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The media type of gRPC.
pub const MEDIA_TYPE: &str = "application/grpc";

/// The status codes that the proxy generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    PermissionDenied = 7,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Internal = 13,
    /// The only code that clients retry by default.
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Status {
    /// The status of a call that the proxy would answer with `status` if it were another request.
    ///
    /// 400, 404 and 502 to 504 follow `http-grpc-status-mapping.md`. That table makes all others `UNKNOWN`, so they
    /// get the code that `statuscodes.md` has for their cause.
    pub fn of(status: StatusCode) -> Self {
        match status.as_u16() {
            // The redirect to HTTPS: the protocol is not secure enough for the call.
            301 => Self::PermissionDenied,
            404 => Self::Unimplemented,
            408 | 502..=504 => Self::Unavailable,
            413 | 414 | 431 => Self::ResourceExhausted,
            // The connection is not valid for the `:authority` of the call.
            421 => Self::Unauthenticated,
            _ => Self::Internal,
        }
    }

    /// Adds the status and its message to the fields that end a call.
    pub fn add_to(self, fields: &mut HeaderMap, message: &str) {
        fields.insert(HeaderName::from_static("grpc-status"), HeaderValue::from(self as u16));
        const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
        // The encoded text is always printable ASCII.
        if let Ok(message) = HeaderValue::try_from(utf8_percent_encode(message.trim(), ENCODED).to_string()) {
            fields.insert(HeaderName::from_static("grpc-message"), message);
        }
    }
}

/// Whether a message has the content type of gRPC. That of gRPC-Web does not count: its status is a part of the body.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let parts = headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().split_at_checked(MEDIA_TYPE.len()));
    parts.is_some_and(|(kind, rest)| {
        kind.eq_ignore_ascii_case(MEDIA_TYPE.as_bytes())
            && matches!(rest.first(), None | Some(b'+' | b';' | b' '))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_types_of_grpc_itself_are_recognized() {
        for (kind, expected) in [
            ("application/grpc", true),
            ("Application/GRPC+proto", true),
            ("application/grpc; charset=utf-8", true),
            ("application/grpc-web+proto", false),
            ("application/json", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]);
            assert_eq!(is_grpc(&headers), expected, "{kind}");
        }
    }

    #[test]
    fn message_is_percent_encoded() {
        let mut fields = HeaderMap::new();
        Status::Unavailable.add_to(&mut fields, "100% of \"bücher\"\r\nx: y\n");
        assert_eq!(fields["grpc-status"], "14");
        assert_eq!(fields["grpc-message"], "100%25 of \"b%C3%BCcher\"%0D%0Ax: y");
    }
}
