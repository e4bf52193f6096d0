//! Serves raw TCP connections that the edge of another node sends for a Machine of this node.

use skein_cluster::backhaul::{FrameReceiver, FrameSender, raw_stream};
use skein_model::wire::{Admitted, Frame, Preamble};

use crate::peer::admission_request;
use crate::proxy::state::ProxyState;
use crate::shared::drain::DrainGuard;
use crate::tcp::connection::relay_raw;

/// Admits the connection, confirms the admission to the edge, and relays the bytes.
pub(crate) async fn serve(
    state: &ProxyState,
    preamble: &Preamble,
    mut sender: FrameSender,
    mut receiver: FrameReceiver,
    guard: &DrainGuard,
) {
    let admission = state.worker.admit_connection(admission_request(preamble)).await;
    let (machine, permit, stream) = match admission {
        Ok(admission) => admission,
        Err(refused) => {
            if sender.send(Frame::Refused(refused)).await.is_ok() {
                // An error means that the peer has closed the stream already.
                let _closed = sender.finish();
            }
            return;
        }
    };
    let admitted = Admitted { machine: machine.id, load: permit.0.in_flight() };
    if sender.send_all([Frame::Admitted(admitted), Frame::Upgraded]).await.is_err() {
        return;
    }
    if matches!(receiver.next().await, Ok(Some(Frame::Upgraded))) {
        let edge = raw_stream(sender, receiver);
        relay_raw(guard, edge, stream, None, permit, state.worker.local().until_suspended(machine.id)).await;
    }
}
