//! The tasks that probe a Machine's process during a run, which lasts from the start of the process to its end.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::server_errors::ServerErrors;
use skein_cluster::{Destination, Upstream};
use skein_routing::health::TRIGGER_INTERVAL;
use tokio::sync::watch;
use tokio::time::Instant;

use super::check::{CheckReport, CheckState, Failure, Kind, Spec, Status};
use super::probe::Prober;
use crate::faults::FaultWatch;

/// The addresses of a Machine's ports, once they are known.
pub(crate) type Addresses = watch::Receiver<Option<Upstream>>;

/// The pause between probes of a process that does not listen yet.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause between probes after an error was reported, the interval at which the sockets of the process are
/// listed, and the timeout of each connection.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// How long a process may listen only on wrong addresses before an error is reported.
const WRONG_ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls `report` with `Ok` when a process accepts connections on all `ports`. If a port accepts none within
/// the time `within`, `report` gets an error first, once, which says where the process has to listen.
/// `sockets` returns the addresses on which the Machine's processes listen. If they listen only on wrong
/// addresses, the error already comes after [`WRONG_ADDRESS_TIMEOUT`].
///
/// Nothing is probed while the process is suspended: the kernel accepts connections for it.
pub(crate) async fn wait_until_listening<F: Future<Output = Vec<SocketAddr>>>(
    ports: Vec<u16>,
    within: Duration,
    sockets: impl Fn() -> F,
    mut addresses: Addresses,
    mut suspended: watch::Receiver<bool>,
    report: impl Fn(Result<(), String>),
) {
    let Ok(Some(upstream)) = addresses.wait_for(Option::is_some).await.map(|upstream| upstream.clone())
    else {
        return;
    };
    let deadline = Instant::now() + within;
    let prober = Prober::new(Kind::Tcp, LONG_PAUSE);
    let mut pause = PAUSE;
    let mut has_reported = false;
    let mut next_socket_check = Instant::now() + LONG_PAUSE;
    let mut listing = None;
    let mut wrong_since = None;
    for port in ports {
        let Some(address) = upstream.destination(port) else { continue };
        while !matches!(while_running(&mut suspended, prober.probe(&upstream, address)).await, Some(Ok(_))) {
            let now = Instant::now();
            // The listing reads all processes of the host, which can take seconds. The probes go on meanwhile.
            if !has_reported
                && now >= next_socket_check
                && let Ok(listen_addresses) =
                    tokio::time::timeout(PAUSE, listing.get_or_insert_with(|| Box::pin(sockets()))).await
            {
                listing = None;
                next_socket_check = now + LONG_PAUSE;
                let since = *wrong_since.get_or_insert(now);
                if listen_addresses.is_empty() {
                    wrong_since = None;
                } else if now.duration_since(since) >= WRONG_ADDRESS_TIMEOUT {
                    pause = LONG_PAUSE;
                    has_reported = true;
                    let listen_addresses: BTreeSet<String> =
                        listen_addresses.iter().map(ToString::to_string).collect();
                    let listen_addresses = listen_addresses.into_iter().collect::<Vec<_>>().join(", ");
                    let expected = expected_address(&upstream, port, address);
                    report(Err(format!(
                        "nothing accepts connections for port {port}: its process listens on {listen_addresses}, and has to listen on {expected}"
                    )));
                }
            }
            if !has_reported && now >= deadline {
                pause = LONG_PAUSE;
                has_reported = true;
                let advice = advice(&upstream, port, address).await;
                report(Err(format!(
                    "nothing accepts connections for port {port} within {} ms of the start; {advice}; see its log",
                    within.as_millis()
                )));
            }
            tokio::time::sleep(pause).await;
        }
    }
    report(Ok(()));
}

/// Describes where a process has to listen that does not accept connections for a port, and the cause if it
/// can be determined.
async fn advice(upstream: &Upstream, port: u16, address: Destination) -> String {
    let expected = expected_address(upstream, port, address);
    let Upstream::Inside(_, sockets) = upstream else {
        return format!("its process has to listen on {expected}");
    };
    let loopback = sockets.connect((Ipv4Addr::LOCALHOST, port).into());
    let is_on_loopback = matches!(tokio::time::timeout(LONG_PAUSE, loopback).await, Ok(Ok(_)));
    let mistake = if is_on_loopback { "it listens on 127.0.0.1 only; " } else { "" };
    format!("{mistake}its process has to listen on {expected}")
}

/// Where a process has to listen for a port.
fn expected_address(upstream: &Upstream, port: u16, address: Destination) -> String {
    match upstream {
        Upstream::Inside(..) => format!("0.0.0.0:{port} or [::]:{port}"),
        Upstream::Loopback(_) | Upstream::External(_) => {
            format!(
                "{address}, which the environment variable SKEIN_PORT_{port} says (PORT for the first service)"
            )
        }
    }
}

/// Does `work` once the process is not suspended; `None` if it is suspended in the meantime.
async fn while_running<T>(suspended: &mut watch::Receiver<bool>, work: impl Future<Output = T>) -> Option<T> {
    if suspended.wait_for(|suspended| !suspended).await.is_err() {
        // The run has ended, which cancels this task.
        std::future::pending::<()>().await;
    }
    tokio::select! {
        biased;
        _ = suspended.wait_for(|suspended| *suspended) => None,
        done = work => Some(done),
    }
}

/// What makes the next probe follow at once.
pub(crate) struct Triggers {
    /// Turns true when the process accepts connections.
    pub(crate) listening: watch::Receiver<bool>,
    pub(crate) faults: FaultWatch,
    /// These concern only HTTP checks that decide routing, once in [`TRIGGER_INTERVAL`].
    pub(crate) server_errors: Arc<ServerErrors>,
}

/// Carries out a check until it is dropped, except while the process is suspended, and reports each change.
pub(crate) async fn run_check(
    spec: Spec,
    first_status: Status,
    mut addresses: Addresses,
    mut suspended: watch::Receiver<bool>,
    Triggers { mut listening, mut faults, server_errors }: Triggers,
    report: impl Fn(CheckReport),
) {
    let Ok(Some(upstream)) = addresses.wait_for(Option::is_some).await.map(|upstream| upstream.clone())
    else {
        // The run has ended before the address was known.
        return;
    };
    let Some(address) = upstream.destination(spec.port) else { return };
    let begin = if first_status == Status::Passing { CheckState::adopted } else { CheckState::new };
    let mut state = begin(&spec, clock::now());
    let follows_errors = spec.routing && matches!(spec.kind, Kind::Http(_));
    let mut next_trigger = Instant::now();
    // A check that decides routing has to fail where the proxy would.
    let prober =
        Prober::new(spec.kind, spec.timeout).accepting_private(!spec.routing).over_http2(spec.is_http2);
    loop {
        let seen_errors = server_errors.count();
        let Some(outcome) = while_running(&mut suspended, prober.probe(&upstream, address)).await else {
            continue;
        };
        let outcome = if faults.current().checks_fail {
            Err(Failure::Unhealthy("the check fails because of `skein chaos`".into()))
        } else {
            outcome
        };

        let before = state.report();
        let pause = state.record_probe(clock::now(), outcome);
        let after = state.report();
        if after != before {
            report(after);
        }

        let triggered = async {
            server_errors.until_more_than(seen_errors).await;
            tokio::time::sleep_until(next_trigger).await;
            next_trigger = Instant::now() + TRIGGER_INTERVAL;
        };
        let pausing = async {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Ok(()) = listening.changed() => {}
                () = faults.changed() => {}
                () = triggered, if follows_errors => {}
            }
        };
        // Ends early when the process is suspended, so that the next probe follows the resumption at once.
        while_running(&mut suspended, pausing).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use skein_model::MachineId;
    use skein_model::node_faults::MachineFaults;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio::task::JoinSet;

    use super::*;
    use crate::faults::FaultTable;

    fn spec(check: &str) -> Spec {
        let json = format!(r#"{{"services":[{{"internal_port":8080,"checks":[{check}]}}]}}"#);
        super::super::check::specs(&serde_json::from_str(&json).unwrap()).unwrap().remove(0)
    }

    fn loopback_addresses(address: SocketAddr) -> Addresses {
        watch::channel(Some(Upstream::Loopback(BTreeMap::from([(8080, address)])))).1
    }

    /// Runs [`wait_until_listening`] for a process that has 30 s to listen and does not listen yet. `sockets`
    /// are the addresses of its other sockets. Returns where it has to listen, the task and the reports.
    fn wait_for_listener(
        sockets: Vec<SocketAddr>,
        suspended: watch::Receiver<bool>,
    ) -> (SocketAddr, JoinSet<()>, mpsc::UnboundedReceiver<Result<(), String>>) {
        let address = skein_testing::unused_address();
        let (sender, reports) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(wait_until_listening(
            vec![8080],
            Duration::from_secs(30),
            move || std::future::ready(sockets.clone()),
            loopback_addresses(address),
            suspended,
            move |outcome| {
                sender.send(outcome).unwrap();
            },
        ));
        (address, tasks, reports)
    }

    #[tokio::test]
    async fn a_slow_listing_of_sockets_does_not_delay_the_probes() {
        let address = skein_testing::unused_address();
        let (is_listing, mut listing) = watch::channel(false);
        let sockets = || {
            is_listing.send_replace(true);
            std::future::pending()
        };
        let (_suspend, suspended) = watch::channel(false);
        let (addresses, within) = (loopback_addresses(address), Duration::from_secs(30));
        let waiting = wait_until_listening(vec![8080], within, sockets, addresses, suspended, Result::unwrap);
        let listening = async {
            listing.wait_for(|is_listing| *is_listing).await.unwrap();
            TcpListener::bind(address).await.unwrap()
        };

        let both = tokio::time::timeout(within, async { tokio::join!(waiting, listening) }).await;
        both.expect("the port is found while the sockets are still being listed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspended_process_is_not_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = loopback_addresses(listener.local_addr().unwrap());
        let (suspend_sender, suspended) = watch::channel(true);
        let (sender, mut reports) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(run_check(
            spec(r#"{"type":"tcp"}"#),
            Status::Unknown,
            addresses,
            suspended,
            Triggers {
                listening: watch::channel(false).1,
                faults: FaultWatch::none(),
                server_errors: Arc::default(),
            },
            move |CheckReport { status, .. }| {
                sender.send(status).unwrap();
            },
        ));
        // An hour of the paused clock.
        let report = tokio::time::timeout(Duration::from_secs(3600), reports.recv()).await;
        assert!(report.is_err(), "{report:?}");
        suspend_sender.send_replace(false);
        assert_eq!(reports.recv().await, Some(Status::Passing), "the probe follows the resumption at once");
        suspend_sender.send_replace(true);
        drop(listener);
        let report = tokio::time::timeout(Duration::from_secs(3600), reports.recv()).await;
        assert!(report.is_err(), "{report:?}");
    }

    #[tokio::test]
    async fn server_errors_cause_probes_at_a_bounded_rate() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let errors = Arc::<ServerErrors>::default();
        let (_sender, suspended) = watch::channel(false);
        let (sender, mut reports) = mpsc::unbounded_channel();
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        tasks.spawn(run_check(
            spec(r#"{"type":"http","path":"/","interval":"60s","timeout":"30s","grace_period":"0s"}"#),
            Status::Unknown,
            loopback_addresses(listener.local_addr().unwrap()),
            suspended,
            Triggers {
                listening: watch::channel(false).1,
                faults: FaultWatch::none(),
                server_errors: Arc::clone(&errors),
            },
            move |report| sender.send(report.status).unwrap(),
        ));

        for status in [200, 200, 200, 500] {
            let accepted = tokio::time::timeout(Duration::from_secs(30), listener.accept()).await;
            let (mut probe, _) = accepted.expect("the probe waits for its interval").unwrap();
            assert!(probe.read(&mut [0; 1024]).await.unwrap() > 0);
            let response = format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n");
            probe.write_all(response.as_bytes()).await.unwrap();
            errors.record();
        }

        assert!(began.elapsed() >= TRIGGER_INTERVAL * 2);
        assert_eq!(reports.recv().await, Some(Status::Passing), "only the probe decides");
        assert_eq!(reports.recv().await, Some(Status::Critical));
        assert!(reports.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn check_follows_an_injected_fault_and_its_end_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = loopback_addresses(listener.local_addr().unwrap());
        let table = FaultTable::default();
        let machine = MachineId::from_bits(1);
        let (_sender, suspended) = watch::channel(false);
        let (sender, mut reports) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(run_check(
            spec(r#"{"type":"tcp","interval":"60s","grace_period":"0s"}"#),
            Status::Unknown,
            addresses,
            suspended,
            Triggers {
                listening: watch::channel(false).1,
                faults: table.watch(machine),
                server_errors: Arc::default(),
            },
            move |CheckReport { status, output, .. }| sender.send((status, output)).unwrap(),
        ));
        assert_eq!(reports.recv().await.unwrap().0, Status::Passing);
        let began = Instant::now();
        table.set([(machine, MachineFaults { checks_fail: true, ..MachineFaults::default() })].into());
        let (status, output) = reports.recv().await.unwrap();
        assert!(status == Status::Critical && output.contains("skein chaos"), "{output}");
        table.set(BTreeMap::new());
        assert_eq!(reports.recv().await.unwrap().0, Status::Passing);
        assert!(began.elapsed() < Duration::from_secs(60), "the fault waited for the next interval");
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_listens_late_is_reported_twice_and_not_probed_while_it_is_suspended() {
        let (suspend_sender, suspended) = watch::channel(false);
        let (address, _tasks, mut reports) = wait_for_listener(Vec::new(), suspended);
        let error = reports.recv().await.unwrap().unwrap_err();
        assert!(error.contains(&address.to_string()) && error.contains("30000 ms"), "{error}");
        suspend_sender.send_replace(true);
        let listener = TcpListener::bind(address).await.unwrap();
        let report = tokio::time::timeout(Duration::from_secs(3600), reports.recv()).await;
        assert!(report.is_err(), "{report:?}");
        suspend_sender.send_replace(false);
        assert_eq!(reports.recv().await, Some(Ok(())));
        drop(listener);
    }

    #[tokio::test(start_paused = true)]
    async fn process_on_a_wrong_port_is_reported_early() {
        let (_suspend_sender, suspended) = watch::channel(false);
        let start = Instant::now();
        let (_, _tasks, mut reports) = wait_for_listener(vec!["0.0.0.0:3000".parse().unwrap()], suspended);
        let error = reports.recv().await.unwrap().unwrap_err();
        assert!(error.contains("0.0.0.0:3000") && error.contains("port 8080"), "{error}");
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    }
}
