//! Finds the link from one page of a list to the next.

use std::collections::BTreeMap;

use http::header;
use scraper::Html;
use serde_json::value::RawValue;
use url::Url;

use super::Response;
use super::html::selector;

/// The fields for the next page in common frameworks, in lower case and without `_`.
const NEXT_FIELDS: [&str; 7] =
    ["next", "nextpage", "nexturl", "nextpageurl", "nextlink", "@odata.nextlink", "hydra:next"];
/// How deep such a field may lie, as in `meta.pagination.next`.
const MAX_DEPTH: u32 = 3;

/// Looks in the headers `Link` and `Next-Page`, for `rel="next"` in HTML, and for a field such as `next` in JSON. `page` is the parsed
/// body, if it is HTML.
pub(crate) fn next_page(response: &Response, page: Option<&Html>) -> Option<Url> {
    let headers = response.headers.get_all(header::LINK);
    let in_header = headers.iter().filter_map(|value| value.to_str().ok()).find_map(in_header);
    let in_header = in_header.or(response.header("next-page").filter(|target| is_link(target)));
    let target = in_header.map(str::to_owned).or_else(|| match page {
        Some(page) => in_html(page),
        None => in_json(&response.body, MAX_DEPTH),
    })?;
    response.url.join(&target).ok()
}

/// RFC 8288, section 3.
fn in_header(value: &str) -> Option<&str> {
    value.split('<').find_map(|link| {
        let (target, parameters) = link.split_once('>')?;
        let parameters = parameters.to_lowercase();
        let (_, relations) = parameters
            .split(';')
            .filter_map(|pair| pair.split_once('='))
            .find(|(name, _)| name.trim() == "rel")?;
        relations.split([' ', '"', ',']).any(|relation| relation == "next").then_some(target)
    })
}

fn in_html(page: &Html) -> Option<String> {
    let links = selector("a[rel~=next i], link[rel~=next i]");
    // On the last page, a disabled link often leads to `#`.
    let mut targets = page.select(&links).filter_map(|link| link.attr("href"));
    targets.find(|target| !target.is_empty() && !target.starts_with('#')).map(str::to_owned)
}

/// Items are not searched, since their fields are the app's data.
fn in_json(text: &str, depth: u32) -> Option<String> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
    let is_next = |name: &str| NEXT_FIELDS.contains(&name.to_lowercase().replace('_', "").as_str());
    let own = fields.iter().filter(|(name, _)| is_next(name)).find_map(|(_, field)| link_in(field));
    if own.is_some() || depth == 1 {
        return own;
    }
    fields.values().find_map(|field| in_json(field.get(), depth - 1))
}

fn link_in(field: &RawValue) -> Option<String> {
    let field: serde_json::Value = serde_json::from_str(field.get()).ok()?;
    let target = field.get("href").unwrap_or(&field).as_str()?;
    is_link(target).then(|| target.to_owned())
}

/// A cursor or a page number is no link.
fn is_link(text: &str) -> bool {
    ["http://", "https://", "/", "?"].iter().any(|start| text.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_names_the_next_page_among_other_links() {
        let header = "</a?ids=1,2>; rel=prev, </b>; title=\"next\"; REL=\"last next\", </c>; rel=\"first\"";
        assert_eq!(in_header(header), Some("/b"));
        assert_eq!(in_header("</style.css>; rel=preload; as=next"), None);
    }

    #[test]
    fn field_is_a_link_only_outside_the_items_and_with_a_url() {
        let next = |text| in_json(text, MAX_DEPTH);
        assert_eq!(next(r#"{"next":"http://app/?page=2"}"#).as_deref(), Some("http://app/?page=2"));
        assert_eq!(next(r#"{"_links":{"next":{"href":"/2"}}}"#).as_deref(), Some("/2"));
        assert_eq!(next(r#"{"next":"abc","next_page_url":"?p=2"}"#).as_deref(), Some("?p=2"));
        assert_eq!(next(r#"{"next":null,"results":[{"next":"/song/2"}]}"#), None);
    }

    #[test]
    fn disabled_link_of_the_last_page_leads_nowhere() {
        let next = |text| in_html(&Html::parse_document(text));
        assert_eq!(next("<a rel='nofollow next' href='?a=1&amp;p=2'>").as_deref(), Some("?a=1&p=2"));
        assert_eq!(next("<a rel=next href=#>"), None);
    }
}
