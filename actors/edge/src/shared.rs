//! Modules that all layers of the edge use: configuration, counters, traces, and wrappers around connections.
//! None of them depends on the handling of requests.

pub(crate) mod batched_writer;
pub(crate) mod certificates;
pub(crate) mod client_addresses;
pub(crate) mod client_timeouts;
pub(crate) mod config;
pub(crate) mod connections;
pub(crate) mod drain;
pub(crate) mod estimates;
pub(crate) mod flush_signal;
pub(crate) mod follow_ups;
pub(crate) mod handshake_limits;
pub(crate) mod http2;
pub(crate) mod http_version;
pub(crate) mod idle_timer;
pub(crate) mod interim;
pub(crate) mod machine_network;
pub(crate) mod metrics;
pub(crate) mod proxy_header_error;
pub(crate) mod starts;
pub(crate) mod stream_wrapper;
pub(crate) mod subtask_waker;
pub(crate) mod tickets;
pub(crate) mod trace;
pub(crate) mod upgraded;
