//! The direct connections of Machines to other hosts go on when their node restarts.

use std::fs;

use serde_json::json;

use crate::as_root_and_as_nobody;
use crate::external_hosts::command_in;
use crate::server_network::{SILENT_SERVER, SUBSCRIBER, Server};
use crate::support::TIMEOUT;
use crate::support::cluster::User;
use crate::support::process::run;

const PROGRAM: &str = include_str!("connections/kept_connections.py");
/// The connections of that program.
const CONNECTIONS: usize = 12;

as_root_and_as_nobody!(connections_in_every_state_keep_each_byte_through_restarts);

fn connections_in_every_state_keep_each_byte_through_restarts(user: User) {
    crate::support::run_with_load();
    require!(root);
    let mut server = Server::start_as(user, 60_000);
    let stop = server.path("stop");
    let program = format!("os.environ['STOP'] = {stop:?}\n{PROGRAM}");
    let _other = server.start_on_other_host(&program);
    server.wait_for("listening", 1);
    server.create_machine(&program, json!({}));
    server.wait_for("connected", CONNECTIONS);

    for _ in 0..5 {
        server.restart_node();
    }
    fs::write(stop, "").unwrap();

    server.wait_for("complete", CONNECTIONS);
    server.wait_for("uploaded 400", 2);
}

#[test]
fn kept_connections_are_reset_if_the_node_stays_away_or_crashes() {
    require!(root);
    let mut server = Server::start(60_000);
    let _other = server.start_on_other_host(SILENT_SERVER);
    server.wait_for("listening", 1);
    server.create_machine(SUBSCRIBER, json!({}));
    server.wait_for("connected", 3);

    server.end_node("TERM");
    server.wait_for("server: reset", 2);
    server.start_node();
    server.wait_for("reset", 3);
    server.wait_for("connected", 6);

    // Only the connection to the API ends in the restart.
    server.restart_node();
    server.wait_for("connected", 7);
    assert_eq!((server.count("reset"), server.count("server: reset")), (4, 2));
    server.end_node("KILL");
    server.wait_for("server: reset", 4);
    server.start_node();
    server.wait_for("reset", 7);
    assert_eq!((server.count("end"), server.count("server: end")), (0, 0));
}

/// Sets the egress addresses that the node offers from its next start.
fn set_pool(server: &Server, addresses: [&str; 2]) {
    server.configure("egress_addresses", addresses.to_vec().into());
}

#[test]
fn connection_is_not_kept_from_an_address_that_its_machine_may_no_longer_use() {
    require!(root);
    let mut server = Server::start(60_000);
    let _other = server.start_on_other_host(SILENT_SERVER);
    server.wait_for("listening", 1);
    server.create_machine(SUBSCRIBER, json!({}));
    server.wait_for("connected", 3);

    set_pool(&server, ["10.77.9.1", "fd77:9::1"]);
    server.restart_node();

    server.wait_for("server: reset", 2);
    server.wait_for("reset", 3);
}

#[test]
fn connection_from_an_egress_address_of_the_node_is_kept_until_a_policy_denies_it() {
    require!(root);
    let mut server = Server::start(60_000);
    let add = "ip addr add 10.77.9.11/24 dev near; ip addr add fd77:9::11/64 dev near nodad";
    run(command_in(&server.host, "sh").args(["-ec", add]), TIMEOUT).expect_success();
    set_pool(&server, ["10.77.9.11", "fd77:9::11"]);
    server.restart_node();
    server.skein(&["ips", "allocate-egress", "-a", "box", "-r", "iad", "-y"]);
    let _other = server.start_on_other_host(TICKER);
    server.wait_for("listening", 1);
    server.create_machine(TICK_READER, json!({}));
    server.wait_for("from 10.77.9.11", 1);

    server.restart_node();
    // These are more than the Machine can have had unread.
    server.wait_for("tick", server.count("tick") + 20);
    assert_eq!(server.count("reset"), 0);

    let rule = json!({"direction": "egress", "ports": [{"protocol": "tcp", "port": 443}]});
    server.call(
        "POST",
        "/v1/apps/box/network_policies",
        &json!({"name": "jail", "selector": {"all": true}, "rules": [rule]}),
    );
    server.wait_for("reset", 1);
    server.wait_for("server: reset", 1);
}

/// Accepts one connection, and sends on it until it fails.
const TICKER: &str = "
listener = socket.create_server(('', 7000)); note('listening')
connection, (source, _) = listener.accept(); note(f'from {source}')
try:
    while True: connection.sendall(b'.'); time.sleep(0.05)
except ConnectionResetError: note('server: reset')";

const TICK_READER: &str = "
connection = socket.create_connection(('10.77.9.2', 7000))
try:
    while connection.recv(1): note('tick')
except ConnectionResetError: note('reset')
time.sleep(1000)";
