//! An HTTP/1 connection goes on as before, wherever its client pauses.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::backend::{Server, text};
use crate::cluster::{HTTP, TestCluster};

#[tokio::test]
async fn pause_within_or_between_requests_loses_no_byte() {
    let server = Server::with_handler(|received| text(200, format!("<{}>", received.body.len()))).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let head = "POST / HTTP/1.1\r\nhost: hello.localhost\r\n";
    let requests = format!(
        "{head}\r\n{head}content-length: 3\r\n\r\nabc\r\n{head}transfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n\
         {head}connection: close\r\n\r\n"
    );
    let mut clients = tokio::task::JoinSet::new();
    // After the longer pause, even the connection of a busy client is idle.
    for (at, pause) in (1..requests.len()).flat_map(|at| [(at, 20), (at, 300)]) {
        let requests = requests.clone();
        clients.spawn(async move {
            let mut client = TcpStream::connect(edge).await.unwrap();
            let mut answer = String::new();
            let (first, rest) = requests.as_bytes().split_at(at);
            for part in [first].into_iter().chain(rest.chunks(rest.len().div_ceil(2))) {
                client.write_all(part).await.unwrap();
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
            client.read_to_string(&mut answer).await.unwrap();
            let lengths: Vec<_> = answer.split('<').skip(1).map(|body| &body[..1]).collect();
            assert_eq!(lengths, ["0", "3", "2", "0"], "pause at byte {at}: {answer}");
        });
        if clients.len() == 100 {
            clients.join_next().await.unwrap().unwrap();
        }
    }
    clients.join_all().await;
}
