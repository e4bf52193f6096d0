//! Decides whether a call is admitted, and ends it when it would no longer be.
//!
//! A node checks tokens against its own copy of the cluster store. While it can't trust that copy, a token that it
//! knows may have been revoked. It then admits only what keeps apps running and what the operator needs to deal with
//! the node.

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use skein_api_types::ASK_ANOTHER_NODE;
use skein_clock as clock;
use skein_model::AppId;
use skein_node::FromPeer;
use skein_storage::cluster_store::{Outdated, ReplicationProblem};
use tokio::time::{Instant, sleep};

use super::ApiState;
use super::auth::{self, Caller, has_token};
use super::error::ApiError;

/// How long a call waits for a node that has just started to compare its cluster store with the others.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// The interval at which a call in progress is checked again.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a call may go on after its token was revoked. The call that revokes its own token gets its response in this
/// time.
const REVOCATION_GRACE: Duration = Duration::from_secs(1);
/// The same for a node that was removed. The call that removes its own node first waits for the other nodes.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);

/// The callers that a route admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Everyone, without a token. The route must return no data of the cluster.
    Everyone,
    /// Tokens for the whole cluster.
    Operator,
    Token,
    /// All tokens, and programs in Machines, which have no token. The route must not reveal or change
    /// other apps.
    Machine,
    /// Tokens for the whole cluster, and clients on the node's own host without a token.
    Loopback,
}

/// The access rule of a route.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub(super) access: Access,
    /// Whether the route changes nothing although its method is not GET, so that read-only tokens can call it.
    pub(super) reads: bool,
    /// Whether the operator can call the route also on a node that can't trust its cluster store.
    pub(super) repairs: bool,
    /// Whether the route is needed to fix a full disk.
    pub(super) frees_space: bool,
    /// Whether a token that is limited to one app can call the route. Its handler must reveal no other app.
    pub(super) serves_one_app: bool,
}

/// Middleware that runs the handler only while the route's rule admits the caller, and passes the [`Caller`] and the
/// [`Grant`] to the handler.
pub(super) async fn admit(
    State((state, rule)): State<(ApiState, Rule)>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if rule.access == Access::Everyone || (rule.access == Access::Loopback && is_from_loopback(&request)) {
        return Ok(next.run(request).await);
    }
    let call = Call {
        rule,
        is_safe: request.method().is_safe(),
        from_peer: request.extensions().get::<FromPeer>().is_some(),
    };
    let is_full = !call.from_peer && matches!(StaleReason::of(&state), Some(StaleReason::Disk(_)));
    let referral = is_full.then_some([(ASK_ANOTHER_NODE, "1")]);
    let caller = match authenticate(&state, call, request.headers()).await {
        Ok(caller) => caller,
        Err(refusal) => return Ok((referral, refusal).into_response()),
    };
    rule.check(&caller, request.method())?;
    let grant = Grant { state, caller, call };
    request.extensions_mut().insert(caller);
    request.extensions_mut().insert(grant.clone());
    let response = grant.during(next.run(request)).await?;
    Ok(if call.is_safe { (referral, response).into_response() } else { response })
}

/// Whether the client is on this host. Calls that other nodes forward, and calls over `/.fly/api`, have no client
/// address.
fn is_from_loopback(request: &Request) -> bool {
    let client = request.extensions().get::<ConnectInfo<SocketAddr>>();
    client.is_some_and(|ConnectInfo(client)| client.ip().to_canonical().is_loopback())
}

async fn authenticate(state: &ApiState, call: Call, headers: &HeaderMap) -> Result<Caller, ApiError> {
    if !has_token(headers) {
        return Err(ApiError::unauthenticated());
    }
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        // The doubt is read first: facts that are read later are at least as new.
        let stale_reason = StaleReason::of(state);
        let caller = auth::authenticate(state, headers)
            .or_else(|refusal| auth::from_local_token(state, headers, call.from_peer).ok_or(refusal));
        // An unknown token may only be too new for this node.
        match stale_reason.filter(|stale_reason| {
            !caller.as_ref().is_ok_and(|caller| call.is_admitted_despite(stale_reason, caller))
        }) {
            None => return caller,
            Some(StaleReason::Outdated(Outdated::Starting)) if Instant::now() < deadline => {
                sleep(START_CHECK_INTERVAL).await
            }
            Some(stale_reason) => return Err(stale_reason.refusal(state)),
        }
    }
}

/// Why this node may not know of a revocation.
#[derive(Debug)]
enum StaleReason {
    /// The node can't store changes, so the other nodes should take the calls.
    Disk(ReplicationProblem),
    Outdated(Outdated),
}

impl StaleReason {
    fn of(state: &ApiState) -> Option<Self> {
        let cluster_store = &state.node().cluster_store;
        // The only node of a cluster is never behind another one.
        let disk = cluster_store.trouble().filter(|_| state.facts().nodes().nth(1).is_some());
        disk.map(Self::Disk).or_else(|| cluster_store.outdated().map(Self::Outdated))
    }

    fn refusal(&self, state: &ApiState) -> ApiError {
        let node = state.node();
        let reason = match self {
            Self::Disk(trouble) => format!("{trouble}; ask another node"),
            Self::Outdated(outdated) => node.cluster_store.explain(outdated),
        };
        ApiError::unavailable(format!("{} can't tell which tokens and apps still exist: {reason}", node.name))
    }
}

/// What the admission of a call depends on, besides its caller.
#[derive(Debug, Clone, Copy)]
struct Call {
    rule: Rule,
    is_safe: bool,
    from_peer: bool,
}

impl Call {
    fn is_admitted_despite(self, stale_reason: &StaleReason, caller: &Caller) -> bool {
        let is_operator = caller.is_operator();
        match stale_reason {
            _ if is_operator && self.rule.repairs => true,
            // Another node has checked the token of a call that it forwards.
            StaleReason::Disk(_) => {
                (is_operator || self.from_peer) && (self.is_safe || self.rule.frees_space)
            }
            // A program in a Machine has no token that could be revoked. Another node has checked the operator's token
            // against a cluster store that it trusts.
            StaleReason::Outdated(_) => {
                caller.machine_app.is_some()
                    || (is_operator && (self.is_safe || self.rule.reads || self.from_peer))
            }
        }
    }
}

/// The permission for one call. A handler whose work outlives its response starts that work with [`Self::spawn`].
#[derive(Clone)]
pub(super) struct Grant {
    state: ApiState,
    caller: Caller,
    call: Call,
}

impl Grant {
    /// Runs `work` in a task, which ends when the call would no longer be admitted, or with the node.
    pub(super) fn spawn(self, work: impl Future<Output = ()> + Send + 'static) {
        self.state.tasks.clone().spawn(async move {
            if let Err(refusal) = self.during(work).await {
                tracing::info!(token = %self.caller.token, reason = refusal.message, "a stream of the API is ended");
            }
        });
    }

    /// Runs `work`, and drops it when the call would no longer be admitted.
    ///
    /// # Errors
    /// The refusal that the call would get now.
    async fn during<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            refusal = self.until_withdrawn() => Err(refusal),
        }
    }

    async fn until_withdrawn(&self) -> ApiError {
        let Self { state, caller, call } = self;
        loop {
            sleep(CHECK_INTERVAL).await;
            let acts_for_app =
                caller.machine_app.is_some() || state.facts().app(AppId(caller.token.0)).is_some();
            if !acts_for_app
                && *caller != Caller::LOCAL
                && state.facts().valid_token(caller.token, clock::unix_ms()).is_none()
            {
                sleep(REVOCATION_GRACE).await;
                return ApiError::unauthenticated();
            }
            if let Some(stale_reason) =
                StaleReason::of(state).filter(|stale_reason| !call.is_admitted_despite(stale_reason, caller))
            {
                if state.facts().node(state.node().number).is_none() {
                    sleep(REMOVAL_GRACE).await;
                }
                return stale_reason.refusal(state);
            }
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Grant {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let granted = parts.extensions.get::<Self>().cloned();
        granted.ok_or_else(|| ApiError::internal("the route has not checked its caller"))
    }
}

impl Rule {
    fn check(self, caller: &Caller, method: &Method) -> Result<(), ApiError> {
        if caller.machine_app.is_some() && self.access != Access::Machine {
            return Err(ApiError::forbidden(
                "without a token, a program in a Machine may look at its own app and start, stop or suspend its \
                 Machines; changes, other apps and another organization need a token: make one with `skein tokens \
                 create -o ORGANIZATION`, and send it to http://_api.internal:4280",
            ));
        }
        if caller.only_app.is_some() && !self.serves_one_app {
            return Err(ApiError::forbidden("this token is limited to one app; use one made without --app"));
        }
        if caller.read_only && !self.reads && !method.is_safe() {
            return Err(ApiError::forbidden("this token may only read; use one made without --read-only"));
        }
        match self.access {
            Access::Operator | Access::Loopback => Ok(caller.require_operator()?),
            Access::Everyone | Access::Token | Access::Machine => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_model::facts::Scope;
    use skein_model::{AppId, OrgId, TokenId};
    use ulid::Ulid;

    use super::*;

    /// Returns whether the operator, an organization and a program in a Machine are admitted.
    fn admitted(stale_reason: &StaleReason, call: Call) -> [bool; 3] {
        let org = Scope::Org(OrgId(Ulid(1)));
        [(Scope::Cluster, None), (org, None), (org, Some(AppId(Ulid(2))))].map(|(scope, machine_app)| {
            call.is_admitted_despite(
                stale_reason,
                &Caller {
                    scope,
                    read_only: false,
                    token: TokenId(Ulid(3)),
                    only_app: None,
                    release: None,
                    machine_app,
                },
            )
        })
    }

    #[test]
    fn loopback_is_recognized_on_a_socket_for_both_families() {
        for (client, expected) in
            [("[::ffff:127.0.0.1]:1", true), ("[::1]:1", true), ("[::ffff:192.0.2.1]:1", false)]
        {
            let mut request = Request::default();
            request.extensions_mut().insert(ConnectInfo(client.parse::<SocketAddr>().unwrap()));
            assert_eq!(is_from_loopback(&request), expected, "{client}");
        }
    }

    #[test]
    fn node_in_doubt_admits_no_organization_and_the_operator_only_to_look_and_repair() {
        let rule = Rule {
            serves_one_app: false,
            access: Access::Machine,
            reads: false,
            repairs: false,
            frees_space: false,
        };
        let change = Call { rule, is_safe: false, from_peer: false };
        let read = Call { is_safe: true, ..change };
        let forwarded = Call { from_peer: true, ..change };
        let repair = Call { rule: Rule { repairs: true, ..rule }, ..change };
        let behind = StaleReason::Outdated(Outdated::Behind(Duration::ZERO));
        let full = StaleReason::Disk(ReplicationProblem::DiskFull);
        assert_eq!(admitted(&behind, change), [false, false, true]);
        for call in [read, forwarded, repair] {
            assert_eq!(admitted(&behind, call), [true, false, true], "{call:?}");
        }
        for call in [change, forwarded] {
            assert_eq!(admitted(&full, call), [false; 3], "{call:?}");
        }
        let destroy = Call { rule: Rule { frees_space: true, ..rule }, ..change };
        for call in [read, repair, destroy] {
            assert_eq!(admitted(&full, call), [true, false, false], "{call:?}");
        }
        assert_eq!(admitted(&full, Call { from_peer: true, ..destroy }), [true; 3]);
    }
}
