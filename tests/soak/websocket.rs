//! A WebSocket client (RFC 6455) for the sample app's `/ws` that reports exactly how the connection ended.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// The proxy closes a WebSocket with this code when its Machine or node stops.
const SERVICE_RESTART: u16 = 1012;
const NORMAL: u16 = 1000;

const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;

/// The interval between two messages.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of messages without an echo.
const MAX_UNANSWERED: u64 = 100;

/// How a WebSocket was closed normally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The client closed it.
    Stopped,
    /// The server closed it with code 1012, and the client should reconnect.
    Restart,
}

pub(crate) struct WebSocket {
    stream: TcpStream,
    /// Received bytes that are not parsed yet.
    received: Vec<u8>,
}

impl WebSocket {
    /// Upgrades a connection.
    ///
    /// # Errors
    /// The response that was received instead of the upgrade.
    pub(crate) async fn upgrade(mut stream: TcpStream) -> Result<Self, String> {
        let request = "GET /ws HTTP/1.1\r\nhost: hello.localhost\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
        let mut this = Self { stream, received: Vec::new() };
        loop {
            if let Some(end) = this.received.windows(4).position(|window| window == b"\r\n\r\n") {
                let head: Vec<u8> = this.received.drain(..end + 4).collect();
                let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
                // The expected key is the example in section 1.3 of the RFC.
                let is_upgraded =
                    head.starts_with("http/1.1 101 ") && head.contains("s3pplmbitxaq9kygzzhzrbk+xoo=");
                return if is_upgraded { Ok(this) } else { Err(head) };
            }
            match this.stream.read_buf(&mut this.received).await {
                Ok(0) => return Err(format!("closed after {:?}", String::from_utf8_lossy(&this.received))),
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    /// Sends numbers and expects them back in order, until `stop` or a close frame. Adds the number of echoed
    /// messages to `echoed`.
    ///
    /// # Errors
    /// The connection ended in another way, or another message was received.
    pub(crate) async fn exchange_messages(
        mut self,
        stop: &CancellationToken,
        echoed: &mut u64,
    ) -> Result<CloseReason, String> {
        let mut ticks = tokio::time::interval(MESSAGE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sent = 0u64;
        let mut echoes = 0u64;
        let mut stopping = false;
        loop {
            while let Some((first, payload)) = self.frame()? {
                match first {
                    TEXT if payload == echoes.to_string().as_bytes() && echoes < sent => {
                        echoes += 1;
                        *echoed += 1;
                    }
                    CLOSE => return self.closed(&payload, stopping).await,
                    _ => {
                        let payload = String::from_utf8_lossy(&payload);
                        return Err(format!("{first:#x} {payload:?} came instead of {echoes} of {sent}"));
                    }
                }
            }
            tokio::select! {
                read = self.stream.read_buf(&mut self.received) => match read {
                    Ok(0) => return Err(format!("ended without a close frame after {echoes} of {sent}")),
                    Ok(_) => {}
                    Err(error) => return Err(format!("broke after {echoes} of {sent}: {error}")),
                },
                () = stop.cancelled(), if !stopping => {
                    stopping = true;
                    self.send_frame(CLOSE, &NORMAL.to_be_bytes()).await.map_err(|error| error.to_string())?;
                }
                _ = ticks.tick() => {
                    if sent - echoes > MAX_UNANSWERED {
                        return Err(format!("only {echoes} of {sent} came back"));
                    }
                    if !stopping {
                        self.send_frame(TEXT, sent.to_string().as_bytes()).await.map_err(|error| error.to_string())?;
                    }
                    // Also counts after the close frame, so that a server that does not answer it is noticed.
                    sent += 1;
                }
            }
        }
    }

    /// Handles a received close frame: answers it (section 5.5.1) and expects the server to close the
    /// connection.
    async fn closed(mut self, payload: &[u8], stopping: bool) -> Result<CloseReason, String> {
        let code = payload.first_chunk().map(|code| u16::from_be_bytes(*code));
        let reason = match code {
            Some(SERVICE_RESTART) => CloseReason::Restart,
            Some(NORMAL) if stopping => CloseReason::Stopped,
            _ => return Err(format!("closed with {code:?}")),
        };
        if !stopping {
            // The server may have closed the connection after its close frame.
            let _gone = self.send_frame(CLOSE, payload).await;
        }
        match self.stream.read_buf(&mut self.received).await {
            Ok(0) if self.received.is_empty() => Ok(reason),
            Ok(_) => Err(format!("{:?} came after the close frame {code:?}", self.received)),
            Err(error) => Err(format!("broke after the close frame {code:?}: {error}")),
        }
    }

    /// Returns the next complete frame: its first byte (FIN and opcode) and its payload.
    fn frame(&mut self) -> Result<Option<(u8, Vec<u8>)>, String> {
        let [first, length @ ..126, ..] = self.received[..] else {
            return if self.received.len() < 2 {
                Ok(None)
            } else {
                Err(format!("no such frame: {:?}", self.received))
            };
        };
        let end = 2 + usize::from(length);
        if self.received.len() < end {
            return Ok(None);
        }
        let frame: Vec<u8> = self.received.drain(..end).collect();
        Ok(Some((first, frame[2..].to_vec())))
    }

    /// Sends a frame, masked as the RFC requires of clients.
    async fn send_frame(&mut self, first: u8, payload: &[u8]) -> io::Result<()> {
        let mask = [0x5a, 0xa5, 0x3c, 0xc3];
        let length = u8::try_from(payload.len()).expect("short");
        let mut frame = vec![first, 0x80 | length];
        frame.extend(mask);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        self.stream.write_all(&frame).await
    }
}
