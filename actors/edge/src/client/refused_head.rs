//! Adds an error code and a help text to the responses that hyper generates when it cannot parse a request's
//! head. hyper does not pass such a request to the proxy, and its own response has only a status.

use bytes::Bytes;

use crate::protocol::http_validation::InvalidRequest;
use crate::proxy::reply::Reply;
use crate::shared::config::EdgeConfig;

/// The longest target that hyper accepts, in bytes.
const HYPER_MAX_TARGET: usize = 65_534;

/// Adds an error code and a line of help to a response that hyper generated. `None` if `response` is not such
/// a response.
pub(crate) fn explain(response: &[u8], config: &EdgeConfig) -> Option<Bytes> {
    let response = std::str::from_utf8(response).ok()?;
    let status = response.split(' ').nth(1)?;
    let replies = [
        Reply::BadHead,
        Reply::LargeHead { max_bytes: config.max_head, max_fields: config.max_fields },
        Reply::InvalidRequest(InvalidRequest::LongTarget { limit: config.max_target.min(HYPER_MAX_TARGET) }),
    ];
    let reply = replies.into_iter().find(|reply| reply.status().as_str() == status)?;
    let code = reply.code()?;
    let body = format!("{code}: {}\n", reply.help());
    let (before, after) = response.split_once("content-length: 0\r\n")?;
    let added = format!(
        "content-type: text/plain; charset=utf-8\r\nskein-error: {code}\r\ncache-control: no-store\r\n\
         content-length: {}\r\n",
        body.len()
    );
    Some(Bytes::from([before, &added, after, &body].concat()))
}

#[cfg(test)]
mod tests {
    use skein_model::NodeNumber;

    use super::*;

    #[test]
    fn only_refusals_without_a_body_are_changed() {
        let config = EdgeConfig::new(NodeNumber(1), "iad-1".parse().unwrap(), "iad".parse().unwrap());
        let explained = |response: &str| explain(response.as_bytes(), &config);
        let text = explained("HTTP/1.1 414 URI Too Long\r\ncontent-length: 0\r\ndate: x\r\n\r\n").unwrap();
        let text = std::str::from_utf8(&text).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 414 URI Too Long\r\n") && head.ends_with("\r\ndate: x"), "{head}");
        assert!(head.contains(&format!("\r\ncontent-length: {}\r\n", body.len())), "{text}");
        assert!(body.starts_with("target-too-long: "), "{body}");
        for other in [
            "",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 400 Bad Request\r\ncontent-length: 1\r\n\r\nx",
        ] {
            assert_eq!(explained(other), None, "{other}");
        }
    }
}
