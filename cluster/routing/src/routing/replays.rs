//! Follows an app's `fly-replay` instruction, and returns the request to the app if the replay fails.

use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue};
use skein_model::cluster_view::{AppView, MachineView};
use skein_model::code::ErrorCode;
use skein_model::id::MachineId;

use super::resources::{EdgeResources, Event, RoutingInputs};
use super::rewrite::RequestRewrite;
use super::state::{Accepted, FallbackRoute};
use super::{Cause, Routing, RoutingError};
use crate::replay;
use crate::replay::cache::cache_fields;
use crate::replay::cache::cache_fields::CacheFields;
use crate::replay::fallback::{FallbackTarget, Reason};
use crate::replay::{Form, Replay};

/// Minimum time that remains for a request after a replay instruction or after its return from a failed
/// replay, even if the request's time limit has passed.
const MIN_TIME: Duration = Duration::from_secs(5);

/// A response that is a replay instruction.
#[derive(Debug)]
pub struct Instruction<'a> {
    pub form: Form,
    /// The text of the instruction, or the error if it could not be read.
    pub text: Result<Vec<u8>, RoutingError>,
    /// What the instruction asks of the replay cache.
    pub cache: CacheFields,
    /// The Machine that sent the instruction.
    pub source: &'a MachineView,
    /// The longest path that the instruction may set, in bytes.
    pub max_path: usize,
}

/// The client's request, as needed for the target of a replay.
#[derive(Debug)]
pub struct Client<'a> {
    pub headers: &'a HeaderMap,
    /// Whether the whole body is buffered.
    pub body: Result<(), BodyError>,
    /// The current time in microseconds since the Unix epoch.
    pub unix_us: u64,
}

/// Why the client's body is not fully buffered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BodyError {
    /// The body exceeds the limit for replays. The text names the limit.
    TooLong(String),
    /// The client did not send the whole body.
    NotSent,
}

impl RoutingError {
    pub fn invalid_replay(why: impl Into<String>) -> Self {
        Self::new(Cause::NotReplayed, ErrorCode::PA03).because(why)
    }

    /// The response ended before the instruction was complete.
    pub fn broken_replay() -> Self {
        Self::new(Cause::NotReplayed, ErrorCode::PU02).because("it is an instruction")
    }
}

impl<S: EdgeResources> Routing<S> {
    /// The Machine of the last attempt responded with a replay instruction.
    pub fn on_instruction(&mut self, instruction: &Instruction<'_>, inputs: &RoutingInputs<'_, S>) {
        self.history.has_reached_app = true;
        self.leave_queue();
        // The Machine responded, so the replay that led to it succeeded. Its timeout does not apply to the
        // next.
        self.replay.fallback = None;
        self.replay.until = None;
        let source_rewrite = self.replay.rewrite.take();
        let Some(app) = inputs.cluster_view.apps.get(&self.route.app) else {
            self.ended = Some(RoutingError::new(Cause::NoMachine, ErrorCode::PR01));
            return;
        };
        let Instruction { form, source, .. } = *instruction;
        let replay = match self.read(instruction, inputs) {
            Ok(replay) => replay,
            Err(error) => return self.ended = Some(self.record_not_replayed(source, error, inputs)),
        };
        let fallback_target = FallbackTarget::of(&replay, app, source.record.id);
        let refused = match self.redirect(app, &replay, source.record.id, inputs) {
            Ok(()) => {
                let hop = self.replay.count;
                self.log(inputs.now).replay_requested(source, hop, Ok((&replay, form)));
                inputs.shared.count(Event::Replayed);
                None
            }
            Err(error) => {
                // A target Machine that does not exist counts as a failed target and allows the fallback. A
                // target that is not permitted does not.
                let returns_to_source = fallback_target.is_some() && error.code == ErrorCode::PR02;
                let error = self.record_not_replayed(source, error, inputs);
                if !returns_to_source {
                    return self.ended = Some(error);
                }
                Some(error)
            }
        };
        if self.route.app != app.app.id {
            // The request counts as a new request for the target app.
            inputs.shared.count_request(self.route.app, inputs.now_ms);
        }
        self.deadline = (self.arrival.began_at + self.arrival.timeouts.route).max(inputs.now + MIN_TIME);
        self.replay.accepted = Some(Box::new(Accepted {
            replay,
            form,
            cache: instruction.cache.clone(),
            app: app.app.id,
            source: source.record.id,
            region: source.region,
            fallback_target,
            source_rewrite,
            refused,
        }));
    }

    /// Parses an instruction and checks whether it may be followed.
    fn read(
        &self,
        instruction: &Instruction<'_>,
        inputs: &RoutingInputs<'_, S>,
    ) -> Result<Replay, RoutingError> {
        let text = instruction.text.as_ref().map_err(RoutingError::clone)?;
        if self.has_returned() {
            let why = "a request that came back from a replay can't be replayed again";
            return Err(RoutingError::invalid_replay(why));
        }
        if self.replay.count >= replay::MAX_REPLAYS {
            return Err(RoutingError::new(Cause::NotReplayed, ErrorCode::PA02));
        }
        let replay = replay::read(instruction.form, text, inputs.regions)
            .map_err(|error| RoutingError::invalid_replay(error.to_string()))?;
        let path = replay.transform.as_ref().and_then(|transform| transform.path.as_ref());
        let length = path.map_or(0, |path| path.as_str().len());
        let limit = instruction.max_path;
        if length > limit {
            let why = format!("transform.path is {length} bytes long; the limit is {limit} bytes");
            return Err(RoutingError::invalid_replay(why));
        }
        Ok(replay)
    }

    /// Routes the request to the target of an instruction that the Machine `source` of `app` sent.
    ///
    /// # Errors
    /// [`RoutingError`] if the target does not exist or does not permit the replay.
    pub(super) fn redirect(
        &mut self,
        app: &AppView,
        replay: &Replay,
        source: MachineId,
        inputs: &RoutingInputs<'_, S>,
    ) -> Result<(), RoutingError> {
        let target = replay::resolve(replay, app, source, inputs.cluster_view).map_err(|refusal| {
            RoutingError::new(Cause::NotReplayed, refusal.code()).because(refusal.to_string())
        })?;
        let target_app = inputs.cluster_view.apps.get(&target.app);
        let target_app = target_app.ok_or_else(|| RoutingError::new(Cause::NotReplayed, ErrorCode::PA04))?;
        self.route_to(target.app, target.constraint);
        if let (Some(machine), None) = (&replay.prefer_instance, &replay.instance) {
            self.prefer(target_app, machine);
        }
        self.replay.count += 1;
        Ok(())
    }

    /// Records that an instruction is not followed. The reason is shown by `skein explain` but not sent to
    /// the client, since it quotes the app's text.
    fn record_not_replayed(
        &mut self,
        source: &MachineView,
        error: RoutingError,
        inputs: &RoutingInputs<'_, S>,
    ) -> RoutingError {
        let hop = self.replay.count;
        self.log(inputs.now).replay_requested(source, hop, Err((error.code, error.why.as_deref())));
        inputs.shared.count(Event::NotReplayed);
        RoutingError { why: None, ..error }
    }

    /// Reading of the client's body has ended. `key` returns the request's key in the replay cache.
    pub fn on_body(
        &mut self,
        client: Client<'_>,
        key: impl FnOnce(&AppView) -> Option<cache_fields::CacheKey>,
        inputs: &RoutingInputs<'_, S>,
    ) {
        let Some(accepted) = self.replay.accepted.take() else { return };
        let Client { headers, body, unix_us } = client;
        let src =
            replay::src_header(accepted.source, accepted.region, unix_us, accepted.replay.state.as_deref());
        let src = HeaderValue::from_str(&src)
            .map_err(|_| RoutingError::invalid_replay("the state is not a valid header value"));
        let src = match (body, src) {
            (Ok(()), Ok(src)) => src,
            (Ok(()), Err(error)) => return self.ended = Some(error),
            (Err(BodyError::TooLong(limit)), _) => {
                return self.ended =
                    Some(RoutingError::new(Cause::NotReplayed, ErrorCode::PA01).because(limit));
            }
            (Err(BodyError::NotSent), _) => {
                return self.ended = Some(RoutingError::new(Cause::NotReplayed, ErrorCode::PU02));
            }
        };
        // A large upload may have used up the time.
        self.deadline = self.deadline.max(inputs.now + MIN_TIME);
        let mut rewrite =
            RequestRewrite::replayed(self.replay.count, &accepted.replay, accepted.form, src, headers);
        if accepted.refused.is_none() {
            rewrite.set_cache_status(self.update_cache(&accepted, headers, key, inputs));
        }
        self.replay.rewrite = Some(Box::new(rewrite));
        let Accepted { replay, fallback_target, source_rewrite, refused, .. } = *accepted;
        if let Some(timeout) = replay.timeout {
            let until = inputs.now.checked_add(timeout);
            self.deadline = until.map_or(self.deadline, |until| until.min(self.deadline));
            self.replay.until = Some(self.deadline);
        }
        let replays = self.replay.count;
        let attempts = self.history.attempts;
        let since = inputs.now;
        self.replay.fallback = fallback_target.map(|fallback_target| {
            Box::new(FallbackRoute { fallback_target, replays, since, attempts, source_rewrite })
        });
        self.log_preferred_unavailable(inputs);
        self.ended = refused;
    }

    /// The deadline that the instruction sets for admission by its target, if any.
    pub fn replay_until(&self) -> Option<Instant> {
        self.replay.until
    }

    /// Routes the request back to its source after the replay ended with `error`, if the instruction has a
    /// fallback. Returns whether it did.
    pub(super) fn fall_back(&mut self, error: &RoutingError, inputs: &RoutingInputs<'_, S>) -> bool {
        let Some(fallback) = self.replay.fallback.take() else { return false };
        let FallbackRoute { fallback_target, replays, since, attempts, source_rewrite } = *fallback;
        if !inputs.cluster_view.apps.contains_key(&fallback_target.app) {
            return false;
        }
        let attempts = self.history.attempts - attempts;
        let reason = Reason::of(self.time_left(inputs.now).is_zero(), attempts);
        let last_attempt =
            self.history.target.filter(|_| attempts > 0).and_then(|(machine, node)| {
                Some((machine, inputs.cluster_view.nodes.get(&node)?.record.region))
            });
        let elapsed = inputs.now.saturating_duration_since(since);
        self.log(inputs.now).returned_to_origin(fallback_target.source, reason, error.code, elapsed);
        inputs.shared.count(Event::FellBack);
        let mut rewrite = source_rewrite.unwrap_or_default();
        rewrite.set_replay_failed(&fallback_target.failed_header(last_attempt, reason, elapsed), reason);
        self.route_to(fallback_target.app, Default::default());
        self.return_to(fallback_target.source, fallback_target.fallback);
        self.replay.rewrite = Some(rewrite);
        self.replay.count = replays;
        self.replay.until = None;
        self.deadline = (self.arrival.began_at + self.arrival.timeouts.route).max(inputs.now + MIN_TIME);
        true
    }
}
