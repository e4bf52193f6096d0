//! Opens connections to Machines.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use skein_clock as clock;
use skein_cluster::metrics::MachineConnection;
use skein_cluster::{Destination, LocalMachine};
use skein_descriptors::DescriptorShortage;
use skein_model::code::ErrorCode;
use skein_model::wire::RefuseReason;
use tokio::net::TcpStream;

use crate::shared::batched_writer::BatchedWriter;
use crate::worker::upstream::early_response::EarlyResponseStream;
use crate::worker::upstream::h1_connection::H1Connection;

/// The stream of an HTTP/1.1 connection to a Machine.
pub(crate) type H1Stream = EarlyResponseStream<BatchedWriter, MachineConnection>;

/// The reason why a connection to a Machine could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectError {
    /// This node has too few file descriptors left. The Machine was not contacted.
    DescriptorShortage,
    /// The connection to the Machine failed, for the reason that the code names.
    Machine(ErrorCode),
}

impl ConnectError {
    /// The error for a failure that has no code of its own (PC06). The client gets only the code, so the
    /// cause is logged, at most once per second.
    pub(crate) fn other(machine: &LocalMachine, address: Destination, error: &(dyn Error + 'static)) -> Self {
        static LAST_MS: AtomicU64 = AtomicU64::new(0);
        let now = clock::monotonic_ms();
        let last = LAST_MS.load(Ordering::Relaxed);
        let is_due = last == 0 || now.saturating_sub(last) >= 1_000;
        if is_due && LAST_MS.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            // The text of a hyper error does not include its cause.
            let mut cause = error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            tracing::warn!(machine = %machine.id, %address, %cause, "no connection to a Machine (PC06)");
        }
        Self::Machine(ErrorCode::PC06)
    }

    /// The reason that is reported to the edge. A node without free file descriptors counts as full: the
    /// request waits or goes to another Machine, and the failure is not evidence against this one.
    pub(crate) fn reason(self) -> RefuseReason {
        match self {
            Self::DescriptorShortage => {
                DescriptorShortage::log("a request waits, or goes elsewhere");
                RefuseReason::Full
            }
            Self::Machine(code) => RefuseReason::Connect(code),
        }
    }
}

/// Connects to a Machine. The connection counts as open until the [`MachineConnection`] is dropped.
pub(crate) async fn tcp(
    machine: &LocalMachine,
    address: Destination,
    timeout: Duration,
) -> Result<(TcpStream, MachineConnection), ConnectError> {
    let began = clock::now();
    let stream = tokio::time::timeout(timeout, machine.upstream.connect(address))
        .await
        .map_err(|_| ConnectError::Machine(ErrorCode::PC05))?
        .map_err(|error| connect_error(machine, address, &error))?;
    // If this fails, small writes are only delayed.
    let _ignored = stream.set_nodelay(true);
    let took = clock::now().saturating_duration_since(began);
    Ok((stream, MachineConnection::new(&machine.counters, took)))
}

/// Opens HTTP/1.1 connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connector {
    pub(crate) timeout: Duration,
    /// The longest head of a response, in bytes.
    pub(crate) max_head: usize,
}

impl Connector {
    /// Opens a connection to a Machine.
    pub(crate) async fn http1(
        self,
        machine: &LocalMachine,
        address: Destination,
    ) -> Result<H1Connection, ConnectError> {
        let (stream, connection_guard) = tcp(machine, address, self.timeout).await?;
        let (sender, connection) = hyper::client::conn::http1::Builder::new()
            .max_buf_size(self.max_head.max(8192))
            .max_header_size(self.max_head)
            .handshake(TokioIo::new(H1Stream::new(BatchedWriter::new(stream), connection_guard)))
            .await
            .map_err(|error| ConnectError::other(machine, address, &error))?;
        Ok(H1Connection::new(sender, Box::pin(connection.with_upgrades()), address))
    }
}

fn connect_error(machine: &LocalMachine, address: Destination, error: &io::Error) -> ConnectError {
    if DescriptorShortage::is_cause_of(error) {
        return ConnectError::DescriptorShortage;
    }
    #[expect(clippy::wildcard_enum_match_arm, reason = "io::ErrorKind is open")]
    match error.kind() {
        ErrorKind::ConnectionRefused => ConnectError::Machine(ErrorCode::PC01),
        ErrorKind::ConnectionReset => ConnectError::Machine(ErrorCode::PC03),
        ErrorKind::ConnectionAborted => ConnectError::Machine(ErrorCode::PC04),
        ErrorKind::TimedOut => ConnectError::Machine(ErrorCode::PC05),
        _ => ConnectError::other(machine, address, error),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    use skein_cluster::{NamespaceSockets, OwnAddresses, Upstream};
    use skein_model::machine::{MachineConfig, MachineState};
    use skein_model::{AppId, MachineId};
    use ulid::Ulid;

    use super::*;

    #[tokio::test]
    async fn cause_of_pc06_is_logged_with_the_machine() {
        // A Unix socket can't connect to an IP address, so no connection is attempted.
        let (socket, _peer) = UnixStream::pair().unwrap();
        let sockets = Arc::new(NamespaceSockets::default());
        sockets.add(vec![socket.into()]);
        let own = OwnAddresses { v4: Ipv4Addr::LOCALHOST, v6: Ipv6Addr::LOCALHOST };
        let machine = LocalMachine {
            id: MachineId::from_bits(7),
            app: AppId(Ulid(1)),
            config: Arc::new(MachineConfig::default()),
            state: MachineState::Started,
            healthy: true,
            cordoned: false,
            since: clock::now(),
            upstream: Upstream::Inside(own, sockets),
            slots: Vec::new(),
            counters: Arc::default(),
            last_exit: None,
            statics: None,
        };
        let address = machine.upstream.destination(8080).unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        // While only one subscriber exists, another test's thread can disable a call site for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let _default = tracing::subscriber::set_default(lines);
        let connected = tcp(&machine, address, Duration::from_secs(20)).await;
        assert_eq!(connected.err(), Some(ConnectError::Machine(ErrorCode::PC06)));
        let log = std::fs::read_to_string(log.path()).unwrap();
        let id = machine.id.to_string();
        let cause = "Invalid argument";
        assert!(log.contains(&id) && log.contains(cause), "{log:?}");
    }
}
