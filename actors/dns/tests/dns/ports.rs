//! Tests of a port over UDP and TCP.

use std::net::Ipv4Addr;
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use skein_dns::Sockets;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::setup::{PRIVATE_CLIENT, query, server, start_actor};

#[tokio::test]
async fn port_answers_udp_and_tcp_after_invalid_queries() {
    let sockets = Sockets::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = sockets.local_addr().unwrap();
    let (actor, supervisor) = start_actor(&server(100, None, 1)).await;
    actor.serve(sockets, PRIVATE_CLIENT);
    let query = query("hello.internal.", RecordType::AAAA, None);

    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.connect(address).await.unwrap();
    client.send(b"nonsense").await.unwrap();
    client.send(&query).await.unwrap();
    let mut buffer = [0; 2_000];
    let length = client.recv(&mut buffer).await.unwrap();
    assert!(Message::from_vec(&buffer[..length]).unwrap().metadata.truncation);

    let mut stream = TcpStream::connect(address).await.unwrap();
    for _ in 0..2 {
        let length = (query.len() as u16).to_be_bytes();
        stream.write_all(&[&length[..], &query].concat()).await.unwrap();
        let mut answer = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(Message::from_vec(&answer).unwrap().answers.len(), 100);
    }
    // An invalid query closes the connection, but not the server.
    stream.write_all(&[0, 3, 1, 2, 3]).await.unwrap();
    assert_eq!(stream.read(&mut buffer).await.unwrap(), 0);
    assert!(TcpStream::connect(address).await.is_ok());
    assert_eq!(skein_supervise::count_restarts(&supervisor).await["dns"], 0);
    skein_supervise::shutdown(&supervisor, Duration::from_secs(60)).await;
}

#[tokio::test]
async fn burst_of_queries_is_answered_from_the_addresses_that_were_asked() {
    for all in ["0.0.0.0:0", "[::]:0"] {
        let sockets = Sockets::bind(all.parse().unwrap()).unwrap();
        let port = sockets.local_addr().unwrap().port();
        let mut clients = Vec::new();
        // These wait in the socket, so the server gets several at once.
        for number in 0..50 {
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let query = query("hello.internal.", RecordType::AAAA, None);
            client.connect((Ipv4Addr::new(127, 0, 0, 1 + number / 3), port)).await.unwrap();
            client.send(&query).await.unwrap();
            clients.push((client, query));
        }
        let (actor, _supervisor) = start_actor(&server(1, None, 1)).await;
        actor.serve(sockets, PRIVATE_CLIENT);
        for (client, query) in clients {
            let mut buffer = [0; 512];
            let length = tokio::time::timeout(Duration::from_secs(30), client.recv(&mut buffer))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                (&buffer[..2], Message::from_vec(&buffer[..length]).unwrap().answers.len()),
                (&query[..2], 1)
            );
        }
    }
}
