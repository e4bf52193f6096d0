//! Autostop and autostart between nodes: passes demand reports, and requests to start or stop a Machine, between this
//! node and others.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::{AskError, Backhaul};
use skein_edge::MachineStarter;
use skein_machine::autostop::{AutostopConfig, Demands, LocalAutostop, RemoteMachines, RemoteStartError};
use skein_model::wire::Query;
use skein_model::{MachineId, NodeNumber, RegionCode};
use skein_routing::autostop::IdleAction;
use skein_routing::autostop::start::{Demand, RegionalPort};

use super::config::NodeConfig;

/// The timeout of a request to another node. The edge sends its next report only after the response or this timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's state for autostop and autostart. Clones share it.
#[derive(Debug, Clone)]
pub struct Autostop {
    own: NodeNumber,
    demands: Demands,
    owner: LocalAutostop,
    backhaul: Backhaul,
}

/// The settings for autostop from `node.toml`.
pub(super) fn config(config: &NodeConfig, node: NodeNumber, region: RegionCode) -> AutostopConfig {
    AutostopConfig {
        node,
        region,
        interval: Duration::from_millis(config.autostop_interval_ms.get().into()),
        batch: config.autostop_batch.get() as usize,
    }
}

impl Autostop {
    /// Creates the autostop state of the node `own`.
    pub(super) fn new(own: NodeNumber, demands: Demands, owner: LocalAutostop, backhaul: Backhaul) -> Self {
        Self { own, demands, owner, backhaul }
    }

    /// The component that starts and stops this node's Machines for traffic, after checking the current state.
    pub(super) fn owner(&self) -> LocalAutostop {
        self.owner.clone()
    }

    /// Records the demand for a port of an app that the edge of a node, which may be this one, reports.
    pub(super) fn record_demand(&self, edge: NodeNumber, regional_port: RegionalPort, demand: Demand) {
        self.demands.send(edge, regional_port, demand);
    }

    /// Starts a Machine of this node because traffic needs it.
    pub(super) async fn start(&self, machine: MachineId) -> Result<Bytes, String> {
        self.owner.start(machine).await.map(|()| Bytes::new()).map_err(|error| error.to_string())
    }

    /// Suspends or stops a Machine of this node that seems to be surplus.
    pub(super) async fn stop_idle(&self, machine: MachineId, suspend: bool) -> Result<Bytes, String> {
        let action = if suspend { IdleAction::Suspend } else { IdleAction::Stop };
        self.owner
            .stop_or_suspend(machine, action)
            .await
            .map(|()| Bytes::new())
            .map_err(|error| error.to_string())
    }

    fn ask(&self, to: NodeNumber, query: Query) -> BoxFuture<'static, Result<(), String>> {
        let backhaul = self.backhaul.clone();
        Box::pin(async move {
            backhaul.ask(to, query, REQUEST_TIMEOUT).await.map(drop).map_err(|error| error.to_string())
        })
    }
}

impl MachineStarter for Autostop {
    fn demand(
        &self,
        decider: NodeNumber,
        regional_port: RegionalPort,
        demand: Demand,
    ) -> BoxFuture<'static, Result<(), String>> {
        if decider == self.own {
            self.record_demand(self.own, regional_port, demand);
            return Box::pin(async { Ok(()) });
        }
        let (app, port, region) = regional_port;
        let Demand { waiting, in_flight } = demand;
        self.ask(decider, Query::Demand { app, port, region, waiting, in_flight })
    }

    fn start(&self, owner: NodeNumber, machine: MachineId) -> BoxFuture<'static, Result<(), String>> {
        if owner != self.own {
            return self.ask(owner, Query::Start(machine));
        }
        let this = self.clone();
        Box::pin(async move { Self::start(&this, machine).await.map(drop) })
    }
}

impl RemoteMachines for Autostop {
    fn start(
        &self,
        node: NodeNumber,
        machine: MachineId,
    ) -> BoxFuture<'static, Result<(), RemoteStartError>> {
        let backhaul = self.backhaul.clone();
        Box::pin(async move {
            match backhaul.ask(node, Query::Start(machine), REQUEST_TIMEOUT).await {
                Ok(_) => Ok(()),
                Err(error @ (AskError::Timeout(_) | AskError::Broken(_))) => {
                    Err(RemoteStartError::Unanswered(error.to_string()))
                }
                Err(error @ AskError::Open(_)) => Err(RemoteStartError::Unreached(error.to_string())),
                Err(error @ AskError::Refused { .. }) => Err(RemoteStartError::Refused(error.to_string())),
            }
        })
    }

    fn stop_or_suspend(
        &self,
        node: NodeNumber,
        machine: MachineId,
        action: IdleAction,
    ) -> BoxFuture<'static, Result<(), String>> {
        self.ask(node, Query::StopIdle { machine, suspend: action == IdleAction::Suspend })
    }
}

/// Runs autostop on this node until cancelled.
pub(super) async fn run(
    (config, autostop, demand_receiver): (AutostopConfig, Autostop, skein_machine::autostop::DemandReceiver),
    reader: skein_cluster::ClusterViewReader,
    cancel: tokio_util::sync::CancellationToken,
) {
    let owner = autostop.owner();
    skein_machine::autostop::run(config, owner, Arc::new(autostop), reader, demand_receiver, cancel).await;
}
