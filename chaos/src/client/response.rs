//! A complete response, and the values that are taken from it.

use http::HeaderMap;
use percent_encoding::percent_decode_str;

/// How much of an answer a report quotes, in characters.
const QUOTED: usize = 120;

/// Where a value is taken from in an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// The last segment of the path in `Location`.
    Location,
    /// The field at this JSON pointer.
    Json(String),
}

impl Source {
    pub(crate) fn new(text: &str) -> Self {
        match text {
            _ if text.eq_ignore_ascii_case("location") => Self::Location,
            _ if text.starts_with('/') => Self::Json(text.to_owned()),
            _ => Self::Json(format!("/{}", text.trim_start_matches(['$', '.']).replace('.', "/"))),
        }
    }
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(super) headers: HeaderMap,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn is_of_proxy(&self) -> bool {
        self.headers.contains_key("skein-error")
    }

    /// The beginning of the body, on one line.
    pub(crate) fn quote(&self) -> String {
        if let Some(code) = self.header("skein-error") {
            return format!("{code} from the proxy");
        }
        let words = self.body.split_whitespace().flat_map(|word| [" ", word]).skip(1);
        words.flat_map(str::chars).take(QUOTED).collect()
    }

    pub(crate) fn take(&self, source: &Source) -> Option<String> {
        match source {
            Source::Location => {
                let path = self.header("location")?.split(['?', '#']).next()?;
                let last = path.rsplit('/').find(|segment| !segment.is_empty())?;
                Some(percent_decode_str(last).decode_utf8_lossy().into_owned())
            }
            Source::Json(pointer) => {
                let json: serde_json::Value = serde_json::from_str(&self.body).ok()?;
                let field = json.pointer(pointer)?;
                field.as_str().map(str::to_owned).or(field.as_number().map(ToString::to_string))
            }
        }
    }
}
