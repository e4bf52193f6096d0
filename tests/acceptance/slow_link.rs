//! A UDP relay on loopback that behaves like a slow link between one client and one server.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use skein_clock as clock;

/// How often the threads of a relay look whether it was dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The properties of each direction.
#[derive(Clone, Copy)]
pub(crate) struct SlowLink {
    pub(crate) bits_per_second: u32,
    pub(crate) delay: Duration,
    /// A datagram that would wait longer for the link is dropped.
    pub(crate) queue: Duration,
}

/// Carries datagrams until it is dropped.
pub(crate) struct Relay {
    /// The client sends to this address.
    pub(crate) address: SocketAddr,
    _is_running: Arc<()>,
}

impl SlowLink {
    pub(crate) fn start(self, server: SocketAddr) -> Relay {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let address = socket.local_addr().unwrap();
        let is_running = Arc::new(());
        let relay = Arc::downgrade(&is_running);
        thread::spawn(move || self.receive(&socket, server, &relay));
        Relay { address, _is_running: is_running }
    }

    fn receive(self, socket: &UdpSocket, server: SocketAddr, relay: &Weak<()>) {
        let mut client = None;
        let mut up = Direction::start(socket);
        let mut down = Direction::start(socket);
        let mut buffer = [0; 2_048];
        while relay.strong_count() > 0 {
            let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
            if from != server {
                client = Some(from);
                up.send(self, &buffer[..length], server);
            } else if let Some(client) = client {
                down.send(self, &buffer[..length], client);
            }
        }
    }
}

struct Direction {
    /// When the link has sent the datagrams of its queue.
    free_at: Instant,
    in_flight: mpsc::Sender<(Instant, Vec<u8>, SocketAddr)>,
}

impl Direction {
    fn start(socket: &UdpSocket) -> Self {
        let socket = socket.try_clone().unwrap();
        let (in_flight, arrivals) = mpsc::channel::<(Instant, Vec<u8>, SocketAddr)>();
        thread::spawn(move || {
            for (due, datagram, to) in arrivals {
                thread::sleep(due.saturating_duration_since(clock::now()));
                socket.send_to(&datagram, to).unwrap();
            }
        });
        Self { free_at: clock::now(), in_flight }
    }

    fn send(&mut self, link: SlowLink, datagram: &[u8], to: SocketAddr) {
        let now = clock::now();
        if self.free_at > now + link.queue {
            return;
        }
        let duration = Duration::from_secs(8 * datagram.len() as u64) / link.bits_per_second;
        self.free_at = self.free_at.max(now) + duration;
        self.in_flight.send((self.free_at + link.delay, datagram.to_vec(), to)).unwrap();
    }
}
