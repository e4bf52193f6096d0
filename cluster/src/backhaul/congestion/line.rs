//! Two QUIC endpoints on a path in memory. With Tokio's paused clock, results do not depend on the host's speed.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncUdpSocket, ClientConfig, Connection, Endpoint, EndpointConfig, ServerConfig, TokioRuntime,
    TransportConfig, UdpPoller,
};
use rustls_pki_types::PrivatePkcs8KeyDer;
use skein_model::Random as _;
use tokio::time::{Instant, Sleep};

use skein_entropy::Entropy;

/// What the path does in each direction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    pub(super) mbit: f64,
    pub(super) rtt_ms: f64,
    pub(super) queue_ms: f64,
    /// Whether packets pass at once or not at all. `queue_ms` is then the size of the bucket of tokens.
    pub(super) is_policer: bool,
    pub(super) jitter_ms: f64,
    pub(super) loss: f64,
    /// The share of the packets that come 5 ms late.
    pub(super) reorder: f64,
}

#[derive(Debug)]
struct Direction {
    shape: Shape,
    entropy: Entropy,
    free_at: Instant,
    last_due: Instant,
    packets: BTreeMap<Instant, Vec<u8>>,
    timer: Pin<Box<Sleep>>,
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Socket {
    side: usize,
    directions: Arc<[Mutex<Direction>; 2]>,
}

fn address(side: usize) -> SocketAddr {
    ([192, 0, 2, 1 + side as u8], 1).into()
}

impl UdpPoller for Socket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self { side: self.side, directions: Arc::clone(&self.directions) })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let ms = |ms: f64| Duration::from_secs_f64(ms / 1e3);
        let Direction { shape, entropy, free_at, last_due, packets, reader, .. } =
            &mut *self.directions[self.side].lock().unwrap();
        let now = Instant::now();
        if entropy.fraction() < shape.loss || *free_at > now + ms(shape.queue_ms) {
            return Ok(());
        }
        *free_at = now.max(*free_at) + ms(transmit.contents.len() as f64 * 8e-3 / shape.mbit);
        let passed_at = if shape.is_policer { now } else { *free_at };
        let due = passed_at + ms(shape.rtt_ms / 2.0 + entropy.fraction() * shape.jitter_ms);
        *last_due = due.max(*last_due + Duration::from_nanos(1));
        let late = if entropy.fraction() < shape.reorder { ms(5.0) } else { Duration::ZERO };
        let mut due = *last_due + late;
        while packets.contains_key(&due) {
            due += Duration::from_nanos(1);
        }
        packets.insert(due, transmit.contents.to_vec());
        reader.take().into_iter().for_each(Waker::wake);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Direction { packets, timer, reader, .. } = &mut *self.directions[1 - self.side].lock().unwrap();
        *reader = Some(cx.waker().clone());
        let Some(first) = packets.first_entry() else { return Poll::Pending };
        timer.as_mut().reset(*first.key());
        ready!(timer.as_mut().poll(cx));
        let packet = first.remove();
        buffers[0][..packet.len()].copy_from_slice(&packet);
        meta[0] = RecvMeta {
            addr: address(1 - self.side),
            len: packet.len(),
            stride: packet.len(),
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address(self.side))
    }
}

pub(super) struct Line {
    directions: Arc<[Mutex<Direction>; 2]>,
    endpoints: [Endpoint; 2],
    client: ClientConfig,
}

impl Line {
    pub(super) fn new(shape: Shape) -> Self {
        let now = Instant::now();
        let directions = Arc::new([1, 2].map(|seed| {
            Mutex::new(Direction {
                shape,
                entropy: Entropy::seeded(seed),
                free_at: now,
                last_due: now,
                packets: BTreeMap::new(),
                timer: Box::pin(tokio::time::sleep_until(now)),
                reader: None,
            })
        }));
        // Signatures of ECDSA differ in length, and a byte more changes which packets a policer drops.
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = rcgen::CertificateParams::new(["line".to_owned()]).unwrap();
        params.serial_number = Some(1.into());
        let certificate = params.self_signed(&pair).unwrap();
        let key = PrivatePkcs8KeyDer::from(pair.serialize_der());
        let mut server = ServerConfig::with_single_cert(vec![certificate.der().clone()], key.into()).unwrap();
        Arc::get_mut(&mut server.transport).unwrap().stream_receive_window((8u32 << 20).into());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        let endpoints = [0, 1].map(|side| {
            let socket = Arc::new(Socket { side, directions: Arc::clone(&directions) });
            let mut config = EndpointConfig::default();
            config.rng_seed(Some([side as u8; 32]));
            Endpoint::new_with_abstract_socket(config, Some(server.clone()), socket, Arc::new(TokioRuntime))
                .unwrap()
        });
        Self { directions, endpoints, client: ClientConfig::with_root_certificates(Arc::new(roots)).unwrap() }
    }

    pub(super) fn set(&self, shape: Shape) {
        self.directions.iter().for_each(|direction| direction.lock().unwrap().shape = shape);
    }

    /// Opens a connection whose sender has these settings.
    pub(super) async fn connect(&self, transport: TransportConfig) -> Flow {
        let mut client = self.client.clone();
        client.transport_config(Arc::new(transport));
        let sender = self.endpoints[0].connect_with(client, address(1), "line").unwrap();
        let receiver = self.endpoints[1].accept().await.unwrap().await.unwrap();
        Flow { sender: sender.await.unwrap(), receiver }
    }
}

#[derive(Clone)]
pub(super) struct Flow {
    pub(super) sender: Connection,
    pub(super) receiver: Connection,
}

impl Flow {
    /// Sends as much as it can for this time, and returns the Mbit/s that arrive.
    pub(super) async fn download(&self, seconds: u64) -> f64 {
        let mut stream = self.sender.open_uni().await.unwrap();
        let mut received = 0;
        let send = async { while stream.write_chunk(Bytes::from_static(&[0; 16_000])).await.is_ok() {} };
        let receive = async {
            let mut stream = self.receiver.accept_uni().await.unwrap();
            while let Some(chunk) = stream.read_chunk(usize::MAX, true).await.unwrap() {
                received += chunk.bytes.len();
            }
        };
        tokio::time::timeout(Duration::from_secs(seconds), async { tokio::join!(send, receive) })
            .await
            .unwrap_err();
        stream.reset(0u8.into()).unwrap();
        received as f64 * 8e-6 / seconds as f64
    }

    /// Sends 30 pages of 30 kB a second for this time, and returns how long the slowest has taken.
    pub(super) async fn slowest_page(&self, seconds: u32) -> Duration {
        let page = |number| {
            let Self { sender, receiver } = self.clone();
            async move {
                tokio::time::sleep(Duration::from_secs(1) * number / 30).await;
                let began = Instant::now();
                let mut stream = sender.open_uni().await.unwrap();
                stream.write_all(&[0; 30_000]).await.unwrap();
                stream.finish().unwrap();
                receiver.accept_uni().await.unwrap().read_to_end(usize::MAX).await.unwrap();
                began.elapsed()
            }
        };
        let pages: tokio::task::JoinSet<_> = (0..seconds * 30).map(page).collect();
        pages.join_all().await.into_iter().max().unwrap()
    }

    pub(super) fn loss(&self) -> f64 {
        let path = self.sender.stats().path;
        path.lost_packets as f64 / path.sent_packets as f64
    }
}
