//! Table `edge` of `node.toml`: limits of the proxy. `docs/reference/http.md` lists the keys.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_edge::EdgeConfig;

/// Table `edge`: limits that override the proxy's defaults, which `docs/reference/http.md` lists. None may be 0.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EdgeLimits {
    /// [`EdgeConfig::max_head`], at least 8,192.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_head_bytes: Option<NonZeroU32>,
    /// [`EdgeConfig::max_fields`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_fields: Option<NonZeroU32>,
    /// [`EdgeConfig::max_target`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_target_bytes: Option<NonZeroU32>,
    /// [`EdgeConfig::keep_alive`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_alive_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::head_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::tls_handshake_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_handshake_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::tls_handshakes_per_client`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_handshakes_per_client: Option<NonZeroU32>,
    /// [`EdgeConfig::tls_handshakes_per_name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_handshakes_per_name: Option<NonZeroU32>,
    /// [`EdgeConfig::body_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::write_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::route_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_timeout_ms: Option<NonZeroU32>,
    /// The maximum number of requests that are queued for one service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_max: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_max_all: Option<NonZeroU32>,
    /// [`EdgeConfig::queue_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::connect_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connect_timeout_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::upstream_idle`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_idle_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::udp_idle`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udp_idle_ms: Option<NonZeroU32>,
    /// [`EdgeConfig::max_connections`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<NonZeroU32>,
    /// [`EdgeConfig::max_compressions`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_compressions: Option<NonZeroU32>,
    /// [`EdgeConfig::explained`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explained: Option<NonZeroU32>,
    /// [`EdgeConfig::replay_buffer`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_buffer_bytes: Option<NonZeroU32>,
    /// [`EdgeConfig::replay_budget`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_budget_bytes: Option<NonZeroU32>,
    /// [`EdgeConfig::replay_spool`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_spool_bytes: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_cache_max: Option<NonZeroU32>,
    /// The maximum memory of the replay cache, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_cache_bytes: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::streams`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_streams: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::stream_window`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_stream_window_bytes: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::connection_window`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_connection_window_bytes: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::send_buffer`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_send_buffer_bytes: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::ping_after`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_ping_after_ms: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::ping_timeout`], in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_ping_timeout_ms: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::unseen_resets`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_unseen_resets: Option<NonZeroU32>,
    /// [`skein_edge::Http2Limits::faulty_resets`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub h2_faulty_resets: Option<NonZeroU32>,
}

impl EdgeLimits {
    /// The proxy's configuration with these limits.
    pub fn apply(&self, mut config: EdgeConfig) -> EdgeConfig {
        self.clone().sync_with(&mut config);
        config
    }

    /// The limits of `config`, with every key set that has a value.
    pub fn of(config: &EdgeConfig) -> Self {
        let mut limits = Self::default();
        limits.sync_with(&mut config.clone());
        limits
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Writes the limits that are set into the configuration, and reads the others from it.
    fn sync_with(&mut self, config: &mut EdgeConfig) {
        let sizes = [
            (&mut self.max_head_bytes, &mut config.max_head),
            (&mut self.max_fields, &mut config.max_fields),
            (&mut self.max_target_bytes, &mut config.max_target),
            (&mut self.max_connections, &mut config.max_connections),
            (&mut self.max_compressions, &mut config.max_compressions),
            (&mut self.queue_max, &mut config.queue.service),
            (&mut self.queue_max_all, &mut config.queue.all),
            (&mut self.explained, &mut config.explained),
            (&mut self.replay_buffer_bytes, &mut config.replay_buffer),
            (&mut self.replay_budget_bytes, &mut config.replay_budget),
            (&mut self.replay_cache_max, &mut config.replay_cache.entries),
            (&mut self.replay_cache_bytes, &mut config.replay_cache.bytes),
            (&mut self.h2_send_buffer_bytes, &mut config.http2.send_buffer),
            (&mut self.h2_unseen_resets, &mut config.http2.unseen_resets),
            (&mut self.h2_faulty_resets, &mut config.http2.faulty_resets),
        ];
        for (limit, field) in sizes {
            sync_limit(limit, field, |limit| limit.get() as usize, |field| u32::try_from(field).ok());
        }
        config.replay_spool = self.replay_spool_bytes.map_or(config.replay_spool, NonZeroU64::get);
        self.replay_spool_bytes = NonZeroU64::new(config.replay_spool);
        let times = [
            (&mut self.keep_alive_ms, &mut config.keep_alive),
            (&mut self.head_timeout_ms, &mut config.head_timeout),
            (&mut self.tls_handshake_timeout_ms, &mut config.tls_handshake_timeout),
            (&mut self.body_timeout_ms, &mut config.body_timeout),
            (&mut self.write_timeout_ms, &mut config.write_timeout),
            (&mut self.route_timeout_ms, &mut config.route_timeout),
            (&mut self.queue_timeout_ms, &mut config.queue_timeout),
            (&mut self.connect_timeout_ms, &mut config.connect_timeout),
            (&mut self.upstream_idle_ms, &mut config.upstream_idle),
            (&mut self.udp_idle_ms, &mut config.udp_idle),
            (&mut self.h2_ping_after_ms, &mut config.http2.ping_after),
            (&mut self.h2_ping_timeout_ms, &mut config.http2.ping_timeout),
        ];
        for (limit, field) in times {
            let millis = |field: Duration| u32::try_from(field.as_millis()).ok();
            sync_limit(limit, field, |limit| Duration::from_millis(limit.get().into()), millis);
        }
        let rates = [
            (&mut self.tls_handshakes_per_client, &mut config.tls_handshakes_per_client),
            (&mut self.tls_handshakes_per_name, &mut config.tls_handshakes_per_name),
        ];
        for (limit, field) in rates {
            sync_limit(limit, field, |limit| limit, |field| Some(field.get()));
        }
        let windows = [
            (&mut self.h2_streams, &mut config.http2.streams),
            (&mut self.h2_stream_window_bytes, &mut config.http2.stream_window),
            (&mut self.h2_connection_window_bytes, &mut config.http2.connection_window),
        ];
        for (limit, field) in windows {
            sync_limit(limit, field, NonZeroU32::get, Some);
        }
    }
}

/// Copies the limit to the field if it is set, and else the field to the limit.
fn sync_limit<T: Copy>(
    limit: &mut Option<NonZeroU32>,
    field: &mut T,
    to: impl Fn(NonZeroU32) -> T,
    from: impl Fn(T) -> Option<u32>,
) {
    match *limit {
        Some(limit_value) => *field = to(limit_value),
        None => *limit = from(*field).and_then(NonZeroU32::new),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;
    use super::*;

    /// Each key of the table in `docs/reference/http.md` reaches the proxy.
    #[test]
    fn every_key_of_the_edge_table_reaches_the_proxy() {
        let keys = [
            ("max_head_bytes", 10_001),
            ("max_fields", 2),
            ("max_target_bytes", 3),
            ("keep_alive_ms", 4),
            ("head_timeout_ms", 5),
            ("body_timeout_ms", 6),
            ("write_timeout_ms", 7),
            ("route_timeout_ms", 8),
            ("connect_timeout_ms", 9),
            ("upstream_idle_ms", 10),
            ("max_connections", 11),
            ("max_compressions", 12),
            ("replay_buffer_bytes", 13),
            ("replay_budget_bytes", 14),
            ("h2_streams", 15),
            ("h2_stream_window_bytes", 16),
            ("h2_connection_window_bytes", 17),
            ("h2_send_buffer_bytes", 18),
            ("h2_ping_after_ms", 19),
            ("h2_ping_timeout_ms", 20),
            ("h2_unseen_resets", 21),
            ("h2_faulty_resets", 22),
            ("queue_max", 23),
            ("queue_max_all", 24),
            ("queue_timeout_ms", 25),
            ("explained", 26),
            ("replay_cache_max", 27),
            ("replay_cache_bytes", 28),
            ("tls_handshake_timeout_ms", 29),
            ("tls_handshakes_per_client", 30),
            ("tls_handshakes_per_name", 31),
            ("udp_idle_ms", 32),
        ];
        let table = keys.map(|(key, value)| format!("{key} = {value}\n")).concat();
        let config = load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n[edge]\n{table}")).unwrap();
        let new =
            || EdgeConfig::new(skein_model::NodeNumber(1), "iad-1".parse().unwrap(), "iad".parse().unwrap());
        let edge = config.edge.apply(new());
        let sizes = [edge.max_head, edge.max_fields, edge.max_target, edge.max_connections];
        assert_eq!(sizes, [10_001, 2, 3, 11]);
        assert_eq!([edge.max_compressions, edge.replay_buffer, edge.replay_budget], [12, 13, 14]);
        let times = [edge.keep_alive, edge.head_timeout, edge.body_timeout, edge.write_timeout];
        assert_eq!(times.map(|time| time.as_millis()), [4, 5, 6, 7]);
        let times = [edge.route_timeout, edge.connect_timeout, edge.upstream_idle, edge.udp_idle];
        assert_eq!(times.map(|time| time.as_millis()), [8, 9, 10, 32]);
        let queue = (edge.queue.service, edge.queue.all, edge.queue_timeout.as_millis());
        assert_eq!(queue, (23, 24, 25));
        let http2 = &edge.http2;
        assert_eq!([http2.streams, http2.stream_window, http2.connection_window], [15, 16, 17]);
        assert_eq!((edge.explained, edge.tls_handshake_timeout.as_millis()), (26, 29));
        assert_eq!(
            [edge.tls_handshakes_per_client, edge.tls_handshakes_per_name].map(|rate| rate.get()),
            [30, 31]
        );
        assert_eq!((edge.replay_cache.entries, edge.replay_cache.bytes), (27, 28));
        assert_eq!([http2.send_buffer, http2.unseen_resets, http2.faulty_resets], [18, 21, 22]);
        assert_eq!([http2.ping_after, http2.ping_timeout].map(|time| time.as_millis()), [19, 20]);
        let EdgeConfig { http2, .. } = new();
        let defaults = [
            new().max_head as u64,
            new().max_fields as u64,
            new().max_target as u64,
            new().keep_alive.as_millis() as u64,
            new().head_timeout.as_millis() as u64,
            new().body_timeout.as_millis() as u64,
            new().write_timeout.as_millis() as u64,
            new().route_timeout.as_millis() as u64,
            new().connect_timeout.as_millis() as u64,
            new().upstream_idle.as_millis() as u64,
            new().max_connections as u64,
            new().max_compressions as u64,
            new().replay_buffer as u64,
            new().replay_budget as u64,
            http2.streams.into(),
            http2.stream_window.into(),
            http2.connection_window.into(),
            http2.send_buffer as u64,
            http2.ping_after.as_millis() as u64,
            http2.ping_timeout.as_millis() as u64,
            http2.unseen_resets as u64,
            http2.faulty_resets as u64,
            new().queue.service as u64,
            new().queue.all as u64,
            new().queue_timeout.as_millis() as u64,
            new().explained as u64,
            new().replay_cache.entries as u64,
            new().replay_cache.bytes as u64,
            new().tls_handshake_timeout.as_millis() as u64,
            new().tls_handshakes_per_client.get().into(),
            new().tls_handshakes_per_name.get().into(),
            new().udp_idle.as_millis() as u64,
        ];
        for ((key, _), default) in keys.iter().zip(defaults) {
            let row =
                include_str!("../../../../docs/reference/http.md").split(&format!("| `{key}` | ")).nth(1);
            let number =
                row.unwrap_or_else(|| panic!("{key} is not in the table")).split(' ').next().unwrap();
            assert_eq!(number.replace(',', "").parse(), Ok(default), "{key}");
        }
        let spooling =
            load("region = \"iad\"\ndata_dir = \"/x\"\n[edge]\nreplay_spool_bytes = 5_000_000_000");
        assert_eq!(
            (spooling.unwrap().edge.apply(new()).replay_spool, new().replay_spool),
            (5_000_000_000, 0)
        );
        let unchanged = EdgeLimits::default().apply(new());
        assert_eq!(format!("{unchanged:?}"), format!("{:?}", new()));
        let wrong = |table: &str| {
            let text = format!("region = \"iad\"\ndata_dir = \"/x\"\n[edge]\n{table}");
            format!("{:#}", load(&text).unwrap_err())
        };
        assert!(wrong("max_fields = 0").contains("nonzero"), "{}", wrong("max_fields = 0"));
        assert!(wrong("max_feilds = 1").contains("max_feilds"));
        assert!(wrong("max_head_bytes = 100").contains("at least 8192"));
    }
}
