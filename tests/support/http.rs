//! A minimal HTTP/1.1 client: one connection per request, no redirects, and no headers of its own except
//! `host`, `content-length` and `connection`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// A request and the address that it is sent to.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    to: SocketAddr,
    method: String,
    path: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    timeout: Duration,
}

/// A complete response.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// Header names in lower case and their values, in the order received.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    /// Returns the first value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {self:?}: {}", self.text()))
    }

    /// Returns a string field of the JSON body, or an empty string if it is missing.
    #[track_caller]
    pub(crate) fn field(&self, name: &str) -> String {
        self.json()[name].as_str().unwrap_or_default().to_owned()
    }
}

impl Request {
    pub(crate) fn new(method: &str, to: SocketAddr, path: &str) -> Self {
        let method = method.to_owned();
        let path = path.to_owned();
        let timeout = Duration::from_secs(20);
        Self { to, method, path, headers: Vec::new(), body: Vec::new(), timeout }
    }

    pub(crate) fn get(to: SocketAddr, path: &str) -> Self {
        Self::new("GET", to, path)
    }

    pub(crate) fn post(to: SocketAddr, path: &str, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..Self::new("POST", to, path) }
    }

    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Replaces the API token.
    pub(crate) fn with_token(mut self, token: &str) -> Self {
        self.headers.retain(|(name, _)| name != "authorization");
        self.header("authorization", &format!("Bearer {token}"))
    }

    pub(crate) fn body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Sets the timeout of the connection attempt, and of each read and write.
    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends the request and reads the whole response.
    pub(crate) fn send(&self) -> io::Result<Reply> {
        let mut stream = TcpStream::connect_timeout(&self.to, self.timeout)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.path);
        if !self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            head.push_str(&format!("host: {}\r\n", self.to));
        }
        for (name, value) in &self.headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        if !self.body.is_empty() || self.method == "POST" {
            head.push_str(&format!("content-length: {}\r\n", self.body.len()));
        }
        head.push_str("connection: close\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        stream.write_all(&self.body)?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes)?;
        parse(&bytes, self.method == "HEAD").ok_or_else(|| {
            io::Error::other(format!("incomplete response: {:?}", String::from_utf8_lossy(&bytes)))
        })
    }

    /// Sends the request. Panics if no complete response arrives.
    #[track_caller]
    pub(crate) fn reply(&self) -> Reply {
        self.send().unwrap_or_else(|error| panic!("{self:?}: {error}"))
    }

    /// Sends the request. Panics unless the status is 200.
    #[track_caller]
    pub(crate) fn expect_success(&self) -> Reply {
        let reply = self.reply();
        assert_eq!(reply.status, 200, "{self:?}: {reply:?}: {}", reply.text());
        reply
    }
}

/// Parses a response. Returns `None` if it is incomplete.
fn parse(bytes: &[u8], head_only: bool) -> Option<Reply> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&bytes[..end]).ok()?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.to_ascii_lowercase(), value.trim().to_owned()))
    };
    let headers: Vec<_> = lines.map(header).collect::<Option<_>>()?;
    let mut reply = Reply { status, headers, body: bytes[end + 4..].to_vec() };
    if head_only {
        return Some(reply);
    }
    if reply.header("transfer-encoding").is_some_and(|coding| coding.eq_ignore_ascii_case("chunked")) {
        reply.body = dechunk(&reply.body)?;
    } else if let Some(length) = reply.header("content-length") {
        let length = length.parse().ok()?;
        reply.body = reply.body.get(..length)?.to_vec();
    }
    Some(reply)
}

fn dechunk(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = bytes.windows(2).position(|window| window == b"\r\n")?;
        let size = std::str::from_utf8(&bytes[..end]).ok()?.split(';').next()?.trim();
        let size = usize::from_str_radix(size, 16).ok()?;
        bytes = &bytes[end + 2..];
        if size == 0 {
            return Some(body);
        }
        body.extend_from_slice(bytes.get(..size)?);
        bytes = bytes.get(size + 2..)?;
    }
}
