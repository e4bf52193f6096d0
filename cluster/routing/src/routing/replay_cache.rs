//! Use of the replay cache: routes a request by a cached replay, and caches the replay instructions of apps.

use std::sync::Arc;

use http::HeaderMap;
use skein_model::cluster_view::AppView;
use skein_model::code::ErrorCode;
use skein_model::id::{AppId, MachineId};

use super::resources::{EdgeResources, Event, RoutingInputs};
use super::rewrite::RequestRewrite;
use super::state::{Accepted, ReplayCacheState};
use super::{Routing, RoutingError};
use crate::explain::CacheEvent;
use crate::replay::Replay;
use crate::replay::cache::cache_fields::{CacheFields, CacheKey, plan_entry};
use crate::replay::cache::invalidation::route_of;
use crate::replay::cache::table::{Entry, InsertResult};
use crate::replay::cache::{CONTROL_HEADER, Status, asks_for_bypass};
use crate::replay::client_selection::ClientSelection;

/// Whether the client asks to bypass the cache.
fn skips_cache(headers: &HeaderMap) -> bool {
    headers.get(CONTROL_HEADER).is_some_and(|value| asks_for_bypass(value.as_bytes()))
}

impl<S: EdgeResources> Routing<S> {
    /// Routes the request by a cached replay, if there is one. The permission for the target is checked
    /// again.
    pub fn route_by_cache(
        &mut self,
        mut cache_state: Box<ReplayCacheState>,
        headers: &HeaderMap,
        inputs: &RoutingInputs<'_, S>,
    ) {
        let origin = cache_state.origin;
        let key = &cache_state.key;
        if let Some(entry) = inputs.shared.find_cached_replay(origin, key, inputs.now_ms) {
            let session = key.session.as_ref().filter(|_| entry.is_of_session());
            let may_skip = session.map_or(entry.allow_bypass, |session| session.allow_bypass);
            if may_skip && skips_cache(headers) {
                self.log(inputs.now).cached(CacheEvent::Bypassed, &entry.description.of, "");
                cache_state.is_bypassed = true;
            } else if let Err(error) = self.follow_entry(origin, &entry, inputs) {
                self.log(inputs.now).cached(
                    CacheEvent::TargetUnavailable,
                    &entry.description.of,
                    error.code.as_str(),
                );
                inputs.shared.forget_entry(origin, &entry);
            } else {
                cache_state.hit = Some(entry);
            }
        }
        self.cache_state = Some(cache_state);
    }

    fn follow_entry(
        &mut self,
        origin: AppId,
        entry: &Arc<Entry>,
        inputs: &RoutingInputs<'_, S>,
    ) -> Result<(), RoutingError> {
        let Some(app) = inputs.cluster_view.apps.get(&origin) else {
            return Err(RoutingError::new(super::Cause::NotReplayed, ErrorCode::PA04));
        };
        self.redirect(app, &entry.replay, entry.source, inputs)?;
        self.log(inputs.now).replayed_from_cache(&entry.description);
        inputs.shared.count(Event::CacheHit);
        if self.route.app != origin {
            inputs.shared.count_request(self.route.app, inputs.now_ms);
        }
        self.replay.rewrite =
            Some(Box::new(RequestRewrite::from_cached_replay(self.replay.count, &entry.replay)));
        self.log_preferred_unavailable(inputs);
        Ok(())
    }

    /// The scope of the cached replay that routed the request, for traces.
    pub fn cached_replay_scope(&self) -> Option<&str> {
        Some(&self.cache_state.as_ref()?.hit.as_ref()?.description.of)
    }

    /// Routes the request to its origin if no Machine of the cached target can take it. Returns whether it
    /// did. If the target's Machines are full, the request waits for them instead, as after any replay.
    pub(super) fn return_to_origin(&mut self, error: &RoutingError, inputs: &RoutingInputs<'_, S>) -> bool {
        let is_too_late = self.history.has_reached_app
            || !self.history.is_replayable
            || self.time_left(inputs.now).is_zero();
        if is_too_late || error.code == ErrorCode::PR04 {
            return false;
        }
        let Some(cache_state) = &mut self.cache_state else { return false };
        let Some(entry) = cache_state.hit.take() else { return false };
        let origin = cache_state.origin;
        let selection = cache_state.selection.clone();
        inputs.shared.forget_entry(origin, &entry);
        self.log(inputs.now).cached(
            CacheEvent::TargetUnavailable,
            &entry.description.of,
            error.code.as_str(),
        );
        let Some(app) = inputs.cluster_view.apps.get(&origin) else { return false };
        self.route_to(origin, Default::default());
        self.replay.rewrite = None;
        self.replay.fallback = None;
        self.replay.count = 0;
        self.apply_selection(app, selection);
        true
    }

    /// Stores or removes a cached replay, as the instruction asks.
    pub(super) fn update_cache(
        &mut self,
        accepted: &Accepted,
        headers: &HeaderMap,
        key: impl FnOnce(&AppView) -> Option<CacheKey>,
        inputs: &RoutingInputs<'_, S>,
    ) -> Status {
        let app = accepted.app;
        let mark = self.arrival.mark;
        let replay = &accepted.replay;
        let new_state = || {
            Some(ReplayCacheState::new(
                app,
                key(inputs.cluster_view.apps.get(&app)?)?,
                ClientSelection::default(),
                mark,
            ))
        };
        let Some(mut cache_state) = self.cache_state.take().or_else(new_state) else {
            inputs.shared.count(Event::CacheMiss);
            return Status::Miss;
        };
        cache_state.hit = None;
        let fields = accepted.cache.clone().with(replay);
        let may_cache = std::mem::take(&mut cache_state.may_cache) && app == cache_state.origin;
        if fields.invalidate {
            if self.route.app == cache_state.origin {
                self.log(inputs.now).cached(CacheEvent::Invalidated, "", "");
                // Instructions after this invalidation are newer and may be cached, unless the transform
                // changes the request.
                cache_state.mark = inputs.shared.invalidate(cache_state.origin, route_of(&cache_state.key));
                cache_state.may_cache = replay.transform.is_none();
            } else {
                let why = "the instruction goes to another app";
                self.log(inputs.now).cached(CacheEvent::NotInvalidated, "", why);
            }
        } else if may_cache {
            let session_allows_bypass =
                cache_state.key.session.as_ref().is_some_and(|session| session.allow_bypass);
            cache_state.is_bypassed |= (session_allows_bypass || fields.allow_bypass) && skips_cache(headers);
            if !cache_state.is_bypassed {
                self.store_replay(&cache_state, (replay, &fields), accepted.source, inputs);
            }
        }
        let is_bypassed = cache_state.is_bypassed;
        self.cache_state = Some(cache_state);
        inputs.shared.count(if is_bypassed { Event::CacheBypassed } else { Event::CacheMiss });
        if is_bypassed { Status::Bypass } else { Status::Miss }
    }

    fn store_replay(
        &mut self,
        cache_state: &ReplayCacheState,
        (replay, fields): (&Replay, &CacheFields),
        source: MachineId,
        inputs: &RoutingInputs<'_, S>,
    ) {
        let ReplayCacheState { origin, key, mark, .. } = cache_state;
        let plan = match plan_entry(replay, fields, key) {
            Ok(Some(plan)) => plan,
            Ok(None) => return,
            Err(why) => return self.log(inputs.now).cached(CacheEvent::NotCached, "", &why.to_string()),
        };
        let ttl = format!("for {} s", plan.ttl_secs);
        let scope = plan.scope_text(key);
        let result = inputs.shared.cache_replay(*origin, key, (plan, replay), source, *mark, inputs.now_ms);
        let log = self.log(inputs.now);
        match result {
            InsertResult::Inserted { .. } => log.cached(CacheEvent::Cached, &scope, &ttl),
            InsertResult::Outdated => {
                log.cached(CacheEvent::NotCached, &scope, "it was invalidated meanwhile")
            }
            InsertResult::NoRoom => log.cached(CacheEvent::NotCached, &scope, "there is no room"),
        }
    }
}
