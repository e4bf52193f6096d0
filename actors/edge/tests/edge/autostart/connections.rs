//! Raw TCP and TLS connections that start a Machine.

use skein_model::MachineId;
use skein_model::machine::MachineState::{Started, Stopped};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::AutostartCluster;
use crate::backend::Server;
use crate::tls::{TLS_1_2_AND_1_3, TestAuthority, connect_tls};

/// In the first case, the edge knows that the Machine is stopped. In the others, only the Machine's worker knows
/// that it is stopped or unhealthy.
#[tokio::test]
async fn raw_tcp_connection_starts_a_machine_and_is_served() {
    raw_connection_starts_a_machine(|autostart, id| {
        autostart.set_state(id, Stopped);
        autostart.cluster.publish();
    })
    .await;
    raw_connection_starts_a_machine(|autostart, id| {
        autostart.set_state(id, Stopped);
        autostart.cluster.publish_local();
    })
    .await;
    raw_connection_starts_a_machine(|autostart, id| {
        autostart.cluster.change(id, |machine| machine.healthy = false);
        autostart.cluster.publish_local();
    })
    .await;
}

async fn raw_connection_starts_a_machine(make_unavailable: impl Fn(&mut AutostartCluster, MachineId)) {
    const RAW_TCP_SERVICE: &str = r#"{"internal_port":7,"ports":[{"port":7}]}"#;
    let server = Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            let mut byte = [0];
            stream.read_exact(&mut byte).await.unwrap();
            stream.write_all(&byte).await.unwrap();
        })
    })
    .await;
    let mut autostart = AutostartCluster::new(&["iad"], |_| {});
    let app = autostart.cluster.app("hello");
    let id = autostart.cluster.machine(0, app, server.address, RAW_TCP_SERVICE);
    let public_address = autostart.cluster.dedicated(app);
    autostart.cluster.publish();
    make_unavailable(&mut autostart, id);
    let mut client = TcpStream::connect(autostart.cluster.map(0, public_address, 7).await).await.unwrap();
    client.write_all(b"x").await.unwrap();
    autostart.machines_to_start().await;
    autostart.cluster.change(id, |machine| (machine.state, machine.healthy) = (Started, true));
    autostart.cluster.publish();
    let mut answer = [0];
    client.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"x");
}

/// The edge terminates TLS, so the handshake completes before the Machine runs.
#[tokio::test]
async fn tls_connection_starts_a_machine_and_is_served() {
    const TLS_SERVICE: &str = r#"{"internal_port":7,"ports":[{"port":7,"handlers":["tls"]}]}"#;
    let server = Server::echoing().await;
    let authority = TestAuthority::new();
    let mut autostart =
        AutostartCluster::new(&["iad"], |config| config.certificates = Some(authority.clone()));
    let app = autostart.cluster.app("hello");
    let id = autostart.cluster.machine(0, app, server.address, TLS_SERVICE);
    autostart.set_state(id, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 7).await;
    let mut client =
        connect_tls(edge, "hello.localhost", authority.client(&[], TLS_1_2_AND_1_3)).await.unwrap();
    client.write_u8(1).await.unwrap();
    assert_eq!(autostart.machines_to_start().await, [id]);
    autostart.set_state(id, Started);
    autostart.cluster.publish();
    assert_eq!(client.read_u8().await.unwrap(), 1);
}
