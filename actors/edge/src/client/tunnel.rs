//! Tunnels for upgraded connections, such as WebSocket. After the response's head is sent and hyper has
//! released the connection, the connection's task relays the bytes. Until the relay ends, the connection
//! counts towards the Machine's limit, and a drain of the node waits for it. The request is logged when the
//! relay ends.

use http::{HeaderValue, Response, Version, response};
use hyper::upgrade::OnUpgrade;
use skein_cluster::backhaul::raw_stream;
use skein_model::machine::HttpOptions;
use skein_routing::headers;
use skein_splice::Stream;

use crate::client::body::ResponseBody;
use crate::client::connection::Connection;
use crate::client::context::RequestContext;
use crate::proxy::response_source::{AttemptGuards, UpgradedMachine};
use crate::shared::upgraded::UpgradedStream;
use crate::tcp::relay::{RelayEnd, RelayOptions, RelayResult, is_websocket, relay};

/// An upgraded connection that will be relayed.
#[derive(Debug)]
pub(crate) struct Tunnel {
    /// The client's side. It is always set, because a Machine can upgrade only requests for an upgrade.
    client: Option<OnUpgrade>,
    upgraded_machine: Box<UpgradedMachine>,
    relay_options: RelayOptions,
    context: Box<RequestContext>,
    guards: AttemptGuards,
}

impl Tunnel {
    /// Creates the tunnel, and the response that starts it. `protocol` is the protocol that the Machine
    /// named.
    pub(crate) fn begin(
        client: Option<OnUpgrade>,
        upgraded_machine: Box<UpgradedMachine>,
        mut head: response::Parts,
        protocol: Option<HeaderValue>,
        options: Option<&HttpOptions>,
        mut context: Box<RequestContext>,
        guards: AttemptGuards,
    ) -> (Box<Self>, Response<ResponseBody>) {
        head.version = Version::HTTP_11;
        // The original is a part of hyper's read buffer, and would keep all of it for as long as the tunnel lasts.
        if let Ok(copy) = context.uri.path().parse() {
            context.uri = copy;
        }
        if let Some(protocol) = protocol {
            headers::set_upgrade(&mut head.headers, protocol);
        }
        let idle = options.and_then(HttpOptions::effective_idle_timeout);
        let relay_options = RelayOptions { websocket: is_websocket(&head.headers), idle };
        let tunnel = Self { client, upgraded_machine, relay_options, context, guards };
        (Box::new(tunnel), Response::from_parts(head, ResponseBody::empty()))
    }

    /// Relays the bytes. `stopping` completes when the node drains, and `forced` when the connection must
    /// close. `S` is the type of the client's connection.
    pub(crate) async fn run<S: Stream + 'static>(
        mut self: Box<Self>,
        connection: &Connection,
        stopping: impl Future<Output = ()>,
        forced: impl Future<Output = ()>,
    ) {
        let Some(client) = self.client.take() else { return };
        let client = match client.await {
            Ok(client) => UpgradedStream::<S>::new(client),
            Err(error) => {
                tracing::debug!(%error, "the client left before its connection was upgraded");
                return;
            }
        };
        let result = match *self.upgraded_machine {
            UpgradedMachine::Local { machine, body, upgrade } => {
                let Some((upstream, permit)) = body.upgrade(upgrade, self.relay_options.websocket).await
                else {
                    return;
                };
                let stopping = async {
                    tokio::select! {
                        () = stopping => {}
                        () = connection.state.worker.local().until_stopped(machine) => {}
                    }
                };
                let forced = async {
                    tokio::select! {
                        () = forced => {}
                        () = connection.state.worker.local().until_suspended(machine) => {}
                    }
                };
                relay(client, upstream, self.relay_options, (permit, self.guards), stopping, forced).await
            }
            UpgradedMachine::Remote { receiver, sender } => {
                let upstream = raw_stream(sender, receiver);
                relay(client, upstream, self.relay_options, self.guards, stopping, forced).await
            }
        };
        let RelayResult { sent, end, .. } = result;
        self.context.sent = sent;
        self.context.complete = matches!(end, RelayEnd::Done | RelayEnd::Stopping);
        if end == RelayEnd::Idle {
            self.context.on_idle_timeout();
        }
    }
}
