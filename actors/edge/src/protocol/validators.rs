//! Entity tags of responses that the proxy compresses (RFC 9110 section 8.8.3).
//!
//! A strong tag identifies exact bytes, so a compressed response gets the weak form of the app's tag. Clients send that
//! form back in their preconditions.

use http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderName, HeaderValue};

const WEAK: &[u8] = b"W/";

/// Makes the tag of a response weak.
pub fn weaken(response: &mut HeaderMap) {
    if let Some(tag) = response.get_mut(ETAG)
        && tag.as_bytes().starts_with(b"\"")
        && let Ok(weak) = HeaderValue::from_bytes(&[WEAK, tag.as_bytes()].concat())
    {
        *tag = weak;
    }
}

/// Whether `If-Match` has a weak tag.
pub fn has_weak_precondition(request: &HeaderMap) -> bool {
    tags(request, IF_MATCH).any(|tag| tag.starts_with(WEAK))
}

/// Gives the tags of `If-Match` the strong form that the app knows. A weak tag never matches there (RFC 9110 section
/// 13.1.1). `If-Range` stays as it is, because the app cannot continue a compressed body.
pub fn strengthen(request: &mut HeaderMap) {
    let strong: Vec<&[u8]> =
        tags(request, IF_MATCH).map(|tag| tag.strip_prefix(WEAK).unwrap_or(tag)).collect();
    if !strong.is_empty()
        && let Ok(list) = HeaderValue::from_bytes(&strong.join(&b", "[..]))
    {
        request.insert(IF_MATCH, list);
    }
}

/// Whether the client has stored the response with the app's strong tag, and not with the weak form of it.
pub fn has_strong_copy(request: &HeaderMap, response: &HeaderMap) -> bool {
    let Some(tag) = response.get(ETAG).map(HeaderValue::as_bytes) else { return false };
    let is_stored =
        |prefix: &[u8]| tags(request, IF_NONE_MATCH).any(|stored| stored.strip_prefix(prefix) == Some(tag));
    !tag.starts_with(WEAK) && is_stored(b"") && !is_stored(WEAK)
}

/// The tags of a precondition. A tag may contain commas between its quotes.
fn tags(request: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let lists = request.get_all(name).into_iter().flat_map(|list| {
        let mut is_quoted = false;
        list.as_bytes().split(move |byte| {
            is_quoted ^= *byte == b'"';
            *byte == b',' && !is_quoted
        })
    });
    lists.map(<[u8]>::trim_ascii).filter(|tag| !tag.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_tags_of_if_match_become_strong() {
        for (sent, expected) in [
            (r#"W/"a""#, r#""a""#),
            (r#""a",W/"b" ,, W/"c""#, r#""a", "b", "c""#),
            (r#"W/"a, W/""#, r#""a, W/""#),
        ] {
            let mut request = HeaderMap::from_iter([(IF_MATCH, HeaderValue::from_static(sent))]);
            assert!(has_weak_precondition(&request), "{sent}");
            strengthen(&mut request);
            assert_eq!(request[IF_MATCH], expected);
            assert!(!has_weak_precondition(&request), "{expected}");
        }
    }
}
