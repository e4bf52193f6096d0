//! Streams for terminals in Machines of other nodes, also around a cut link.

use std::time::Duration;

use skein_model::NodeNumber;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::{Frame, Open, OpenTerminal};
use skein_splice::splice;

use super::share::Priority;
use super::{Backhaul, FrameStream, OpenError, raw_stream};

impl Backhaul {
    /// Opens a stream for a terminal in a Machine of node `to`. A node of an older version resets the
    /// stream, see [`StreamError::is_unknown_frame`](super::StreamError::is_unknown_frame).
    ///
    /// # Errors
    /// [`OpenError`], at the latest after `timeout`.
    pub async fn open_terminal(
        &self,
        to: NodeNumber,
        terminal: OpenTerminal,
        timeout: Duration,
    ) -> Result<FrameStream, OpenError> {
        let terminal = Box::new(terminal);
        let (next_hop, open) = match self.relay_candidates(to).first() {
            Some(via) if self.0.proximity.suspect(to) => (*via, Open::RelayedTerminal(to, terminal)),
            Some(_) | None => (to, Open::Terminal(terminal)),
        };
        self.open_stream(next_hop, timeout, Priority::Small, None, [Frame::Open(open)]).await
    }

    pub(super) async fn relay_terminal(
        self,
        stream: FrameStream,
        to: NodeNumber,
        terminal: Box<OpenTerminal>,
    ) {
        let open = [Frame::Open(Open::Terminal(terminal))];
        let onward = match self.open_stream(to, self.0.config.dial_timeout, Priority::Small, None, open).await
        {
            Ok(onward) => onward,
            Err(error) => return stream.refuse(error.refuse_reason()).await,
        };
        if let Err(error) =
            splice(raw_stream(stream.send, stream.recv), raw_stream(onward.send, onward.recv)).await
        {
            tracing::debug!(to = %self.label(to), %error, "a relayed terminal failed");
        }
    }
}
