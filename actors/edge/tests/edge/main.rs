//! Tests of the edge and the worker over real sockets, with clients, Machines, and backhaul between nodes.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, reason = "tests")]

mod addresses;
mod autostart;
mod backend;
mod balancers;
mod challenges;
mod client_timeouts;
mod cluster;
mod compression;
mod config_wait;
mod drain;
mod errors;
mod explain;
mod failures;
mod faulty_machines;
mod grants;
mod grpc;
mod grpc_errors;
mod half_close;
mod head_scan;
mod headers;
mod http2;
mod http2_frames;
mod idle_timeout;
mod interim;
mod pg_tls;
mod pool;
mod proxy_proto;
mod queue;
mod raw_tcp;
mod relays;
mod replay_cache;
mod replays;
mod retries;
mod server_sent_events;
mod spool;
mod streaming;
mod strict;
mod tls;
mod tls_bytes;
mod tls_imported;
mod tls_sessions;
mod traces;
mod trailers;
mod upgrades;
