//! Connections to Machines: opening them, pooling them, and sending requests over HTTP/1.1 and HTTP/2.

pub(crate) mod connect;
mod early_response;
pub(crate) mod h1_connection;
pub(crate) mod h1_pool;
pub(crate) mod h2_pool;
pub(crate) mod h2_upgrade;

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use skein_cluster::Destination;
use tokio_util::task::TaskTracker;

use crate::body::error::{BodyError, check_end};
use crate::worker::upstream::h1_connection::H1Connection;
use crate::worker::upstream::h2_pool::H2Stream;

/// The connection or stream that carries one request to a Machine.
#[derive(Debug)]
pub(crate) enum MachineStream {
    /// An HTTP/1.1 connection that carries only this request.
    Http1(H1Connection),
    /// A stream of a shared HTTP/2 connection.
    Http2(H2Stream),
}

impl MachineStream {
    pub(crate) fn address(&self) -> Destination {
        match self {
            Self::Http1(connection) => connection.address(),
            Self::Http2(stream) => stream.address(),
        }
    }

    /// The next frame of the response's body.
    pub(crate) fn poll_body(
        &mut self,
        incoming: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Http1(connection) => connection
                .poll_body(incoming, cx)
                .map(|frame| frame.map(|frame| frame.map_err(|_| BodyError::Upstream))),
            Self::Http2(_) => {
                let frame = std::task::ready!(Pin::new(&mut *incoming).poll_frame(cx));
                Poll::Ready(check_end(frame, incoming, BodyError::Upstream))
            }
        }
    }

    /// As [`H1Connection::detach`]. A task always drives HTTP/2 connections.
    pub(crate) fn detach(&mut self, tasks: &TaskTracker) {
        match self {
            Self::Http1(connection) => connection.detach(tasks),
            Self::Http2(_) => {}
        }
    }
}
