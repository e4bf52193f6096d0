//! The files of the dashboard, a page that shows the cluster, and the filters that keep secrets out of its snapshots.
//!
//! The files in `page/` are embedded as they are: plain ES modules without a build step. They contain no data. The page
//! calls the API with the token of its user, which is in the fragment of the address (`#token=…`) and therefore reaches
//! neither a server nor its logs.

mod secret_filter;
pub mod shape;
mod snapshot;

use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
pub use secret_filter::SecretFilter;
pub use snapshot::snapshot;

pub const PATH: &str = "/dashboard/";

/// Headers of every file. The page loads only its own files and calls only the API that served it, no other page can
/// show it in a frame, and browsers ask for a newer version after an upgrade.
const HEADERS: [(HeaderName, HeaderValue); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(
            "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    ),
    (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
];

/// Lists files of `page/` with their names and contents.
macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files! {
    "index.html"
    "style.css"
    "api.js"
    "apps.js"
    "chart.js"
    "detail.js"
    "dom.js"
    "faults.js"
    "faultstate.js"
    "flights.js"
    "format.js"
    "geometry.js"
    "land.js"
    "log.js"
    "main.js"
    "map.js"
    "message.js"
    "nodemenu.js"
    "recorded.js"
    "regions.js"
    "requests.js"
    "save.js"
    "scenarios.js"
    "send.js"
    "snapshot.js"
    "store.js"
    "stream.js"
    "theme.js"
    "urls.js"
    "waterfall.js"
};

/// Serves the page below [`PATH`].
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route(PATH.trim_end_matches('/'), get(redirect))
        .route(PATH, get(index))
        .route("/dashboard/{file}", get(file))
}

/// Redirects to [`PATH`]. Browsers keep the fragment of the address.
pub async fn redirect() -> Redirect {
    Redirect::permanent(PATH)
}

/// The page.
pub async fn index() -> Response {
    response("index.html")
}

pub async fn file(Path(name): Path<String>) -> Response {
    response(&name)
}

fn response(name: &str) -> Response {
    let Some((name, content)) = FILES.iter().find(|(known, _)| *known == name) else {
        return (StatusCode::NOT_FOUND, "the dashboard has no such file\n").into_response();
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some(_) | None => "text/plain; charset=utf-8",
    };
    (HEADERS, [(header::CONTENT_TYPE, content_type)], *content).into_response()
}

/// Returns the page with a snapshot as an HTML file.
pub fn snapshot_html(json: &str) -> Response {
    let content_type = (header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    // Only as a file: on this address, its script could use the token of the dashboard.
    let disposition = (header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    ([content_type, disposition], snapshot(json)).into_response()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// The page must load quickly over a slow connection to a server.
    #[test]
    fn page_has_at_most_300_kilobytes_compressed() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        FILES.iter().for_each(|(_, content)| encoder.write_all(content.as_bytes()).unwrap());
        let size = encoder.finish().unwrap().len();
        assert!(size <= 300_000, "{size} bytes");
    }

    #[test]
    fn every_file_in_the_directory_is_served() {
        let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/page")).unwrap();
        for entry in directory {
            let name = entry.unwrap().file_name().into_string().unwrap();
            assert_eq!(response(&name).status(), StatusCode::OK, "{name} is not in FILES");
        }
        assert_eq!(response("../Cargo.toml").status(), StatusCode::NOT_FOUND);
    }

    /// The security policy forbids them, so they would not work.
    #[test]
    fn page_has_no_inline_scripts_or_styles() {
        let (_, html) = FILES.iter().find(|(name, _)| *name == "index.html").unwrap();
        for tag in html.split('<').filter_map(|part| part.split('>').next()) {
            let is_inline_script = tag.starts_with("script") && !tag.contains("src=");
            assert!(!is_inline_script && !tag.starts_with("style") && !tag.contains(" style="), "<{tag}>");
            assert!(!tag.contains(" on"), "an event handler in <{tag}>");
        }
    }
}
