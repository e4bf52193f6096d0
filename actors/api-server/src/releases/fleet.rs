//! Reaches the Machines of an app for a release. Those of this node are called directly. Other nodes get the calls of the
//! Machines API over the backhaul, which nodes of every version understand.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use bytes::Bytes;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use skein_api_types::LogLineJson;
use skein_api_types::machines::{CreateMachine, StopMachine, UpdateMachine};
use skein_api_types::releases::GroupMount;
use skein_api_types::volumes::{CreateVolume, VOLUME_COPY_TIMEOUT, VolumeJson};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::facts::{App, Work};
use skein_model::isolation::Isolation;
use skein_model::machine::{GoDuration, MachineJson};
use skein_model::{AppId, MachineId, NodeName, NodeNumber, Random as _, VolumeId};
use skein_releases::fleet::{Fleet, FleetError, Launch, Order};
use skein_releases::inventory::KnownVolume;
use skein_releases::placement::KnownNode;

use crate::auth::Caller;
use crate::error::ApiError;
use crate::machines::TargetMachine;
use crate::release_token::ReleaseToken;
use crate::volumes::run_to_completion;
use crate::{ApiState, forward, machines, volumes};

const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

impl From<ApiError> for FleetError {
    fn from(error: ApiError) -> Self {
        Self::of_status(error.status.as_u16(), error.message)
    }
}

#[derive(Clone)]
enum Credentials {
    /// A client's call, which only reads.
    OfCaller(Arc<HeaderMap>),
    OfRelease(u32),
}

#[derive(Clone)]
pub(super) struct NodeFleet {
    state: ApiState,
    app: AppId,
    credentials: Credentials,
}

/// Everything that one call of one node needs.
struct NodeCall {
    state: ApiState,
    app: App,
    node: NodeNumber,
    headers: HeaderMap,
    caller: Caller,
}

impl NodeCall {
    fn is_local(&self) -> bool {
        self.node == self.state.node().number
    }

    fn own_machine(&self, id: MachineId) -> Result<TargetMachine, ApiError> {
        match self.state.node().machines.app_of(id) {
            Some((app, _)) if app == self.app.id => Ok(TargetMachine { id, caller: self.caller }),
            Some(_) | None => Err(ApiError::not_found("machine")),
        }
    }

    fn path(&self, below_app: &str) -> String {
        format!("/v1/apps/{}/{below_app}", self.app.name)
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: &str,
        path: String,
        body: Bytes,
        timeout: Duration,
    ) -> Result<T, ApiError> {
        let call = forward::call(&self.state, &self.headers, method, path, body);
        forward::parse_json(&forward::ask(&self.state, self.node, call, timeout).await?)
    }

    async fn get<T: DeserializeOwned>(&self, path: String) -> Result<T, ApiError> {
        self.send("GET", path, Bytes::new(), forward::READ_TIMEOUT).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        below_app: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<T, ApiError> {
        let body = json(body)?;
        self.send("POST", self.path(below_app), body.clone(), forward::write_timeout(&body)).await
    }

    async fn order_here(&self, id: MachineId, order: Order) -> Result<(), ApiError> {
        self.own_machine(id)?;
        machines::check_lease(&self.state, id, &self.headers)?;
        let own = &self.state.node().machines;
        Ok(match order {
            Order::Start => own.start_machine(id).await.map(drop),
            Order::Stop { drain } => own.drain_and_stop(id, drain).await,
            Order::Restart { drain } => own.drain_and_restart(id, drain).await,
            Order::Cordon => own.cordon(id).await,
            Order::Uncordon => own.uncordon(id).await,
            Order::Destroy => return machines::destroy_here(&self.state, id, true).await,
        }?)
    }

    async fn destroy_or_defer(&self, id: MachineId) -> Result<(), ApiError> {
        let path = self.path(&format!("machines/{id}?force=true"));
        tokio::select! {
            biased;
            () = forward::wait_until_dead(&self.state, self.node) => {}
            result = self.send::<IgnoredAny>("DELETE", path, Bytes::new(), forward::WRITE_TIMEOUT) => match result {
                Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {}
                result => return result.map(drop),
            },
        }
        machines::defer(&self.state, self.app.id, (id, self.node), Work::Destroy).await
    }
}

fn json(body: &impl Serialize) -> Result<Bytes, ApiError> {
    serde_json::to_vec(body).map(Bytes::from).map_err(|error| ApiError::internal(error.to_string()))
}

impl NodeFleet {
    pub(super) fn of_release(state: &ApiState, app: AppId, number: u32) -> Self {
        Self { state: state.clone(), app, credentials: Credentials::OfRelease(number) }
    }

    pub(super) fn of_caller(state: &ApiState, app: AppId, headers: HeaderMap) -> Self {
        Self { state: state.clone(), app, credentials: Credentials::OfCaller(Arc::new(headers)) }
    }

    fn call(&self, node: &NodeName, is_operator: bool) -> Result<NodeCall, ApiError> {
        let own = self.state.node();
        let headers = match self.credentials {
            Credentials::OfCaller(ref headers) => HeaderMap::clone(headers),
            Credentials::OfRelease(number) => {
                let token = ReleaseToken { app: self.app, number, node: own.number, is_operator }
                    .sign(own.identity.data_key());
                let bearer = HeaderValue::try_from(format!("Bearer {token}"))
                    .map_err(|error| ApiError::internal(error.to_string()))?;
                HeaderMap::from_iter([
                    (header::AUTHORIZATION, bearer),
                    (header::CONTENT_TYPE, HeaderValue::from_static("application/json")),
                ])
            }
        };
        let facts = self.state.facts();
        Ok(NodeCall {
            state: self.state.clone(),
            app: App::clone(facts.app(self.app).ok_or_else(|| ApiError::not_found("app"))?),
            node: facts.node_named(node).ok_or_else(|| ApiError::not_found("node"))?.number,
            caller: Caller::authenticate(&self.state, &headers)?,
            headers,
        })
    }

    pub(super) async fn copy_volume(
        &self,
        from: &VolumeId,
        to: &VolumeId,
        node: &NodeName,
    ) -> Result<(), ApiError> {
        let original =
            self.state.facts().volume(from).cloned().ok_or_else(|| ApiError::not_found("volume"))?;
        let body = CreateVolume {
            name: original.name.to_string(),
            node: Some(node.clone()),
            size_gb: Some(original.size_gb),
            snapshot_retention: Some(original.snapshot_retention),
            auto_backup_enabled: Some(original.auto_backup),
            source_volume_id: Some(from.to_string()),
            skein_id: Some(to.clone()),
            ..CreateVolume::default()
        };
        let call = self.call(node, true)?;
        if call.is_local() {
            return volumes::create_on(&self.state, call.caller, self.app, call.node, body).await.map(drop);
        }
        call.send::<VolumeJson>("POST", call.path("volumes"), json(&body)?, VOLUME_COPY_TIMEOUT)
            .await
            .map(drop)
    }
}

impl Fleet for NodeFleet {
    async fn machines(&self) -> Result<Vec<MachineJson>, FleetError> {
        let call = self.call(&self.state.node().name, false)?;
        Ok(machines::all_of(&self.state, &call.app, &call.headers).await)
    }

    async fn volumes(&self) -> Result<Vec<KnownVolume>, FleetError> {
        Ok(KnownVolume::all(&self.state.facts(), self.app))
    }

    async fn nodes(&self) -> Result<Vec<KnownNode>, FleetError> {
        let own = self.state.node();
        let mut foreign_images = own.images.foreign_images(self.app).await;
        let cluster_view = own.reader.load();
        let facts = self.state.facts();
        let mut nodes: Vec<_> = facts.nodes().collect();
        nodes.sort_by_cached_key(|node| own.regions.distance_km(own.region, node.region) as u32);
        let known = nodes.into_iter().map(|node| KnownNode {
            foreign_images: foreign_images.remove(&node.number).unwrap_or_default(),
            ..KnownNode::of(node, &cluster_view)
        });
        Ok(known.collect())
    }

    async fn machine(&self, id: MachineId, node: &NodeName) -> Result<MachineJson, FleetError> {
        let call = self.call(node, false)?;
        if call.is_local() {
            return Ok(call.own_machine(id)?.machine(&self.state)?);
        }
        Ok(call.get(call.path(&format!("machines/{id}"))).await?)
    }

    async fn is_routed(&self, id: MachineId) -> Result<bool, FleetError> {
        Ok(self.state.node().reader.load().machine(id).is_some_and(|machine| machine.record.healthy))
    }

    async fn is_portable(&self) -> Result<bool, FleetError> {
        Ok(self.state.node().isolation == Isolation::Portable)
    }

    async fn logs(
        &self,
        id: MachineId,
        node: &NodeName,
        after: u64,
    ) -> Result<Vec<(u64, String)>, FleetError> {
        let call = self.call(node, false)?;
        if call.is_local() {
            let lines = self.state.node().machines.logs(call.own_machine(id)?.id).unwrap_or_default();
            return Ok(lines
                .into_iter()
                .filter(|line| line.number > after)
                .map(|line| (line.number, line.line))
                .collect());
        }
        let lines: Vec<LogLineJson> = call
            .get(format!("/skein/v1/logs?app={}&machine={id}&after={node}:{after}", call.app.name))
            .await?;
        Ok(lines.into_iter().map(|line| (line.number, line.message)).collect())
    }

    async fn create(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        let call = self.call(node, launch.by_operator)?;
        let body = CreateMachine {
            config: Some(launch.config),
            skip_launch: !launch.starts,
            skip_service_registration: launch.is_cordoned,
            skein_id: Some(id),
            ..CreateMachine::default()
        };
        let machine: MachineJson = if call.is_local() {
            let creating = async move {
                machines::create_here(&call.state, call.caller, &call.app, &call.headers, body).await
            };
            run_to_completion(&self.state, Box::pin(creating)).await??
        } else {
            call.post("machines", &body).await?
        };
        machines::wait_until_visible(&self.state, self.app, machine.id).await?;
        Ok(machine)
    }

    async fn update(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        let call = self.call(node, launch.by_operator)?;
        let body = UpdateMachine {
            config: Some(launch.config),
            skip_launch: !launch.starts,
            skip_service_registration: launch.is_cordoned,
            skein_drain: launch.drain.map(GoDuration),
            ..UpdateMachine::default()
        };
        if call.is_local() {
            let machine = call.own_machine(id)?;
            // Each caller would hold copies of this large future on the stack.
            return Ok(Box::pin(machines::update_here(&self.state, &machine, &call.headers, body)).await?);
        }
        Ok(call.post(&format!("machines/{id}"), &body).await?)
    }

    async fn order(&self, id: MachineId, node: &NodeName, order: Order) -> Result<(), FleetError> {
        let call = self.call(node, false)?;
        let (verb, drain) = match order {
            _ if call.is_local() => return Ok(call.order_here(id, order).await?),
            Order::Destroy => return Ok(call.destroy_or_defer(id).await?),
            Order::Start => ("start", None),
            Order::Stop { drain } => ("stop", drain),
            Order::Restart { drain } => ("restart", drain),
            Order::Cordon => ("cordon", None),
            Order::Uncordon => ("uncordon", None),
        };
        let body = StopMachine { skein_drain: drain.map(GoDuration), ..StopMachine::default() };
        Ok(call.post::<IgnoredAny>(&format!("machines/{id}/{verb}"), &body).await.map(drop)?)
    }

    async fn create_volume(
        &self,
        id: &VolumeId,
        node: &NodeName,
        mount: &GroupMount,
    ) -> Result<VolumeId, FleetError> {
        let call = self.call(node, false)?;
        let body = CreateVolume { skein_id: Some(id.clone()), ..mount.volume_on(node) };
        volumes::create_on(&self.state, call.caller, self.app, call.node, body).await?;
        Ok(id.clone())
    }

    async fn spread(&self) -> Result<(), FleetError> {
        self.state
            .node()
            .gossip_barrier(BARRIER_TIMEOUT)
            .await
            .map_err(|error| FleetError::Unavailable(format!("{error:#}")))
    }

    fn now_ms(&self) -> u64 {
        clock::unix_ms()
    }

    fn random(&self) -> u64 {
        Entropy::default().next_u64()
    }
}
