//! The sample app (`skein hello`): an HTTP/1.1 server that runs as the process of a Machine. It reports where it runs
//! and which headers it received. On request it shows typical failures of apps: slow responses, errors and crashes.
//!
//! It uses only what every Machine gets: environment variables and request headers.

mod body;
mod call;
mod routes;
mod websocket;
mod writes;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use call::Caller;
pub use call::INTERNAL_PORT;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use routes::Answer;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use writes::Writes;

/// The length of the accept queue, the same as at the edge. A Machine that has just started gets all waiting
/// connections at once, and a client that finds the queue full retries only a second later.
const BACKLOG: u32 = 4096;
/// The maximum number of header fields of a request. The proxy admits 100 by default (`max_fields`) and adds its own,
/// so hyper's default of 100 would refuse requests that the proxy has admitted.
const MAX_FIELDS: usize = 1_000;

/// The app's configuration and state.
#[derive(Debug, Default)]
struct Hello {
    app: Option<String>,
    machine: Option<String>,
    region: Option<String>,
    primary_region: Option<String>,
    /// Set by `POST /health?fail=true`.
    failing: AtomicBool,
    /// The requests that changed something.
    writes: Writes,
    /// `None` unless `/call` is allowed.
    caller: Option<Caller>,
}

/// Serves until SIGINT or SIGTERM, then finishes the requests in flight and exits 0.
pub fn main() -> ExitCode {
    #[expect(
        clippy::disallowed_methods,
        reason = "an app's configuration is its environment; read once, here"
    )]
    let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    // Machines without a file system of their own share the directory.
    let machine = env("FLY_MACHINE_ID");
    let file = |directory: String| {
        Path::new(&directory).join(format!("writes-{}", machine.as_deref().unwrap_or("0")))
    };
    let writes = match env("WRITES_FOLDER").map(|directory| Writes::in_file(&file(directory))) {
        None => Writes::default(),
        Some(Ok(writes)) => writes,
        Some(Err(error)) => {
            eprintln!("hello: WRITES_FOLDER can't be used: {error}; mount a volume there");
            return ExitCode::from(2);
        }
    };
    let hello = Hello {
        app: env("FLY_APP_NAME"),
        machine,
        region: env("FLY_REGION"),
        primary_region: env("PRIMARY_REGION"),
        failing: AtomicBool::new(false),
        writes,
        caller: env("ALLOW_CALLS")
            .filter(|value| value == "true")
            .map(|_| Caller { proxy: env("SKEIN_PROXY") }),
    };
    // With `PORT`, the proxy connects to the process over loopback. Without it the Machine has a network of its own,
    // and the app listens on all its addresses, IPv4 included, at the port that the argument gives.
    let machine_port = match std::env::args().nth(2).map(|port| port.parse::<u16>()) {
        None => INTERNAL_PORT,
        Some(Ok(port)) => port,
        Some(Err(_)) => {
            eprintln!("hello: the argument is not a port; use a number from 1 to 65535, or leave it out");
            return ExitCode::from(2);
        }
    };
    let address = match env("PORT").map(|port| port.parse::<u16>()) {
        None => SocketAddr::from((Ipv6Addr::UNSPECIFIED, machine_port)),
        Some(Ok(port)) => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        Some(Err(_)) => {
            eprintln!("hello: PORT is not a port; set it to a number from 1 to 65535, or leave it out");
            return ExitCode::from(2);
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(run(hello, address))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hello: cannot serve on {address}: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(hello: Hello, address: SocketAddr) -> io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = listen(address)?;
    eprintln!("hello: listening on {}", listener.local_addr()?);
    let stop = async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    serve(Arc::new(hello), listener, stop).await;
    Ok(())
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections until `stop`, then waits for the requests in flight.
async fn serve(hello: Arc<Hello>, listener: TcpListener, stop: impl Future<Output = ()>) {
    let (stopping, stopped) = watch::channel(false);
    let mut connections = JoinSet::new();
    tokio::pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve_connection(Arc::clone(&hello), stream, stopped.clone()));
                }
                // Either the process has no descriptors left, or the client has disconnected. The pause avoids a busy
                // loop in the first case.
                Err(error) => {
                    eprintln!("hello: accept: {error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            // Joins finished connections, so that the set does not grow.
            Some(_) = connections.join_next() => {}
        }
    }
    drop(listener);
    stopping.send_replace(true);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(hello: Arc<Hello>, stream: TcpStream, mut stopped: watch::Receiver<bool>) {
    // Without this, a small response could wait for the acknowledgement of the previous one (Nagle's algorithm).
    if let Err(error) = stream.set_nodelay(true) {
        eprintln!("hello: nodelay: {error}");
    }
    let upgrade = Mutex::new(None);
    let service = service_fn(|request| async {
        match routes::handle(&hello, request).await {
            Answer::Response(response) => Ok::<_, Infallible>(response),
            Answer::WebSocket(response, on_upgrade) => {
                *upgrade.lock().unwrap_or_else(PoisonError::into_inner) = Some(on_upgrade);
                Ok(response)
            }
            Answer::Crash => std::process::exit(1),
        }
    });
    let http = http1::Builder::new()
        .timer(TokioTimer::new())
        .max_headers(MAX_FIELDS)
        .serve_connection(TokioIo::new(stream), service);
    // Errors are ignored: a client may disconnect at any time.
    {
        let mut http = pin!(http.with_upgrades());
        let is_stopping = tokio::select! {
            _connection_error = http.as_mut() => false,
            _ = stopped.wait_for(|stopped| *stopped) => true,
        };
        if is_stopping {
            http.as_mut().graceful_shutdown();
            let _connection_error = http.await;
        }
    }
    let upgrade = upgrade.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(upgrade) = upgrade
        && let Ok(upgraded) = upgrade.await
    {
        let _connection_error = websocket::echo(TokioIo::new(upgraded), stopped).await;
    }
}
