//! Changes to a request before it is sent to a Machine: the path and headers of a replay instruction, and
//! headers that the proxy adds.
//!
//! The client's own path and headers are kept unchanged. Each instruction is applied to them, and a request
//! that returns from a failed replay has the same path and headers as when its source Machine first received
//! it.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::headers::{
    FLY_PREFERRED_INSTANCE_UNAVAILABLE, FLY_REPLAY_CACHE_STATUS, FLY_REPLAY_FAILED, FLY_REPLAY_SRC,
};
use crate::replay::cache::Status;
use crate::replay::fallback::Reason;
use crate::replay::{Form, Replay, Transform};

/// The changes for the next attempts.
#[derive(Debug, Clone, Default)]
pub struct RequestRewrite {
    /// The current replay.
    hop: Option<Hop>,
    /// The path and query that replace those of the client.
    target: Option<Uri>,
    /// The headers that replace those of the client.
    headers: Option<HeaderMap>,
    /// Headers that the proxy adds. They replace headers of the same name.
    added: Vec<(HeaderName, HeaderValue)>,
    /// Why the replay failed, if the request returns from a failed replay.
    failed: Option<Reason>,
}

/// Data about a replay, for traces.
#[derive(Debug, Clone, Copy)]
pub struct Hop {
    /// Number of replays, including this one.
    pub number: u32,
    /// The kind of target that the instruction names.
    pub kind: &'static str,
    pub form: Form,
    pub timeout: Option<Duration>,
    pub fallback: Option<&'static str>,
}

impl RequestRewrite {
    /// The changes for an instruction that is followed as replay number `number`. `src` is the value of
    /// `fly-replay-src`, and `client` are the client's headers.
    pub(super) fn replayed(
        number: u32,
        replay: &Replay,
        form: Form,
        src: HeaderValue,
        client: &HeaderMap,
    ) -> Self {
        let transform = replay.transform.as_deref();
        let fallback = replay.fallback.map(|fallback| fallback.as_str());
        Self {
            hop: Some(Hop { number, kind: replay.kind(), form, timeout: replay.timeout, fallback }),
            target: transform.and_then(|transform| transform.path.clone()).map(Uri::from),
            headers: transform.map(|transform| transformed(client, transform)),
            added: vec![(FLY_REPLAY_SRC, src)],
            failed: None,
        }
    }

    /// The changes for a cached replay. `fly-replay-src` is not set, as on the platform.
    pub(super) fn from_cached_replay(number: u32, replay: &Replay) -> Self {
        let hop = Hop { number, kind: replay.kind(), form: Form::Header, timeout: None, fallback: None };
        let mut rewrite = Self { hop: Some(hop), ..Self::default() };
        rewrite.set_cache_status(Status::Hit);
        rewrite
    }

    /// The request target: the target in the instruction, or the client's.
    pub fn target<'a>(&'a self, client: &'a Uri) -> &'a Uri {
        self.target.as_ref().unwrap_or(client)
    }

    /// The headers for an attempt. `client` returns the client's headers.
    pub fn headers(&self, client: impl FnOnce() -> HeaderMap) -> HeaderMap {
        let mut headers = self.headers.clone().unwrap_or_else(client);
        for (name, value) in &self.added {
            headers.insert(name, value.clone());
        }
        headers
    }

    /// The current replay.
    pub fn hop(&self) -> Option<&Hop> {
        self.hop.as_ref()
    }

    /// Why the replay failed, if the request returns from a failed replay.
    pub fn replay_failure(&self) -> Option<Reason> {
        self.failed
    }

    /// The value of a header that the proxy adds.
    pub fn added(&self, name: &HeaderName) -> Option<&str> {
        self.added.iter().find(|(other, _)| other == name)?.1.to_str().ok()
    }

    fn set_added(&mut self, name: HeaderName, value: Option<HeaderValue>) {
        self.added.retain(|(other, _)| *other != name);
        self.added.extend(value.map(|value| (name, value)));
    }

    /// Sets the header that tells whether a cached replay was used.
    pub(super) fn set_cache_status(&mut self, status: Status) {
        self.set_added(FLY_REPLAY_CACHE_STATUS, Some(HeaderValue::from_static(status.as_str())));
    }

    /// Sets or removes the header that names the unavailable preferred Machine.
    pub(super) fn set_preferred_unavailable_header(&mut self, machine: Option<&str>) {
        let value = machine.and_then(|machine| HeaderValue::from_str(machine).ok());
        self.set_added(FLY_PREFERRED_INSTANCE_UNAVAILABLE, value);
    }

    pub(super) fn set_replay_failed(&mut self, value: &str, reason: Reason) {
        self.set_added(FLY_REPLAY_FAILED, HeaderValue::from_str(value).ok());
        self.failed = Some(reason);
    }
}

/// Applies the header changes of an instruction to the client's headers.
fn transformed(client: &HeaderMap, transform: &Transform) -> HeaderMap {
    let mut headers = client.clone();
    for name in &transform.delete_headers {
        headers.remove(name);
    }
    for (name, value) in &transform.set_headers {
        headers.insert(name, value.clone());
    }
    headers
}
