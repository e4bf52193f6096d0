//! The names of span attributes. Names that OpenTelemetry does not define have the prefix `skein.`.
//!
//! These attributes are set on spans only, never on metrics, so ids are allowed as values.

/// The target of spans that are exported. Only sampled requests create such spans.
pub const SPAN_TARGET: &str = "skein::trace";

macro_rules! keys {
    ($($(#[$doc:meta])* $name:ident = $key:literal;)*) => { $($(#[$doc])* pub const $name: &str = $key;)* };
}

keys! {
    APP = "skein.app.name";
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
    /// The version of the snapshot that the decision was based on.
    SNAPSHOT_VERSION = "skein.snapshot.version";
    /// The code of the proxy's error response, or of the reason why a Machine's node refused the request.
    ERROR_CODE = "skein.error.code";
    /// OpenTelemetry: request method.
    METHOD = "http.request.method";
    /// OpenTelemetry: response status.
    STATUS = "http.response.status_code";
    /// OpenTelemetry: path.
    PATH = "url.path";
    /// OpenTelemetry: scheme.
    SCHEME = "url.scheme";
    /// OpenTelemetry: the client's address.
    CLIENT = "client.address";
    /// OpenTelemetry: the address to which the client, or the proxy, connected.
    SERVER_ADDRESS = "server.address";
    /// OpenTelemetry: the port to which the client, or the proxy, connected.
    SERVER_PORT = "server.port";
    /// OpenTelemetry: HTTP version.
    PROTOCOL_VERSION = "network.protocol.version";
    /// OpenTelemetry: transport.
    TRANSPORT = "network.transport";
    /// OpenTelemetry: the ordinal number of this resend, from 1.
    RESEND = "http.request.resend_count";
    /// OpenTelemetry: class of error.
    ERROR_TYPE = "error.type";
}

/// Which requests are traced: all up to a rate, and a share of the rest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sampling {
    /// The number of requests per second that are all traced.
    pub per_second: u32,
    /// The share of the remaining requests that is traced, from 0.0 to 1.0.
    pub ratio: f64,
    /// Whether the trace context of a client, if it is valid, decides for its request instead.
    pub follows_client: bool,
}

impl Default for Sampling {
    fn default() -> Self {
        Self { per_second: 50, ratio: 0.01, follows_client: true }
    }
}
