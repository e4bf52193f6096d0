//! Invalidations of the replay cache, which an edge sends to all other edges.
//!
//! An [`Outbox`] collects the invalidations for one node until they can be sent. Duplicates are merged, and
//! an app with too many routes is invalidated as a whole. A message is therefore bounded, and a flood from
//! one app neither delays nor drops the invalidations of others.

use std::collections::BTreeMap;
use std::sync::Arc;

use skein_model::id::AppId;
use skein_model::wire::{Invalidation, Route};

use super::cache_fields::CacheKey;
use super::pattern::covered_part;

/// The maximum number of routes of one app in a message. An app with more routes is invalidated as a whole.
pub const MAX_ROUTES: usize = 64;
/// The maximum number of routes of all apps in a message.
pub const MAX_ALL_ROUTES: usize = 4_096;
/// The longest host name in a message, in bytes (RFC 1035 section 2.3.4).
pub const MAX_HOST: usize = 255;

pub fn route_of(key: &CacheKey) -> Route {
    let session = key.session.as_ref().map(|session| session.key);
    Route { host: key.host.clone(), path: covered_part(&key.path).into(), session }
}

/// Invalidations that were not sent to one node yet.
#[derive(Debug, Default)]
pub struct Outbox {
    /// Routes by app. `None` invalidates the whole app.
    apps: BTreeMap<AppId, Option<Vec<Arc<Route>>>>,
    routes: usize,
}

impl Outbox {
    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.apps.is_empty()
    }

    pub fn add(&mut self, app: AppId, route: Arc<Route>) {
        let known = self.apps.entry(app).or_insert_with(|| Some(Vec::new()));
        match known {
            None => {}
            Some(routes) if routes.contains(&route) => {}
            Some(routes) if routes.len() >= MAX_ROUTES || self.routes >= MAX_ALL_ROUTES => {
                self.routes -= routes.len();
                *known = None;
            }
            Some(routes) => {
                routes.push(route);
                self.routes += 1;
            }
        }
    }

    /// Adds the invalidations of a message that could not be sent.
    pub fn put_back(&mut self, message: Vec<Invalidation>) {
        for Invalidation { app, routes } in message {
            match routes {
                Some(routes) => routes.into_iter().for_each(|route| self.add(app, route)),
                None => {
                    let known = self.apps.insert(app, None).flatten();
                    self.routes -= known.map_or(0, |routes| routes.len());
                }
            }
        }
    }

    pub fn take(&mut self) -> Vec<Invalidation> {
        self.routes = 0;
        let apps = std::mem::take(&mut self.apps);
        apps.into_iter().map(|(app, routes)| Invalidation { app, routes }).collect()
    }
}

/// Whether a message from another node respects the limits for all its routes together ([`MAX_ALL_ROUTES`])
/// and for the host and path of each.
pub fn is_bounded(message: &[Invalidation]) -> bool {
    let routes = || message.iter().flat_map(|invalidation| invalidation.routes.iter().flatten());
    let is_short = |route: &Arc<Route>| {
        route.host.len() <= MAX_HOST && covered_part(&route.path).len() == route.path.len()
    };
    routes().count() <= MAX_ALL_ROUTES && routes().all(is_short)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ulid::Ulid;

    use super::*;

    fn app(number: u8) -> AppId {
        AppId(Ulid(number.into()))
    }

    fn route(number: usize) -> Arc<Route> {
        Arc::new(Route { host: "a".into(), path: number.to_string().into_bytes().into(), session: None })
    }

    #[test]
    fn duplicates_are_merged_and_many_routes_invalidate_the_app() {
        let mut outbox = Outbox::default();
        assert!(outbox.is_empty());
        for number in [1, 2, 1] {
            outbox.add(app(1), route(number));
        }
        (0..=MAX_ROUTES).for_each(|number| outbox.add(app(2), route(number)));
        outbox.add(app(2), route(0));
        let message = outbox.take();
        let with_routes = Invalidation { app: app(1), routes: Some(vec![route(1), route(2)]) };
        assert_eq!(message, [with_routes, Invalidation { app: app(2), routes: None }]);
        assert!(outbox.is_empty() && is_bounded(&message));
    }

    #[test]
    fn unsent_invalidations_are_sent_with_the_next_message() {
        let mut outbox = Outbox::default();
        outbox.add(app(1), route(1));
        let first = outbox.take();
        outbox.add(app(1), route(2));
        outbox.add(app(2), route(1));
        outbox.put_back(first);
        outbox.put_back(vec![Invalidation { app: app(2), routes: None }]);
        let both = Invalidation { app: app(1), routes: Some(vec![route(2), route(1)]) };
        assert_eq!(outbox.take(), [both, Invalidation { app: app(2), routes: None }]);
    }

    proptest! {
        #[test]
        fn message_is_bounded_and_complete(
            added in proptest::collection::vec((0u8..80, 0usize..200), 0..9_000),
        ) {
            let mut outbox = Outbox::default();
            added.iter().for_each(|(number, path)| outbox.add(app(*number), route(*path)));
            let message = outbox.take();
            prop_assert!(is_bounded(&message));
            let routes_by_app: BTreeMap<AppId, Option<Vec<_>>> =
                message.into_iter().map(|invalidation| (invalidation.app, invalidation.routes)).collect();
            for (number, path) in added {
                let of_app = routes_by_app.get(&app(number));
                prop_assert!(of_app.is_some_and(|routes| routes.as_ref().is_none_or(|all| all.contains(&route(path)))));
            }
        }
    }
}
