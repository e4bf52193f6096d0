//! Black-box tests of the built binary: they start `skein up` and send requests, faults and invalid input.
//! The tests use commands, their output and the API. Some also read, change or remove files of a node.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod actors;
mod address_keys;
mod addresses;
mod app_faults;
mod autostart;
mod backup_stores;
mod backups;
mod bad_input;
mod builds;
mod cdn;
mod claims;
mod clock;
mod connections;
mod containers;
mod damaged_files;
mod deploy_from_directory;
mod descriptors;
mod disk_budget;
mod dns;
mod egress;
mod every_day;
mod explain;
mod explore;
mod external_hosts;
mod fault_places;
mod faults;
mod flycast;
mod full_disk;
mod grants;
mod hello;
mod https_proxy;
mod hubs;
mod image_registry;
mod images;
mod interrupted;
mod isolation;
mod keep_alive;
mod kept_connections;
mod keys;
mod lifecycle;
mod links;
mod lost_nodes;
mod machines;
mod membership;
mod moves;
mod privileges;
mod project_scenarios;
mod public_ports;
mod queue;
mod readiness;
mod released;
mod releases;
mod replaced_servers;
mod restarts;
mod restored_cluster_store;
mod revocation;
mod rollouts;
mod routing;
mod run;
mod scenarios;
mod secrets;
mod server_network;
mod sessions;
mod shares;
mod sixpn;
mod small_mtu;
mod split_brain;
mod store_history;
mod successors;
mod suspend_and_checks;
mod telemetry;
mod tenants;
mod tls;
mod top;
mod udp;
mod unheard_nodes;
mod volumes;
mod waiting_faults;
mod workloads;
