//! A run without a process of this node: a server that runs already represents the Machine.

use skein_cluster::Upstream;
use tokio::sync::watch;

use super::driver::{Driver, Prepared};
use crate::processes::supervise::ProcessEvent;

/// Prepares the run of a server at `address`, which is `host:port`.
pub(super) fn prepare(address: &str, report: impl Fn(ProcessEvent) + Send + Sync + 'static) -> Prepared {
    let (upstream, addresses) = watch::channel(None);
    let address = address.to_owned();
    let task = Box::pin(async move {
        let event = match tokio::net::lookup_host(&address).await.map(Vec::from_iter) {
            Ok(found) if !found.is_empty() => {
                upstream.send_replace(Some(Upstream::External(found)));
                ProcessEvent::Running
            }
            Ok(_) => ProcessEvent::LaunchFailed(format!(
                "{address} has no IP address; use a host name that this host can resolve"
            )),
            Err(error) => ProcessEvent::LaunchFailed(format!(
                "{address} could not be resolved: {error}; use a host name that this host can resolve"
            )),
        };
        report(event);
    });
    Prepared { driver: Driver::External(addresses.clone()), adoptable: None, task, addresses }
}
