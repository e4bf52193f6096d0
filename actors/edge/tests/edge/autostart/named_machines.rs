//! Stopped Machines that a request header or a replay names.

use std::time::Duration;

use skein_model::OrgId;
use skein_model::facts::Command;
use skein_model::machine::MachineState::{Started, Stopped};
use tokio::task::JoinSet;
use ulid::Ulid;

use super::{AutostartCluster, spawn_request};
use crate::backend::{Server, replay, request, send, text};
use crate::cluster::{HTTP, eventually};
use crate::queue::waiting;

/// A stopped Machine counts as unavailable only when it does not start in time.
#[tokio::test]
async fn preferred_machine_is_started_or_replaced_when_it_does_not_start() {
    let first = Server::with_handler(|_| text(200, "first")).await;
    let second = Server::with_handler(|_| text(200, "second")).await;
    for starts_in_time in [true, false] {
        let mut autostart = AutostartCluster::new(&["iad", "lhr"], |config| {
            if !starts_in_time {
                config.queue_timeout = Duration::from_millis(150);
            }
        });
        let app = autostart.cluster.app("hello");
        autostart.cluster.machine(0, app, first.address, HTTP);
        let stopped = autostart.cluster.machine(1, app, second.address, HTTP);
        autostart.set_state(stopped, Stopped);
        autostart.cluster.publish();
        let edge = autostart.cluster.map_shared(0, 80).await;
        let mut client_request = request("GET", "/", "");
        client_request.headers_mut().insert("fly-prefer-instance-id", stopped.to_string().parse().unwrap());
        let mut requests = JoinSet::new();
        requests.spawn(send(edge, client_request));
        if starts_in_time {
            assert_eq!(autostart.start_until_answered(requests).await[0].text(), "second");
            assert_eq!(autostart.started(), [stopped]);
            assert_eq!(second.requests()[0].header("fly-preferred-instance-unavailable"), None);
        } else {
            assert_eq!(requests.join_next().await.unwrap().unwrap().text(), "first");
            let unavailable =
                first.requests()[0].header("fly-preferred-instance-unavailable").map(str::to_owned);
            assert_eq!(unavailable, Some(stopped.to_string()));
        }
    }
}

/// The first request only prefers the stopped Machine, and is sent to another one after the queue
/// timeout. The second request requires the stopped Machine, and is served as soon as that Machine
/// runs.
#[tokio::test]
async fn request_that_falls_back_to_another_machine_does_not_block_the_queue() {
    let other = Server::with_service(|_| Box::pin(std::future::pending())).await;
    let required = Server::with_handler(|_| text(200, "wanted")).await;
    let mut autostart =
        AutostartCluster::new(&["iad", "lhr"], |config| config.queue_timeout = Duration::from_secs(2));
    let app = autostart.cluster.app("hello");
    let other_machine = autostart.cluster.machine(0, app, other.address, HTTP);
    let stopped = autostart.cluster.machine(1, app, required.address, HTTP);
    autostart.set_state(stopped, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    let send_naming_stopped = |header: &'static str| {
        let mut client_request = request("GET", "/", "");
        client_request.headers_mut().insert(header, stopped.to_string().parse().unwrap());
        send(edge, client_request)
    };
    let mut preferring = JoinSet::new();
    let mut requiring = JoinSet::new();
    preferring.spawn(send_naming_stopped("fly-prefer-instance-id"));
    assert_eq!(autostart.machines_to_start().await, [stopped]);
    requiring.spawn(send_naming_stopped("fly-force-instance-id"));
    let cluster = &autostart.cluster;
    let is_queued_or_served = || waiting(cluster, 0) == 2 || cluster.in_flight(other_machine) == 1;
    eventually("the second request is queued behind the first", is_queued_or_served).await;
    eventually("the first request is sent to the other Machine", || cluster.in_flight(other_machine) == 1)
        .await;
    autostart.set_state(stopped, Started);
    autostart.cluster.publish();
    let response = requiring.join_next().await.unwrap().unwrap();
    assert_eq!((response.status, response.text()), (200, "wanted"));
    assert!(preferring.try_join_next().is_none(), "the first request is still in flight");
}

#[tokio::test]
async fn stopped_machine_named_by_a_replay_is_started() {
    let target = Server::with_handler(|_| text(200, "named")).await;
    let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
    let app = autostart.cluster.app("hello");
    let named = autostart.cluster.machine(1, app, target.address, HTTP);
    let instruction = format!("instance={named}");
    let source = Server::with_handler(move |_| replay(&instruction)).await;
    autostart.cluster.machine(0, app, source.address, HTTP);
    autostart.cluster.machine(1, app, source.address, HTTP);
    autostart.set_state(named, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    let answers = autostart.start_until_answered(spawn_request(edge)).await;
    assert_eq!((answers[0].status, answers[0].text()), (200, "named"));
    assert_eq!(autostart.started(), [named]);
}

/// The target app belongs to another organization. A replay that this organization does not allow
/// starts no Machine.
#[tokio::test]
async fn replay_starts_machines_of_another_organization_only_if_allowed() {
    let target = Server::with_handler(|_| text(200, "theirs")).await;
    let source = Server::with_handler(move |_| replay("app=theirs")).await;
    let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
    let app = autostart.cluster.app("hello");
    autostart.cluster.machine(0, app, source.address, HTTP);
    let theirs = autostart.cluster.app_of("theirs", 2, "default");
    let stopped = autostart.cluster.machine(1, theirs, target.address, HTTP);
    autostart.set_state(stopped, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    let answers = autostart.start_until_answered(spawn_request(edge)).await;
    assert_eq!((answers[0].status, answers[0].header("skein-error")), (502, Some("PA05")));
    assert_eq!(autostart.started(), []);

    let org = OrgId(Ulid(2));
    let sources = [OrgId(Ulid(1))].into();
    autostart.cluster.apply(Command::AddReplaySources { org, sources });
    autostart.cluster.publish();
    let answers = autostart.start_until_answered(spawn_request(edge)).await;
    assert_eq!((answers[0].status, answers[0].text()), (200, "theirs"));
    assert_eq!(autostart.started(), [stopped]);
}
