//! A route of the API and its access rule.
//!
//! The router is built only from [`Route`]s, and each of them has an [`Access`] rule, so a handler never runs for a
//! caller that its route does not admit. Handlers check the resources that the path and the body name: they look up
//! apps and organizations through the [`Caller`](crate::auth::Caller), which returns only those that it can access.

use std::fmt;

use axum::handler::Handler;
use axum::routing::{self, MethodRouter};

use super::ApiState;
pub(super) use super::admission::Access;
use super::admission::Rule;

/// A route: its method, path, access rule and handler.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) rule: Rule,
    /// Whether the route concerns one Machine and must be served by that Machine's node.
    pub(super) at_owner: bool,
    pub(super) handler: MethodRouter<ApiState>,
}

impl Route {
    /// Permits read-only tokens, for a route that changes nothing although its method is not GET.
    pub(super) fn reads(mut self) -> Self {
        self.rule.reads = true;
        self
    }

    /// Permits the operator also on a node that can't trust its cluster store, for a route that is needed to deal with
    /// such a node.
    pub(super) fn repairs(mut self) -> Self {
        self.rule.repairs = true;
        self
    }

    /// Permits the call on a node whose disk is full, if another node has admitted it.
    pub(super) fn frees_space(mut self) -> Self {
        self.rule.frees_space = true;
        self
    }

    /// Permits tokens that are limited to one app, for a route whose path names no app.
    pub(super) fn serves_one_app(mut self) -> Self {
        self.rule.serves_one_app = true;
        self
    }

    /// Forwards each call to the node of the Machine in the path. The handler gets the Machine as `LocalMachine`.
    pub(super) fn at_owner(self) -> Self {
        Self { at_owner: true, ..self }
    }
}

impl fmt::Display for Route {
    /// Formats the route as, for example, `POST /v1/apps`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

/// Marks the requests of clients written before 2025.
#[derive(Debug, Clone, Copy)]
pub(super) struct OlderClient;

/// Defines the constructor for routes of one method.
macro_rules! method {
    ($(#[$doc:meta])* $name:ident, $method:literal) => {
        $(#[$doc])*
        pub(super) fn $name<H, T>(path: &'static str, access: Access, handler: H) -> Route
        where
            H: Handler<T, ApiState>,
            T: 'static,
        {
            let rule = Rule { access, reads: false, repairs: false, frees_space: false, serves_one_app: path.contains("{app}") };
            Route { method: $method, path, rule, at_owner: false, handler: routing::$name(handler) }
        }
    };
}

method!(
    /** `GET`, and `HEAD`. */
    get,
    "GET"
);
method!(
    /** `POST`. */
    post,
    "POST"
);
method!(
    /** `PUT`. */
    put,
    "PUT"
);
method!(
    /** `PATCH`. */
    patch,
    "PATCH"
);
method!(
    /** `DELETE`. */
    delete,
    "DELETE"
);
method!(
    /** Every method. */
    any,
    "ANY"
);
