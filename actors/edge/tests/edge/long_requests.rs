//! Long polls and slow uploads do not send a region's requests elsewhere.

use std::net::SocketAddr;

use skein_model::MachineId;
use skein_routing::outlier::{MIN_RESPONSES, STALL};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::backend::{Server, get, text};
use crate::cluster::{HTTP, TestCluster, eventually};

const LONG_POLL: &str = "GET /long HTTP/1.1\r\nhost: hello.localhost\r\n\r\n";
const SLOW_UPLOAD: &str = "POST /long HTTP/1.1\r\nhost: hello.localhost\r\ncontent-length: 99\r\n\r\nfirst";

/// An app in two regions. The near Machine answers `/` at once, and other paths never.
struct App {
    cluster: TestCluster,
    edge: SocketAddr,
    near: MachineId,
    clients: Vec<TcpStream>,
    _servers: [Server; 2],
}

impl App {
    /// Starts the app, and leaves two such requests at the near Machine for longer than a stall takes.
    async fn with_two(request: &str) -> Self {
        let near_server = Server::with_service(|request| {
            Box::pin(async move {
                if request.uri().path() != "/" {
                    std::future::pending::<()>().await;
                }
                text(200, "near")
            })
        })
        .await;
        let far_server = Server::with_handler(|_| text(200, "far")).await;
        let mut cluster = TestCluster::new(&["iad", "nrt"]);
        let app = cluster.app("hello");
        let near = cluster.machine(0, app, near_server.address, HTTP);
        cluster.machine(1, app, far_server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        for _ in 0..MIN_RESPONSES {
            assert_eq!(get(edge, "/").await.text(), "near");
        }
        let mut app = Self { cluster, edge, near, clients: Vec::new(), _servers: [near_server, far_server] };
        app.begin(request).await;
        app.begin(request).await;
        tokio::time::sleep(STALL * 2).await;
        app
    }

    async fn begin(&mut self, request: &str) {
        let mut client = TcpStream::connect(self.edge).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        self.clients.push(client);
        let has_all = || self.cluster.in_flight(self.near) as usize == self.clients.len();
        eventually("the near Machine has the request", has_all).await;
    }
}

#[tokio::test]
async fn machine_with_long_polls_keeps_its_requests() {
    let app = App::with_two(LONG_POLL).await;
    for _ in 0..5 {
        assert_eq!(get(app.edge, "/").await.text(), "near");
    }
}

#[tokio::test]
async fn slow_uploads_raise_no_suspicion() {
    let mut app = App::with_two(SLOW_UPLOAD).await;
    // A suspected Machine would fail this test.
    app.begin(LONG_POLL).await;
    assert_eq!(get(app.edge, "/").await.text(), "near");
}
