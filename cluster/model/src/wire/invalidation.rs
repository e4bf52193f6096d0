//! Invalidations of the replay cache, which an edge sends to all other edges.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::AppId;

/// The SHA-256 of the cookie or header that identifies a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionKey(pub [u8; 32]);

/// A request whose cached replays are invalid.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// The host in lower case, without port and final dot.
    pub host: Box<str>,
    /// The part of the path that determines which prefixes cover it.
    pub path: Box<[u8]>,
    pub session: Option<SessionKey>,
}

impl Route {
    /// Approximate size in memory, in bytes.
    pub fn weight(&self) -> usize {
        160 + self.host.len() + self.path.len()
    }
}

/// The invalidations of one app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invalidation {
    /// The app that sent the cached instructions.
    pub app: AppId,
    /// The invalidated routes, or `None` for all routes.
    pub routes: Option<Vec<Arc<Route>>>,
}
