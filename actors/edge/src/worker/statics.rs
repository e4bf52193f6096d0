//! Answers a request with a file of the Machine, with validators (RFC 9110 section 13) and ranges (section 14).

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode, header};
use http_body::Frame;
use skein_cluster::BoxFuture;
use skein_cluster::statics::StaticFiles;
use tokio::io::{AsyncRead as _, ReadBuf};

use crate::body::error::BodyError;

const CHUNK_BYTES: u64 = 64 << 10;
/// Reproducible builds give all files a time before this one, 1981, which does not tell versions apart.
const FIRST_REAL_TIME: Duration = Duration::from_secs(11 * 365 * 24 * 3600);

#[rustfmt::skip]
const MEDIA_TYPES: [(&str, &str); 33] = [
    ("avif", "image/avif"), ("css", "text/css; charset=utf-8"), ("csv", "text/csv; charset=utf-8"), ("gif", "image/gif"),
    ("gz", "application/gzip"), ("htm", "text/html; charset=utf-8"), ("html", "text/html; charset=utf-8"),
    ("ico", "image/x-icon"), ("jpeg", "image/jpeg"), ("jpg", "image/jpeg"), ("js", "text/javascript; charset=utf-8"),
    ("json", "application/json"), ("map", "application/json"), ("md", "text/markdown; charset=utf-8"),
    ("mjs", "text/javascript; charset=utf-8"), ("mp3", "audio/mpeg"), ("mp4", "video/mp4"), ("ogg", "audio/ogg"),
    ("otf", "font/otf"), ("pdf", "application/pdf"), ("png", "image/png"), ("svg", "image/svg+xml"), ("ttf", "font/ttf"),
    ("txt", "text/plain; charset=utf-8"), ("wasm", "application/wasm"), ("wav", "audio/wav"), ("webm", "video/webm"),
    ("webmanifest", "application/manifest+json"), ("webp", "image/webp"), ("woff", "font/woff"), ("woff2", "font/woff2"),
    ("xml", "application/xml"), ("zip", "application/zip"),
];

/// Begins to look for the file of a request; `None` if the request is not for one. The future yields `None` if the
/// Machine has no such file, and the request is then for the app.
pub(super) fn look_up<B>(
    statics: &Arc<StaticFiles>,
    request: &Request<B>,
) -> Option<BoxFuture<'static, Option<Response<FileBody>>>> {
    let is_head = request.method() == Method::HEAD;
    if (!is_head && request.method() != Method::GET) || request.headers().contains_key(header::UPGRADE) {
        return None;
    }
    let path = statics.path_of(request.uri().path())?;
    Some(respond(Arc::clone(statics), path, request.headers().clone(), is_head))
}

fn respond(
    statics: Arc<StaticFiles>,
    path: PathBuf,
    headers: HeaderMap,
    is_head: bool,
) -> BoxFuture<'static, Option<Response<FileBody>>> {
    let open = move || {
        let file = statics.open(&path)?;
        file.map(|file| response(file, &path, &statics.version, &headers, is_head)).transpose()
    };
    Box::pin(async move {
        let opened = tokio::task::spawn_blocking(open).await.unwrap_or_else(|error| Err(error.into()));
        opened.unwrap_or_else(|error| {
            tracing::warn!(%error, "a static file can't be read; the app gets the request");
            None
        })
    })
}

fn response(
    mut file: File,
    path: &Path,
    version: &str,
    headers: &HeaderMap,
    is_head: bool,
) -> io::Result<Response<FileBody>> {
    let metadata = file.metadata()?;
    let size = metadata.len();
    let age = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let tag = format!("\"{version}{:x}-{size:x}\"", age.as_micros());
    // HTTP dates end with the year 9999.
    let modified =
        Some(age.as_secs()).filter(|seconds| (FIRST_REAL_TIME.as_secs()..1 << 37).contains(seconds));
    let modified = modified.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
    let (status, range) = choose(headers, &tag, modified, size);

    let mut response = Response::builder().status(status).header(header::ETAG, &tag);
    if let Some(modified) = modified {
        response = response.header(header::LAST_MODIFIED, httpdate::fmt_http_date(modified));
    }
    if status.is_success() {
        response =
            response.header(header::CONTENT_TYPE, media_type(path)).header(header::ACCEPT_RANGES, "bytes");
    }
    if status == StatusCode::PARTIAL_CONTENT {
        response =
            response.header(header::CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end - 1));
    } else if status == StatusCode::RANGE_NOT_SATISFIABLE {
        response = response.header(header::CONTENT_RANGE, format!("bytes */{size}"));
    }
    if status != StatusCode::NOT_MODIFIED {
        response = response.header(header::CONTENT_LENGTH, range.end - range.start);
    }
    file.seek(SeekFrom::Start(range.start))?;
    let left = if is_head { 0 } else { range.end - range.start };
    response.body(FileBody { file: file.into(), left, buffer: Vec::new() }).map_err(io::Error::other)
}

/// The status for the conditions and the range of a request, and the bytes of the body.
fn choose(
    headers: &HeaderMap,
    tag: &str,
    modified: Option<SystemTime>,
    size: u64,
) -> (StatusCode, Range<u64>) {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let date = |name| text(name).and_then(|date| httpdate::parse_http_date(date).ok()).zip(modified);
    let lists_tag = |list: &str, weak: &str| {
        list.split(',')
            .map(str::trim)
            .any(|other| other == "*" || other.strip_prefix(weak).unwrap_or(other) == tag)
    };
    let has_changed = match text(header::IF_MATCH) {
        Some(list) => !lists_tag(list, ""),
        None => date(header::IF_UNMODIFIED_SINCE).is_some_and(|(since, modified)| modified > since),
    };
    if has_changed {
        return (StatusCode::PRECONDITION_FAILED, 0..0);
    }
    let is_known = match text(header::IF_NONE_MATCH) {
        Some(list) => lists_tag(list, "W/"),
        None => date(header::IF_MODIFIED_SINCE).is_some_and(|(since, modified)| modified <= since),
    };
    if is_known {
        return (StatusCode::NOT_MODIFIED, 0..0);
    }
    let is_same = text(header::IF_RANGE).is_none_or(|other| other == tag)
        || date(header::IF_RANGE).is_some_and(|(other, modified)| other == modified);
    match text(header::RANGE).filter(|_| is_same).and_then(|range| single_range(range, size)) {
        Some(range) if range.is_empty() => (StatusCode::RANGE_NOT_SATISFIABLE, 0..0),
        Some(range) => (StatusCode::PARTIAL_CONTENT, range),
        None => (StatusCode::OK, 0..size),
    }
}

/// `None` for several ranges and for an invalid one, which a server may ignore.
fn single_range(header: &str, size: u64) -> Option<Range<u64>> {
    let (unit, range) = header.split_once('=')?;
    match range.trim().split_once('-').filter(|_| unit.eq_ignore_ascii_case("bytes"))? {
        ("", length) => Some(size.saturating_sub(length.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| first..size.min(last.saturating_add(1)))
        }
    }
}

fn media_type(path: &Path) -> &'static str {
    let extension = path.extension().unwrap_or_default();
    let known = MEDIA_TYPES.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known));
    known.map_or("application/octet-stream", |(_, media_type)| media_type)
}

#[derive(Debug)]
pub(super) struct FileBody {
    file: tokio::fs::File,
    /// The bytes that are still to be sent.
    pub(super) left: u64,
    buffer: Vec<u8>,
}

impl FileBody {
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        self.buffer.resize(self.left.min(CHUNK_BYTES) as usize, 0);
        let mut buffer = ReadBuf::new(&mut self.buffer);
        let read =
            ready!(Pin::new(&mut self.file).poll_read(cx, &mut buffer)).map(|()| buffer.filled().len());
        // The Machine may have shortened the file.
        let Ok(length @ 1..) = read else { return Poll::Ready(Some(Err(BodyError::Upstream))) };
        self.left -= length as u64;
        self.buffer.truncate(length);
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.buffer).into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_and_ranges_choose_the_status_and_the_bytes() {
        let then = "Sun, 06 Nov 1994 08:49:37 GMT";
        let before = "Sun, 06 Nov 1994 08:49:36 GMT";
        let cases: [(&[(&str, &str)], _, _); 15] = [
            (&[], 200, 0..10),
            (&[("if-none-match", "\"b\", W/\"a\"")], 304, 0..0),
            (&[("if-none-match", "\"b\""), ("if-modified-since", then)], 200, 0..10),
            (&[("if-modified-since", then)], 304, 0..0),
            (&[("if-modified-since", before)], 200, 0..10),
            (&[("if-match", "W/\"a\"")], 412, 0..0),
            (&[("if-unmodified-since", before)], 412, 0..0),
            (&[("range", "bytes=2-4")], 206, 2..5),
            (&[("range", "bytes=-3")], 206, 7..10),
            (&[("range", "bytes=8-99")], 206, 8..10),
            (&[("range", "bytes=10-")], 416, 0..0),
            (&[("range", "bytes=4-2")], 200, 0..10),
            (&[("range", "bytes=0-1,4-5")], 200, 0..10),
            (&[("range", "bytes=2-"), ("if-range", "\"b\"")], 200, 0..10),
            (&[("range", "bytes=2-"), ("if-range", then)], 206, 2..10),
        ];
        for (fields, status, range) in cases {
            let headers =
                fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            let (chosen, bytes) = choose(&headers, "\"a\"", httpdate::parse_http_date(then).ok(), 10);
            assert_eq!((chosen.as_u16(), bytes), (status, range), "{fields:?}");
        }
    }
}
