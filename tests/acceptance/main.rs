//! Tests with unchanged third-party programs. The tests install packages of npm and PyPI; other programs must
//! be installed already. If one is missing, its test is skipped with a reason; in CI that is a failure.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod browser;
mod chaos_express;
mod crashed_node;
mod curl;
mod dashboard;
mod database_clients;
mod dependencies;
mod every_day;
mod examples;
mod fly_admin;
mod flycast;
mod framework_replays;
mod grpc;
mod h2load;
mod images;
mod install;
mod instrumented_apps;
mod litefs;
mod lost_server;
mod outside_database;
mod pebble;
mod postgres;
mod prometheus;
mod protocols_in_tls;
mod proxy_protocol;
mod readme;
mod slow;
mod slow_link;
mod snapshot;
mod traces;
mod transcript;
mod websockets;
mod wireguard;
