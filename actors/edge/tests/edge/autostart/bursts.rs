//! Many requests at once: autostart starts as many Machines as they need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skein_model::machine::MachineState::{Started, Stopped};
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::AutostartCluster;
use crate::backend::{Server, get, read_head};
use crate::cluster::HTTP;

/// Sends many requests at once through five edges and returns the number of Machines started.
async fn machines_started_by_burst(running: usize, requests: usize) -> usize {
    // The server answers only after all requests have arrived, so that all of them are in flight or
    // queued at the same time.
    let gate = Arc::new(Notify::new());
    let open = Arc::new(AtomicBool::new(false));
    let server_gate = Arc::clone(&gate);
    let server_open = Arc::clone(&open);
    let server = Server::with_connections(move |mut stream, _| {
        let gate = Arc::clone(&server_gate);
        let open = Arc::clone(&server_open);
        Box::pin(async move {
            while read_head(&mut stream).await.is_some() {
                let passed = gate.notified();
                if !open.load(Ordering::SeqCst) {
                    passed.await;
                }
                let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
                stream.write_all(answer).await.unwrap();
            }
        })
    })
    .await;
    let mut autostart = AutostartCluster::new(&["iad"; 5], |_| {});
    autostart.is_overloaded = requests > 100;
    let app = autostart.cluster.app("hello");
    let soft = r#"{"type":"requests","soft_limit":20}"#;
    let services = HTTP.replacen(r#"{"type":"requests"}"#, soft, 1);
    for node in 0..5 {
        let id = autostart.cluster.machine(node, app, server.address, &services);
        if node >= running {
            autostart.set_state(id, Stopped);
        }
    }
    autostart.cluster.publish();
    let mut clients = JoinSet::new();
    for number in 0..requests {
        let edge = autostart.cluster.map_shared(number % 5, 80).await;
        clients.spawn(async move { get(edge, "/").await });
    }
    let needed = requests.div_ceil(20).min(5) - running;
    // No Machine becomes ready before all needed starts were requested. The edges report waiting
    // requests repeatedly.
    let mut to_start = Vec::new();
    while to_start.len() < needed {
        to_start.extend(autostart.machines_to_start().await);
    }
    assert_eq!(to_start.len(), needed);
    for id in to_start {
        *autostart.starts.entry(id).or_default() += 1;
        autostart.set_state(id, Started);
    }
    autostart.cluster.publish();
    open.store(true, Ordering::SeqCst);
    gate.notify_waiters();
    let answers = autostart.start_until_answered(clients).await;
    assert!(answers.iter().all(|response| response.status == 200), "no request fails");
    assert_eq!(answers.len(), requests);
    autostart.started().len()
}

#[tokio::test]
async fn burst_starts_only_the_machines_it_needs_and_no_request_fails() {
    assert_eq!(machines_started_by_burst(0, 60).await, 3, "60 ÷ 20");
    assert_eq!(machines_started_by_burst(0, 20).await, 1);
    // The app has four stopped Machines, which is less than 200 requests need.
    assert_eq!(machines_started_by_burst(1, 200).await, 4);
}
