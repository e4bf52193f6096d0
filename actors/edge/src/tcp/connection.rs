//! Serves client connections to services without HTTP. The edge connects to a Machine, sends a PROXY header
//! if the port's handlers require it, and then relays the bytes unchanged, with half-close preserved.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::admission::AdmissionRequest;
use skein_cluster::backhaul::{OpenError, raw_stream};
use skein_cluster::metrics::MachineConnection;
use skein_entropy::Entropy;
use skein_model::app_faults::Clearance;
use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::load::Permit;
use skein_model::machine::{HttpOptions, MachineConfig};
use skein_model::proxy_header::{ProxiedAddresses, Version};
use skein_model::service::HandlerChain;
use skein_model::wire::{Frame, Preamble, Protocol, RefuseReason, Target};
use skein_model::{AppId, proxy_header};
use skein_routing::replay::client_selection::ClientSelection;
use skein_routing::retry::Failure;
use skein_routing::routing::{AttemptTarget, Failed, Repeatable, Routing, RoutingError, Step};
use skein_splice::Stream;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::proxy::attempt::refused_attempt;
use crate::proxy::routing::decide;
use crate::proxy::state::ProxyState;
use crate::proxy::{hosts, waiting};
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::drain::DrainGuard;
use crate::shared::metrics::{AppCounters, ClientConnection};
use crate::tcp::relay::{RelayEnd, RelayOptions, RelayResult, relay};
use crate::tcp::traced::TracedConnection;

/// Relays bytes until both directions are complete, the connection exceeds the `idle` timeout, the deadline
/// of a drain passes, or `suspended` completes because the Machine is suspended. `slot` is that of [`relay`].
pub(crate) async fn relay_raw(
    guard: &DrainGuard,
    client: impl Stream,
    machine: impl Stream,
    idle: Option<Duration>,
    slot: impl Sized,
    suspended: impl Future<Output = ()>,
) -> RelayResult {
    let relay_options = RelayOptions { websocket: false, idle };
    // Raw TCP has no close message that a drain could send. The connection lasts until the client and the Machine
    // close it, or `forced` completes.
    guard.mark_lasting();
    let epoch = guard.epoch();
    let forced = async {
        tokio::select! {
            () = epoch.close_all.cancelled() => {}
            () = suspended => {}
        }
    };
    relay(client, machine, relay_options, slot, epoch.ending.cancelled(), forced).await
}

/// Records the end of a connection in the metrics and the log.
fn record_end(state: &ProxyState, counters: &AppCounters, addresses: ClientAddresses, result: RelayResult) {
    counters.record_bytes(result.received, result.sent);
    if result.end == RelayEnd::Idle {
        state.metrics.idle.fetch_add(1, Ordering::Relaxed);
        tracing::info!(client = %addresses.client, public = %addresses.public, "a raw connection was idle for too long");
    }
}

/// Encodes the PROXY header that is sent to the Machine before the client's bytes. Empty if the port needs
/// none.
fn encode_proxy_header(config: &MachineConfig, addresses: ClientAddresses) -> Vec<u8> {
    let port = config.tcp_service(addresses.public.port()).map(|(.., port)| port);
    let needs_header =
        |handlers: &[String]| HandlerChain::parse(handlers).is_ok_and(HandlerChain::sends_proxy_header);
    let Some(port) = port.filter(|port| needs_header(&port.handlers)) else { return Vec::new() };
    // Invalid versions were refused when the Machine was created.
    let version = Version::read(port.proxy_proto_options.as_deref()).unwrap_or_default();
    let proxied = ProxiedAddresses { source: addresses.client, destination: addresses.public };
    proxy_header::write(version, (!addresses.has_no_client).then_some(proxied))
}

/// Sends the PROXY header, if there is one.
async fn send_proxy_header(machine: &mut (impl AsyncWrite + Unpin), header: &[u8]) -> Result<(), Failed> {
    if header.is_empty() || (machine.write_all(header).await.is_ok() && machine.flush().await.is_ok()) {
        return Ok(());
    }
    Err(Failed::new(Failure::Broken { code: ErrorCode::PU02, reached_app: true }))
}

/// Serves a client's connection to an app's port without HTTP. No bytes of the client are sent before a
/// Machine has accepted the connection, so every attempt can be repeated with another Machine.
pub(crate) async fn serve(
    state: &ProxyState,
    addresses: ClientAddresses,
    app: AppId,
    mut client: impl Stream,
    guard: &DrainGuard,
) {
    // If no Machine accepts the connection, the client must not take its end for an empty response.
    client.set_reset_on_drop(true);
    let mut cluster_view = state.reader.load();
    let Some(app) = cluster_view.apps.get(&app).map(Arc::clone) else { return };
    let counters: Arc<AppCounters> = state.metrics.app(app.app.id);
    let _client = ClientConnection::new(&counters);
    let port = addresses.public.port();
    let options = hosts::service(&app, port).and_then(|(_, port)| port.http_options.as_ref());
    let idle = options.and_then(HttpOptions::effective_idle_timeout);
    let mut now = clock::now();
    counters.retry_budget.record_request(clock::monotonic_ms_at(now));
    let selection =
        hosts::with_address_region(ClientSelection::default(), &cluster_view, addresses.public.ip());
    let mut routing = Routing::<ProxyState>::new(&app, port, selection, 0, now, state.timeouts());
    let mut rng = Entropy::default();
    let mut traced = TracedConnection::begin(state, &app, addresses, now);
    let mut pause_span = None;
    loop {
        let step = decide(state, &cluster_view, &mut routing, &traced.trace, &mut pause_span, now, &mut rng);
        match step {
            Step::Attempt(target) => {
                if let Some(connection) = addresses.private_connection()
                    && let Some(network) = &state.config.machine_network
                    && let Some(hold) = network.on_connection_routed(connection, target.machine.record.id)
                {
                    if Box::pin(waiting::wait_for_fault(hold, &mut routing)).await == Clearance::Abandon {
                        return traced.on_routed(routing, Some(ErrorCode::PU02));
                    }
                    now = clock::now();
                    cluster_view = state.reader.load();
                }
                let mut in_flight =
                    state.estimates.record_sent(&target.machine, &cluster_view, clock::monotonic_ms_at(now));
                let opened = open(state, &cluster_view, &target, addresses, routing.answer_deadline()).await;
                let sent_at = std::mem::replace(&mut now, clock::now());
                match opened {
                    Ok(Opened { load, machine, permit, suspended }) => {
                        in_flight.record_response(load, clock::monotonic_ms_at(now));
                        routing.on_answer();
                        traced.on_routed(routing, None);
                        let result =
                            relay_raw(guard, client, machine, idle, (permit, in_flight), suspended).await;
                        traced.on_closed(result.received, result.sent);
                        return record_end(state, &counters, addresses, result);
                    }
                    Err(failed) => {
                        let failed = Failed { took: now.saturating_duration_since(sent_at), ..failed };
                        let repeatable = Repeatable { is_idempotent: true, is_replayable: true };
                        in_flight.record_failure(&target.machine, failed, clock::monotonic_ms_at(now));
                        let estimates = state.estimates.load();
                        routing.on_failure(
                            &target,
                            failed,
                            repeatable,
                            &state.routing_inputs(&cluster_view, &estimates, now),
                        );
                    }
                }
            }
            Step::Wait(wait) => waiting::wait(state, wait, &cluster_view, &mut routing, &traced.trace).await,
            // This step follows only from replay instructions, which need HTTP.
            Step::ReadBody => return,
            Step::Fail(RoutingError { code, why, .. }) => {
                traced.on_routed(routing, Some(code));
                let code = code.as_str();
                tracing::warn!(app = %app.app.name, public = %addresses.public, code, why, "no Machine accepted a connection");
                return;
            }
        }
        now = clock::now();
        cluster_view = state.reader.load();
    }
}

/// A connection that a Machine has accepted.
struct Opened<'c> {
    /// The number of requests and connections in flight at the Machine.
    load: u32,
    machine: Box<dyn Stream>,
    /// Counts the connection towards the Machine's limit. `None` for a Machine of another node.
    permit: Option<(Permit, MachineConnection)>,
    /// Completes when the Machine is suspended. Pends forever for a Machine of another node.
    suspended: BoxFuture<'c, ()>,
}

/// Opens a connection to a Machine and sends the PROXY header, if there is one.
async fn open<'c>(
    state: &'c ProxyState,
    cluster_view: &ClusterView,
    target: &AttemptTarget,
    addresses: ClientAddresses,
    deadline: Instant,
) -> Result<Opened<'c>, Failed> {
    let id = target.machine.record.id;
    if target.machine.node != state.config.node {
        return open_remote(state, cluster_view, target, addresses, deadline).await;
    }
    let port = addresses.public.port();
    let admission_request = AdmissionRequest {
        app: target.app,
        port,
        target: Target::Machine(id),
        hops: 0,
        edge: state.config.node,
    };
    let (local, permit, mut machine) = state
        .worker
        .admit_connection(admission_request)
        .await
        .map_err(|refusal| refused_attempt(&refusal))?;
    let load = permit.0.in_flight();
    send_proxy_header(&mut machine, &encode_proxy_header(&local.config, addresses)).await?;
    let suspended = Box::pin(state.worker.local().until_suspended(id));
    Ok(Opened { load, machine: Box::new(machine), permit: Some(permit), suspended })
}

async fn open_remote<'c>(
    state: &'c ProxyState,
    cluster_view: &ClusterView,
    target: &AttemptTarget,
    addresses: ClientAddresses,
    deadline: Instant,
) -> Result<Opened<'c>, Failed> {
    let machine = &target.machine;
    let node = target.next_hop();
    if target.via.is_some() {
        state.peers.relay_started(machine.node);
    }
    // The attempt may take twice this time: once to open the stream to the Machine's node, and once for that node to
    // connect to the Machine.
    let timeout = state.config.connect_timeout;
    let preamble = Preamble {
        app: target.app,
        port: addresses.public.port(),
        protocol: Protocol::Tcp,
        target: Target::Machine(machine.record.id),
        deadline_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
        relay_to: target.via.map(|_| machine.node),
        hops: 0,
        edge: state.config.node,
        edge_region: state.config.region,
        client: addresses.client,
        public: addresses.public,
        request_id: String::new(),
        traceparent: None,
    };
    let opened = async {
        let stream = state.backhaul.open_with(node, preamble, [Frame::Upgraded]).await;
        let (sender, mut receiver) = match stream {
            Ok(stream) => stream.split(),
            Err(OpenError::Full(_)) => return Err(Failed::new(Failure::Refused(RefuseReason::LinkFull))),
            Err(_) => return Err(Failed::new(Failure::Unreachable)),
        };
        let mut load = 0;
        loop {
            let frame = tokio::select! {
                biased;
                frame = receiver.next() => frame,
                () = state.peers.until_stalled(node) => return Err(Failed::new(Failure::Unreachable)),
            };
            match frame {
                Ok(Some(Frame::Admitted(admitted))) => {
                    load = admitted.load;
                    if target.via.is_some() {
                        state.peers.relay_ended(machine.node, true);
                    }
                }
                Ok(Some(Frame::Refused(refusal))) => {
                    if target.via.is_some() {
                        state.peers.relay_ended(machine.node, refusal.reason != RefuseReason::Unreachable);
                    }
                    return Err(refused_attempt(&refusal));
                }
                Ok(Some(Frame::Upgraded)) => return Ok((sender, receiver, load)),
                Ok(_) | Err(_) => return Err(Failed::new(Failure::Unreachable)),
            }
        }
    };
    let may_abandon = || {
        let estimates = state.estimates.load();
        target.try_abandon_silent_hop(true, &state.routing_inputs(cluster_view, &estimates, clock::now()))
    };
    let abandoned = async {
        state.peers.until_suspect(node).await;
        if !may_abandon() {
            std::future::pending::<()>().await;
        }
    };
    // If gossip has received nothing from the next hop for seconds, over any path, the attempt fails once that node
    // is suspect, even without an alternative. Later attempts fail at once while it stays suspect.
    let is_dead = cluster_view.nodes.get(&node).is_some_and(|node| !node.alive);
    let dead_and_suspect = async {
        match is_dead {
            true => state.peers.until_suspect(node).await,
            false => std::future::pending().await,
        }
    };
    let until = deadline.min(clock::now() + timeout * 2);
    let unreachable = |is_budget_charged| {
        let is_stale =
            target.has_other_path(&state.routing_inputs(cluster_view, &state.estimates.load(), clock::now()));
        Failed { is_stale, is_budget_charged, ..Failed::new(Failure::Unreachable) }
    };
    let (sender, receiver, load) = tokio::select! {
        // Poll the attempt first, so that it starts to connect even if the node is dead.
        biased;
        opened = tokio::time::timeout_at(until.into(), opened) => match opened {
            Ok(Err(failed)) if failed.failure == Failure::Unreachable => return Err(unreachable(false)),
            Ok(opened) => opened?,
            Err(_) => return Err(unreachable(false)),
        },
        () = abandoned => return Err(unreachable(true)),
        () = dead_and_suspect => return Err(unreachable(false)),
    };
    let mut stream = raw_stream(sender, receiver);
    let config = machine.config.as_deref();
    let header = config.map(|config| encode_proxy_header(config, addresses)).unwrap_or_default();
    send_proxy_header(&mut stream, &header).await?;
    // The Machine's node ends the connection when the Machine is suspended.
    Ok(Opened { load, machine: Box::new(stream), permit: None, suspended: Box::pin(std::future::pending()) })
}
