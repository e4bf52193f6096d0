//! A complete response, and the values that are taken from it.

use cookie_store::RawCookie;
use http::{HeaderMap, HeaderName, header};
use percent_encoding::percent_decode_str;
use scraper::{Html, Selector};
use url::Url;

use super::html;

#[derive(Debug, Clone)]
pub(crate) struct Response {
    /// What was requested.
    pub(crate) url: Url,
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

/// Where a value is taken from in a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// The last segment of the path in `Location`.
    Location,
    Header(HeaderName),
    Cookie(String),
    /// The first element that a CSS selector matches. Without an attribute, its `value`, `content` or text.
    Html {
        selector: String,
        attribute: Option<String>,
    },
    /// The field at this JSON pointer.
    Json(String),
}

impl Source {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (prefix, rest) = text.split_once(':').unwrap_or_default();
        let rest = rest.trim();
        match prefix.to_lowercase().as_str() {
            "header" => {
                rest.parse().map(Self::Header).map_err(|_| format!("{rest:?} is not a valid header name"))
            }
            "cookie" if rest.is_empty() => {
                Err("names no cookie: write for example \"cookie:csrftoken\"".into())
            }
            "cookie" => Ok(Self::Cookie(rest.to_owned())),
            "html" => Self::in_html(rest),
            _ if text.eq_ignore_ascii_case("location") => Ok(Self::Location),
            _ => Ok(Self::Json(json_pointer(text))),
        }
    }

    fn in_html(text: &str) -> Result<Self, String> {
        let is_name = |name: &str| name.chars().all(|char| char.is_ascii_alphanumeric() || char == '-');
        let (selector, attribute) = match text.rsplit_once('@') {
            Some((selector, attribute)) if is_name(attribute) => (selector, Some(attribute.to_lowercase())),
            Some(_) | None => (text, None),
        };
        if Selector::parse(selector).is_err() {
            return Err(format!(
                "{selector:?} is no CSS selector: write for example \"html:meta[name=csrf-token]\""
            ));
        }
        Ok(Self::Html { selector: selector.to_owned(), attribute })
    }
}

/// Takes a pointer of RFC 6901, or names with dots between them.
pub(crate) fn json_pointer(path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    format!("/{}", path.trim_start_matches(['$', '.']).replace('.', "/"))
}

/// The first `length` characters of a text, with single spaces for all white space and control characters.
pub(crate) fn one_line(text: &str, length: usize) -> String {
    let words =
        text.split(|char: char| char.is_whitespace() || char.is_control()).filter(|word| !word.is_empty());
    words.flat_map(|word| [" ", word]).skip(1).flat_map(str::chars).take(length).collect()
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn is_of_proxy(&self) -> bool {
        self.headers.contains_key("skein-error")
    }

    /// Where a redirect leads.
    pub(crate) fn redirect(&self) -> Option<Url> {
        if !matches!(self.status, 301 | 302 | 303 | 307 | 308) {
            return None;
        }
        self.url.join(&String::from_utf8_lossy(self.headers.get(header::LOCATION)?.as_bytes())).ok()
    }

    /// The parsed body, if it is HTML. Some frameworks give that type to all text, also to JSON.
    pub(crate) fn html(&self) -> Option<Html> {
        let body = self.body.trim_start();
        let is_html = match self.header("content-type") {
            Some(content_type) => content_type.to_lowercase().contains("html") && body.contains('<'),
            None => body.starts_with('<'),
        };
        (is_html && !body.starts_with(['{', '['])).then(|| Html::parse_document(body))
    }

    /// The beginning of what a person would read, on one line.
    pub(crate) fn quote(&self, length: usize) -> String {
        if let Some(code) = self.header("skein-error") {
            return format!("{code} from the proxy");
        }
        match self.html() {
            Some(page) => one_line(&html::text(page.root_element()), length),
            None => one_line(&self.body, length),
        }
    }

    /// The cookies that the response sets. As in a browser, one that can't be read is ignored.
    pub(super) fn cookies(&self) -> impl Iterator<Item = RawCookie<'static>> {
        let values = self.headers.get_all(header::SET_COOKIE).iter();
        values.filter_map(|cookie| RawCookie::parse(cookie.to_str().ok()?.to_owned()).ok())
    }

    pub(crate) fn take(&self, source: &Source) -> Option<String> {
        match source {
            Source::Location => {
                let path = self.header("location")?.split(['?', '#']).next()?;
                let last = path.rsplit('/').find(|segment| !segment.is_empty())?;
                Some(percent_decoded(last))
            }
            Source::Header(name) => self.header(name.as_str()).map(str::to_owned),
            Source::Cookie(name) => {
                let cookie = self.cookies().filter(|cookie| cookie.name() == name).last()?;
                Some(percent_decoded(cookie.value_trimmed()))
            }
            Source::Html { selector, attribute } => {
                let page = Html::parse_document(&self.body);
                let element = page.select(&Selector::parse(selector).ok()?).next()?;
                if let Some(attribute) = attribute {
                    return element.attr(attribute).map(str::to_owned);
                }
                let value = element.attr("value").or(element.attr("content"));
                Some(
                    value.map_or_else(|| element.text().collect::<String>().trim().to_owned(), str::to_owned),
                )
            }
            Source::Json(pointer) => {
                let json: serde_json::Value = serde_json::from_str(&self.body).ok()?;
                let field = json.pointer(pointer)?;
                field.as_str().map(str::to_owned).or(field.as_number().map(ToString::to_string))
            }
        }
    }
}

fn percent_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
impl Response {
    /// A response of `http://app/notes`.
    pub(crate) fn example(status: u16, headers: &[(&'static str, &str)], body: &str) -> Self {
        let headers =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        Self {
            url: "http://app/notes".parse().unwrap(),
            status,
            headers: headers.collect(),
            body: body.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_taken_from_html_a_header_or_a_cookie() {
        let response = Response::example(
            200,
            &[("x-token", "h"), ("set-cookie", "other=1"), ("set-cookie", "XSRF-TOKEN=a%3D; Path=/")],
            "<meta name=csrf-token content=m><input name=csrf value='a&amp;b'><p id=n data-id=7> text </p>",
        );
        let taken = |source| response.take(&Source::parse(source).unwrap());

        assert_eq!(taken("Header: X-Token").as_deref(), Some("h"));
        assert_eq!(taken("cookie:XSRF-TOKEN").as_deref(), Some("a="));
        assert_eq!(taken("html:meta[name=csrf-token]").as_deref(), Some("m"));
        assert_eq!(taken("html:input[name=csrf]").as_deref(), Some("a&b"));
        assert_eq!(taken("html:#n").as_deref(), Some("text"));
        assert_eq!(taken("html:#n@data-id").as_deref(), Some("7"));
        assert_eq!(taken("html:form"), None);
    }

    #[test]
    fn source_that_names_nothing_is_refused() {
        for source in ["html:[[", "html:", "header:a b", "cookie:"] {
            assert!(Source::parse(source).is_err(), "{source}");
        }
    }
}
