//! The names of span attributes. Names that OpenTelemetry does not define have the prefix `skein.`.
//!
//! These attributes are set on spans only, never on metrics, so ids are allowed as values.

pub use opentelemetry_semantic_conventions::attribute::{
    CLIENT_ADDRESS as CLIENT, CLOUD_REGION, DNS_QUESTION_NAME, ERROR_TYPE, HTTP_REQUEST_METHOD as METHOD,
    HTTP_REQUEST_METHOD_ORIGINAL as METHOD_ORIGINAL, HTTP_REQUEST_RESEND_COUNT as RESEND,
    HTTP_RESPONSE_STATUS_CODE as STATUS, LOG_IOSTREAM, NETWORK_LOCAL_ADDRESS as LOCAL_ADDRESS,
    NETWORK_PEER_ADDRESS as PEER_ADDRESS, NETWORK_PEER_PORT as PEER_PORT,
    NETWORK_PROTOCOL_VERSION as PROTOCOL_VERSION, NETWORK_TRANSPORT as TRANSPORT, SERVER_ADDRESS,
    SERVER_PORT, SERVICE_INSTANCE_ID, SERVICE_NAME, SERVICE_VERSION, URL_FULL, URL_PATH as PATH,
    URL_SCHEME as SCHEME, USER_AGENT_ORIGINAL as USER_AGENT,
};

/// The prefix of the attributes that only Skein sets.
pub const PREFIX: &str = "skein.";

/// The target of spans that are exported. Only sampled requests create such spans.
pub const SPAN_TARGET: &str = "skein::trace";

/// The target of a Machine's line that only collectors get, since the node's log has had enough for this second.
pub const UNLOGGED_LINE_TARGET: &str = "skein::line::unlogged";
/// The target of an event that stands for a line beyond the rate of collectors too.
pub const DROPPED_LINE_TARGET: &str = "skein::line::dropped";

/// The `User-Agent` of health checks.
pub const CHECK_AGENT: &str = "skein-check";

/// The name of the event of a span for each of its causes.
pub const CAUSE_EVENT: &str = "cause";

macro_rules! keys {
    ($($(#[$doc:meta])* $name:ident = $key:literal;)*) => { $($(#[$doc])* pub const $name: &str = $key;)* };
}

keys! {
    APP = "skein.app.name";
    /// The organization of the app.
    ORG = "skein.org";
    /// On the first span of a request or event: its [`TraceKind`](crate::event::TraceKind).
    KIND = "skein.kind";
    /// An event as a sentence.
    EVENT = "skein.event";
    /// The nodes that an event is about.
    EVENT_NODES = "skein.event.nodes";
    /// On a link: what the linked event has to do with the span, as a sentence. Viewers drop the attributes of links, so
    /// the span has the sentence too, and an event with it.
    CAUSE = "skein.cause";
    /// On that event: the trace of the cause.
    CAUSE_TRACE = "skein.cause.trace_id";
    /// Where a client span goes: a node, or an app. The conventions have renamed it, but viewers show this name.
    PEER_SERVICE = "peer.service";
    /// Set on a request that was not sampled, and whose spans were made from its record.
    UNSAMPLED = "skein.request.unsampled";
    /// The type of a DNS query, such as AAAA.
    DNS_TYPE = "skein.dns.type";
    /// The response code of a DNS query.
    DNS_RESULT = "skein.dns.result";
    /// The bytes that the client of a TCP connection has sent.
    RECEIVED_BYTES = "skein.bytes.received";
    /// The bytes that were sent to that client.
    SENT_BYTES = "skein.bytes.sent";
    MACHINE = "skein.machine.id";
    REGION = "skein.region";
    NODE = "skein.node.name";
    /// The request's id (`Fly-Request-Id`).
    REQUEST_ID = "skein.request.id";
    /// The number of replays before this attempt.
    REPLAY_HOP = "skein.replay.hop";
    /// The kind of target that the replay named: region, instance, prefer_instance, app, elsewhere.
    REPLAY_KIND = "skein.replay.kind";
    /// The format of the replay instruction: header, json.
    REPLAY_FORM = "skein.replay.form";
    /// How long the replay target is tried, in milliseconds, if the instruction set a limit.
    REPLAY_TIMEOUT = "skein.replay.timeout_ms";
    /// Where the request goes if the replay target fails: force_self, prefer_self.
    REPLAY_FALLBACK = "skein.replay.fallback";
    /// Why the replay failed, for a request that returns to the Machine that asked for the replay: timeout,
    /// retries_exhausted, no_candidate.
    REPLAY_FAILED = "skein.replay.failed";
    /// The preferred Machine that was not available.
    PREFERRED_MISSED = "skein.route.preferred_unavailable";
    /// Whether the replay came from the replay cache: hit, miss, bypass.
    REPLAY_CACHE = "skein.replay.cache";
    /// The replay cache entry that was used: a path, or a path and the name of a cookie or header.
    REPLAY_CACHE_OF = "skein.replay.cache_of";
    /// Why the Machine was picked.
    ROUTE_REASON = "skein.route.reason";
    /// The age of the data about the picked Machine, in milliseconds: the time since its node last confirmed
    /// the data.
    ROUTE_AGE = "skein.route.facts_age_ms";
    /// The number of the node that relays the request, because the edge cannot reach the Machine's node
    /// directly.
    RELAY = "skein.relay.node";
    /// The number of Machines that could have taken the request.
    ROUTE_CANDIDATES = "skein.route.candidates";
    /// Why the other Machines were not picked, with the number of Machines for each reason.
    ROUTE_PASSED_OVER = "skein.route.passed_over";
    /// The region or Machine that is started for a waiting request.
    AUTOSTART = "skein.autostart";
    /// The version of the cluster view that the decision was based on.
    CLUSTER_VIEW_VERSION = "skein.snapshot.version";
    /// The code of the proxy's error response, or of the reason why a Machine's node refused the request.
    ERROR_CODE = "skein.error.code";
}
