//! The routes of the API and their access rules.
//!
//! The router is built only from [`Route`]s, and each of them has an [`Access`] rule, so a handler never runs for a
//! caller that its route does not admit. Handlers check the resources that the path and the body name: they look up
//! apps and organizations through the [`Caller`], which returns only those that it can access.

use std::fmt;

use axum::handler::Handler;
use axum::routing::{self, MethodRouter};
use axum::{Extension, Router, middleware};

pub(super) use super::admission::Access;
use super::admission::{Rule, admit};
use super::{
    ApiState, apps, certificates, ips, machines, platform, policies, secret_keys, secrets, skein, volumes,
};

/// A route: its method, path, access rule and handler.
#[derive(Clone)]
pub(super) struct Route {
    method: &'static str,
    path: &'static str,
    rule: Rule,
    /// Whether the route concerns one Machine and must be served by that Machine's node.
    at_owner: bool,
    handler: MethodRouter<ApiState>,
}

impl Route {
    /// Permits read-only tokens, for a route that changes nothing although its method is not GET.
    pub(super) fn reads(mut self) -> Self {
        self.rule.reads = true;
        self
    }

    /// Permits the operator also on a node that can't trust its registry, for a route that is needed to deal with such a
    /// node.
    pub(super) fn repairs(mut self) -> Self {
        self.rule.repairs = true;
        self
    }

    /// Forwards each call to the node of the Machine in the path. The handler gets the Machine as `TargetMachine`.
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

/// Defines the constructor for routes of one method.
macro_rules! method {
    ($(#[$doc:meta])* $name:ident, $method:literal) => {
        $(#[$doc])*
        pub(super) fn $name<H: Handler<T, ApiState>, T: 'static>(
            path: &'static str,
            access: Access,
            handler: H,
        ) -> Route {
            let rule = Rule { access, reads: false, repairs: false };
            Route { method: $method, path, rule, at_owner: false, handler: routing::$name(handler) }
        }
    };
}

method!(/** `GET`, and `HEAD`. */ get, "GET");
method!(/** `POST`. */ post, "POST");
method!(/** `PUT`. */ put, "PUT");
method!(/** `PATCH`. */ patch, "PATCH");
method!(/** `DELETE`. */ delete, "DELETE");
method!(/** Every method. */ any, "ANY");

/// All routes of a node.
pub(super) fn all() -> Vec<Route> {
    [
        apps::routes(),
        certificates::routes(),
        ips::routes(),
        machines::routes(),
        platform::routes(),
        policies::routes(),
        secrets::routes(),
        secret_keys::routes(),
        skein::routes(),
        volumes::routes(),
    ]
    .concat()
}

/// The prefix of the Machines API for clients written before 2025, such as the crate `fly-sdk`. They expect another
/// form of the list of secrets, whose path has not changed.
const OLDER_CLIENTS_PREFIX: &str = "/2024";

/// Builds the router of all routes.
pub(super) fn router(state: &ApiState) -> Router<ApiState> {
    let machines_api = all().into_iter().filter(|route| route.path.starts_with("/v1/"));
    let older = router_of(machines_api, state).layer(Extension(OlderClient));
    router_of(all(), state).nest(OLDER_CLIENTS_PREFIX, older)
}

/// Marks the requests of clients written before 2025.
#[derive(Debug, Clone, Copy)]
pub(super) struct OlderClient;

fn router_of(routes: impl IntoIterator<Item = Route>, state: &ApiState) -> Router<ApiState> {
    let mut router = Router::new();
    for Route { path, rule, at_owner, mut handler, .. } in routes {
        if at_owner {
            handler = handler.layer(middleware::from_fn_with_state(state.clone(), machines::at_owner));
        }
        // The layer that is added last runs first.
        let admission = middleware::from_fn_with_state((state.clone(), rule), admit);
        router = router.route(path, handler.layer(admission));
    }
    router
}

#[cfg(test)]
mod tests;
