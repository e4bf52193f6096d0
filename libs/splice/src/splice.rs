//! Copies both directions between two connections, and passes on how they end.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::checkpoint::{Checkpoint, EndState, Spliced};
use crate::direction::{CopyError, Direction, Progress};
use crate::stream::Stream;

/// The interval at which a connection is checked while it is not read, and so cannot report its failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a peer may take none of the last bytes of a failed connection, before it is reset without them.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the acknowledgements of these bytes are counted.
const ACKNOWLEDGEMENT_INTERVAL: Duration = Duration::from_millis(20);
/// The time between the last write and a reset, for streams that do not tell what their peer has got.
const RESET_DELAY: Duration = Duration::from_secs(1);

/// One of the two connections of a splice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The connection to the end that connected.
    Client,
    /// The connection to the end that accepted.
    Server,
}

impl Side {
    const BOTH: [Self; 2] = [Self::Client, Self::Server];

    fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// Connects two connections until both directions are complete, or one connection has failed or is gone.
///
/// # Errors
/// The failure of one connection. The other one was reset.
pub async fn splice(client: impl Stream, server: impl Stream) -> io::Result<()> {
    splice_with(client, server, |_, _| {}).await
}

/// As [`splice`]. Calls `report` with what was passed on, and with the side that it came from.
///
/// # Errors
/// As [`splice`].
pub async fn splice_with(
    mut client: impl Stream,
    mut server: impl Stream,
    mut report: impl FnMut(Side, Progress) + Send,
) -> io::Result<()> {
    let mut splice = Splice::new(&mut client, &mut server, Checkpoint::default(), &mut report);
    let Err((failed, error)) = poll_fn(|cx| splice.poll(cx)).await else { return Ok(()) };
    splice.pass_on_failure(failed, &error).await;
    Err(error)
}

/// As [`splice`], but begins at a checkpoint, and stops at the next one when `pause` completes. The same sockets can then
/// be spliced again. If they are dropped instead, each end that has not got all bytes sees a reset.
///
/// # Errors
/// As [`splice`]. A failure that is being passed on is not paused: the other connection is reset at once.
pub async fn splice_until(
    mut client: impl Stream,
    mut server: impl Stream,
    from: Checkpoint,
    pause: impl Future<Output = ()>,
) -> io::Result<Spliced> {
    let mut report = |_, _| {};
    let mut splice = Splice::new(&mut client, &mut server, from, &mut report);
    let mut pause = pin!(pause);
    let result = tokio::select! {
        biased;
        () = &mut pause => return Ok(Spliced::Paused(splice.checkpoint())),
        result = poll_fn(|cx| splice.poll(cx)) => result,
    };
    let Err((failed, error)) = result else { return Ok(Spliced::Complete) };

    tokio::select! {
        () = pause => splice.ends(failed).1.stream.set_reset_on_drop(true),
        () = splice.pass_on_failure(failed, &error) => {}
    }
    Err(error)
}

/// A connection, and the copy of the bytes that are read from it.
struct End<'a> {
    stream: &'a mut dyn Stream,
    incoming: Direction,
    /// Whether the peer has closed its direction, and no longer has the connection.
    is_gone: bool,
}

impl<'a> End<'a> {
    /// `has_everything` tells whether the other connection has ended its stream, and this one was told.
    fn new(stream: &'a mut dyn Stream, state: EndState, has_everything: bool) -> Self {
        stream.set_reset_on_drop(!has_everything);
        // The keep-alive probes of the two ends stop here.
        stream.enable_keep_alive();
        Self { stream, incoming: Direction::new(state.unwritten, state.is_closed), is_gone: state.is_gone }
    }

    fn state(&self) -> EndState {
        EndState {
            unwritten: self.incoming.unwritten().to_vec(),
            is_closed: self.incoming.is_closed(),
            is_gone: self.is_gone,
        }
    }

    /// Whether no read is waiting that would report a failure.
    fn needs_checks(&self) -> bool {
        self.incoming.is_closed() || self.incoming.is_blocked()
    }

    /// Fails if the connection has failed before its peer had sent everything.
    fn check(&mut self) -> io::Result<()> {
        match self.stream.check() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe || self.incoming.is_closed() => {
                self.is_gone = true;
                Ok(())
            }
            result => result,
        }
    }
}

/// The side whose connection has failed, and its error.
type Failure = (Side, io::Error);

struct Splice<'a> {
    client: End<'a>,
    server: End<'a>,
    report: &'a mut (dyn FnMut(Side, Progress) + Send),
    /// Set only while an end needs checks, so that an idle connection has no timer.
    next_check: Option<Pin<Box<Sleep>>>,
}

impl<'a> Splice<'a> {
    fn new(
        client: &'a mut dyn Stream,
        server: &'a mut dyn Stream,
        from: Checkpoint,
        report: &'a mut (dyn FnMut(Side, Progress) + Send),
    ) -> Self {
        let has_client_closed = from.client.is_closed;
        let has_server_closed = from.server.is_closed;
        Self {
            client: End::new(client, from.client, has_server_closed),
            server: End::new(server, from.server, has_client_closed),
            report,
            next_check: None,
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint { client: self.client.state(), server: self.server.state() }
    }

    /// The end of this side, and the other one.
    fn ends(&mut self, side: Side) -> (&mut End<'a>, &mut End<'a>) {
        match side {
            Side::Client => (&mut self.client, &mut self.server),
            Side::Server => (&mut self.server, &mut self.client),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        let upload = self.poll_copy(cx, Side::Client)?;
        let download = self.poll_copy(cx, Side::Server)?;
        if upload.is_ready() && download.is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.poll_checks(cx)
    }

    /// Copies what is read from one side.
    fn poll_copy(&mut self, cx: &mut Context<'_>, side: Side) -> Poll<Result<(), Failure>> {
        let (from, to) = match side {
            Side::Client => (&mut self.client, &mut self.server),
            Side::Server => (&mut self.server, &mut self.client),
        };
        let mut report = |progress| (self.report)(side, progress);
        from.incoming.poll_copy(cx, from.stream, to.stream, &mut report).map_err(|error| match error {
            CopyError::Read(error) => (side, error),
            CopyError::Write(error) => (side.other(), error),
        })
    }

    /// Checks the connections that are not read. Ready when one has failed, or is gone after it has sent everything.
    fn poll_checks(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        while self.next_check.is_some() || self.client.needs_checks() || self.server.needs_checks() {
            ready!(self.next_check.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL))).as_mut().poll(cx));
            self.next_check = None;
            for side in Side::BOTH {
                let (end, other) = self.ends(side);
                if !end.needs_checks() {
                    continue;
                }
                end.check().map_err(|error| (side, error))?;
                if end.is_gone && end.incoming.is_closed() {
                    // A reset fails the next write of the other end. Without it, the one after that fails, but
                    // the bytes that the other end has not taken yet are kept.
                    other.stream.set_reset_on_drop(other.stream.unacknowledged() == Some(0));
                    return Poll::Ready(Ok(()));
                }
            }
        }
        Poll::Pending
    }

    /// Gives the other end the bytes that were received before a failure, and prepares its reset. These bytes often
    /// tell the reason: a server that refuses a request, and closes its socket with the request unread, causes a reset.
    async fn pass_on_failure(&mut self, failed: Side, error: &io::Error) {
        if error.kind() != io::ErrorKind::BrokenPipe {
            self.ends(failed).0.incoming.mark_source_reset();
        }
        let mut is_copied = false;
        let mut seen = None;
        let mut stalls_at = Instant::now() + STALL_TIMEOUT;
        while Instant::now() < stalls_at {
            if is_copied {
                sleep(ACKNOWLEDGEMENT_INTERVAL).await;
            } else {
                match timeout(ACKNOWLEDGEMENT_INTERVAL, poll_fn(|cx| self.poll_copy(cx, failed))).await {
                    Ok(Ok(())) => is_copied = true,
                    Ok(Err((side, _))) if side != failed => break,
                    Ok(Err(_)) | Err(_) => {}
                }
            }
            let (end, other) = self.ends(failed);
            let last_write = end.incoming.last_write();
            let unacknowledged = other.stream.unacknowledged();
            let has_arrived = match unacknowledged {
                Some(bytes) => bytes == 0,
                None => last_write.is_none_or(|at| at.elapsed() >= RESET_DELAY),
            };
            if (is_copied && has_arrived) || other.stream.check().is_err() {
                break;
            }
            if seen.replace((last_write, unacknowledged)) != Some((last_write, unacknowledged)) {
                stalls_at = Instant::now() + STALL_TIMEOUT;
            }
        }
        self.ends(failed).1.stream.set_reset_on_drop(true);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinSet;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connected = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (connected, listener.accept().await.unwrap().0)
    }

    /// A client and a server, and the task that splices their connections.
    async fn spliced() -> (TcpStream, TcpStream, JoinSet<io::Result<()>>) {
        let (client, client_side) = connection().await;
        let (server_side, server) = connection().await;
        let mut task = JoinSet::new();
        task.spawn(splice(client_side, server_side));
        (client, server, task)
    }

    #[tokio::test]
    async fn cancelled_splice_resets_only_the_end_that_has_not_got_everything() {
        let (mut client, mut server, mut task) = spliced().await;
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        server.read_to_end(&mut Vec::new()).await.unwrap();
        task.shutdown().await;
        assert_eq!(client.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(server.check().is_ok());
    }

    #[tokio::test]
    async fn splice_that_is_paused_again_and_again_passes_on_every_byte_and_both_ends() {
        let (mut client, mut client_side) = connection().await;
        let (mut server_side, mut server) = connection().await;
        let response: Vec<u8> = (0..=250).cycle().take(30 << 20).collect();
        let (blocked, is_blocked) = tokio::sync::oneshot::channel();
        let splicing = async {
            let mut blocked = Some(blocked);
            let mut checkpoint = Checkpoint::default();
            loop {
                let pause = sleep(Duration::from_millis(2));
                match splice_until(&mut client_side, &mut server_side, checkpoint, pause).await.unwrap() {
                    Spliced::Complete => break,
                    Spliced::Paused(next) => checkpoint = next,
                }
                if checkpoint.client.is_closed
                    && !checkpoint.server.unwritten.is_empty()
                    && let Some(blocked) = blocked.take()
                {
                    blocked.send(()).unwrap();
                }
            }
        };
        let serving = async {
            assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
            server.write_all(&response).await.unwrap();
            server.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let calling = async {
            client.shutdown().await.unwrap();
            is_blocked.await.unwrap();
            client.read_to_end(&mut received).await.unwrap();
        };

        timeout(DEADLINE, async { tokio::join!(splicing, serving, calling) }).await.unwrap();

        assert!(received == response, "{} bytes", received.len());
    }

    #[tokio::test]
    async fn half_closed_splice_ends_when_the_closing_end_is_gone() {
        let (mut client, mut server, mut task) = spliced().await;
        server.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        server.set_reset_on_drop(true);
        drop(server);
        timeout(DEADLINE, task.join_next()).await.unwrap().unwrap().unwrap().unwrap();
        assert_eq!(client.write(b"x").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn end_that_reads_nothing_is_reset_after_a_failure() {
        let (mut client, mut server, mut task) = spliced().await;
        // The server writes until all buffers on the way are full.
        while timeout(Duration::from_millis(200), server.write_all(&[0; 64 << 10])).await.is_ok() {}
        server.set_reset_on_drop(true);
        drop(server);
        timeout(DEADLINE, task.join_next()).await.unwrap().unwrap().unwrap().unwrap_err();
        let error = client.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
