//! Collects the interim responses of a Machine as frames for the edge of another node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

use http::header::EXPECT;
use http::{Request, StatusCode};
use skein_cluster::ClusterViewReader;
use skein_model::wire::{Frame, ResponseHead};

use crate::body::buffered::RequestBody;
use crate::shared::interim::is_interim;

/// The format level from which edges tell the head of an interim response from that of the final one.
const INTERIM_LEVEL: u32 = 3;
/// The frames that may wait. Further interim responses are dropped.
const MAX_WAITING: usize = 16;

/// The interim responses that have not been sent yet.
#[derive(Debug, Default)]
pub(crate) struct InterimFrames {
    has_waiting: AtomicBool,
    waiting: Mutex<Vec<Frame>>,
}

impl InterimFrames {
    /// Collects the interim responses to `request`. A Machine with `h2_backend` yields none, because hyper's HTTP/2
    /// client drops them.
    pub(crate) fn of(request: &mut Request<RequestBody>) -> Arc<Self> {
        let frames = Arc::<Self>::default();
        let collected = Arc::clone(&frames);
        let expects_continue = request.headers().contains_key(EXPECT);
        hyper::ext::on_informational(request, move |response| match response.status() {
            StatusCode::CONTINUE if expects_continue => collected.push(Frame::Continue),
            status if is_interim(status) => {
                let status = status.as_u16();
                let headers = response.headers().clone();
                collected.push(Frame::ResponseHead(ResponseHead {
                    status,
                    headers,
                    load: 0,
                    is_head_only: true,
                }));
            }
            _ => {}
        });
        frames
    }

    fn push(&self, frame: Frame) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.len() < MAX_WAITING {
            waiting.push(frame);
            self.has_waiting.store(true, Ordering::Relaxed);
        }
    }

    /// Completes if frames wait. It registers no waker: frames arrive only while the request is polled, so the caller
    /// polls this after the request.
    pub(crate) async fn arrived(&self) {
        std::future::poll_fn(|_| {
            if self.has_waiting.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Takes the waiting frames that all edges of the cluster can read.
    pub(crate) fn take(&self, cluster: &ClusterViewReader) -> Vec<Frame> {
        if !self.has_waiting.load(Ordering::Relaxed) {
            return Vec::new();
        }
        self.has_waiting.store(false, Ordering::Relaxed);
        let mut frames = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        if cluster.load().cluster_store.level() < INTERIM_LEVEL {
            frames.retain(|frame| *frame == Frame::Continue);
        }
        frames
    }
}
