//! Serves the requests and connections that the edges of other nodes send for a Machine of this node, and
//! relays those for other nodes.

mod interim_frames;
mod relay_stream;
pub(crate) mod serve;
pub(crate) mod tcp;

use skein_cluster::admission::AdmissionRequest;
use skein_model::wire::Preamble;

/// Converts the preamble of another edge's stream to the arguments of an admission.
fn admission_request(preamble: &Preamble) -> AdmissionRequest {
    let Preamble { app, port, target, hops, edge, .. } = *preamble;
    AdmissionRequest { app, port, target, hops, edge }
}
