//! The calls of the Machines API, below `/v1`.
//!
//! The id of a Machine can be any string, because the API gives the error for a malformed one.

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::time::Duration;

use http::Method;
use serde_json::Value;
use skein_api_types::apps::{AppJson, AppList, CreateApp, CreatedApp};
use skein_api_types::certificates::{
    AcmeCertificate, CertificateCheck, CertificateDetail, CertificateList, CustomCertificate,
};
use skein_api_types::ips::{AllocateIp, IpJson, IpList};
use skein_api_types::machines::{
    CreateMachine, ExecResponse, MachineExec, SendSignal, StopMachine, UNKNOWN_NODES, UpdateMachine,
    WaitResponse,
};
use skein_api_types::secrets::{SecretList, SetSecret, UpdateSecrets};
use skein_api_types::volumes::{CreateVolume, VOLUME_COPY_TIMEOUT, VolumeJson, VolumeSnapshotJson};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, OrgSlug, PolicyId, VersionId, VolumeId};

use crate::call::{Call, parse};
use crate::client::{Client, EMPTY, json};
use crate::path;

/// The Machines of an app, as far as the API knows them.
#[derive(Debug, Default)]
pub struct MachineList {
    pub machines: Vec<MachineJson>,
    /// The names of the nodes that may have further Machines.
    pub unknown_nodes: Vec<String>,
}

/// A change of a Machine that needs no further data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineVerb {
    /// Also resumes a suspended Machine.
    Start,
    /// With the signal and the timeout of the Machine's configuration.
    Stop,
    /// Keeps the processes in memory.
    Suspend,
    /// Stops the Machine and starts it again.
    Restart,
    /// Sends no new requests to the Machine.
    Cordon,
    /// Ends a cordon.
    Uncordon,
}

impl Display for MachineVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Suspend => "suspend",
            Self::Restart => "restart",
            Self::Cordon => "cordon",
            Self::Uncordon => "uncordon",
        })
    }
}

/// What [`Client::wait`] waits for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wait<'a> {
    /// Any of these states ends the wait.
    pub states: &'a [MachineState],
    pub version: Option<VersionId>,
    /// Only states after the event with this id count.
    pub after_event: Option<&'a str>,
    /// Whole seconds, at least one.
    pub timeout: Duration,
}

impl Client {
    pub fn apps(&self, org: &OrgSlug) -> Call<AppList> {
        self.get(&path!("/v1/apps?org_slug={}", org))
    }

    /// Creates an app, and its network if that is new.
    pub fn create_app(&self, request: &CreateApp) -> Call<CreatedApp> {
        self.post("/v1/apps", request)
    }

    pub fn app(&self, app: &AppName) -> Call<AppJson> {
        self.get(&path!("/v1/apps/{}", app))
    }

    /// Destroys an app with its Machines, volumes and addresses.
    pub fn destroy_app(&self, app: &AppName) -> Call<()> {
        self.send(Method::DELETE, &path!("/v1/apps/{}", app), b"").done()
    }

    /// Creates a Machine. It is not started yet when the call returns.
    pub fn create_machine(&self, app: &AppName, request: &CreateMachine) -> Call<MachineJson> {
        self.post(&path!("/v1/apps/{}/machines", app), request)
    }

    /// Returns a Machine with its events and checks.
    pub fn machine(&self, app: &AppName, machine: &dyn Display) -> Call<MachineJson> {
        self.get(&path!("/v1/apps/{}/machines/{}", app, machine))
    }

    /// Updates a Machine. If its node is unreachable, the node does so when it is back.
    pub fn update_machine(
        &self,
        app: &AppName,
        machine: &dyn Display,
        request: &UpdateMachine,
        may_defer: bool,
    ) -> Call<MachineJson> {
        self.post(&path!("/v1/apps/{}/machines/{}?defer={}", app, machine, may_defer), request)
    }

    pub fn machines_with_destroyed(&self, app: &AppName) -> Call<Vec<MachineJson>> {
        self.get(&path!("/v1/apps/{}/machines?include_deleted=true", app))
    }

    /// Begins a change of a Machine; [`Self::wait`] waits for its end.
    pub fn change_machine(&self, app: &AppName, machine: &dyn Display, verb: MachineVerb) -> Call<()> {
        self.send(Method::POST, &path!("/v1/apps/{}/machines/{}/{}", app, machine, verb), EMPTY).done()
    }

    /// Begins to stop a Machine with another signal or timeout than the configured ones.
    pub fn stop_machine(&self, app: &AppName, machine: &dyn Display, request: &StopMachine) -> Call<()> {
        self.send(Method::POST, &path!("/v1/apps/{}/machines/{}/stop", app, machine), &json(request)).done()
    }

    /// Sends a signal to the first process of a Machine.
    pub fn signal_machine(&self, app: &AppName, machine: &dyn Display, request: &SendSignal) -> Call<()> {
        self.send(Method::POST, &path!("/v1/apps/{}/machines/{}/signal", app, machine), &json(request)).done()
    }

    /// Runs a command in a Machine.
    pub fn exec(&self, app: &AppName, machine: &dyn Display, request: &MachineExec) -> Call<ExecResponse> {
        self.post(&path!("/v1/apps/{}/machines/{}/exec", app, machine), request)
    }

    /// Lists the public and private addresses of an app.
    pub fn ips(&self, app: &AppName) -> Call<IpList> {
        self.get(&path!("/v1/apps/{}/ip_assignments", app))
    }

    /// Allocates a public or private address.
    pub fn allocate_ip(&self, app: &AppName, request: &AllocateIp) -> Call<IpJson> {
        self.post(&path!("/v1/apps/{}/ip_assignments", app), request)
    }

    /// Releases a public or private address. `kind` can be empty unless the app has the address in two ways.
    pub fn release_ip(&self, app: &AppName, ip: IpAddr, kind: &str) -> Call<()> {
        self.send(Method::DELETE, &path!("/v1/apps/{}/ip_assignments/{}?type={}", app, ip, kind), b"").done()
    }

    /// Returns a page of an app's host names. The cursor of the first page is empty.
    pub fn certificates(&self, app: &AppName, cursor: &str) -> Call<CertificateList> {
        self.get(&path!("/v1/apps/{}/certificates?limit=500&cursor={}", app, cursor))
    }

    pub fn certificate(&self, app: &AppName, host: &str) -> Call<CertificateDetail> {
        self.get(&path!("/v1/apps/{}/certificates/{}", app, host))
    }

    /// Adds a host name, and orders a certificate for it.
    pub fn order_certificate(&self, app: &AppName, request: &AcmeCertificate) -> Call<CertificateDetail> {
        self.post(&path!("/v1/apps/{}/certificates/acme", app), request)
    }

    /// Adds a host name with the user's own certificate.
    pub fn import_certificate(&self, app: &AppName, request: &CustomCertificate) -> Call<CertificateDetail> {
        self.post(&path!("/v1/apps/{}/certificates/custom", app), request)
    }

    /// Looks up the DNS records of a host name, and retries its order.
    pub fn check_certificate(&self, app: &AppName, host: &str) -> Call<CertificateCheck> {
        self.send(Method::POST, &path!("/v1/apps/{}/certificates/{}/check", app, host), EMPTY).json()
    }

    /// Removes a host name's certificate from one source, `custom` or `acme`.
    pub fn remove_certificate(&self, app: &AppName, host: &str, source: &str) -> Call<CertificateDetail> {
        self.delete(&path!("/v1/apps/{}/certificates/{}/{}", app, host, source))
    }

    pub fn remove_hostname(&self, app: &AppName, host: &str) -> Call<()> {
        self.send(Method::DELETE, &path!("/v1/apps/{}/certificates/{}", app, host), b"").done()
    }

    pub fn secrets(&self, app: &AppName) -> Call<SecretList> {
        self.get(&path!("/v1/apps/{}/secrets", app))
    }

    /// Sets and removes several secrets at once.
    pub fn update_secrets(&self, app: &AppName, request: &UpdateSecrets) -> Call<()> {
        self.send(Method::POST, &path!("/v1/apps/{}/secrets", app), &json(request)).done()
    }

    pub fn set_secret(&self, app: &AppName, name: &str, request: &SetSecret) -> Call<()> {
        self.send(Method::POST, &path!("/v1/apps/{}/secrets/{}", app, name), &json(request)).done()
    }

    /// Lists the network policies of an app. They are documents that users write, so the client passes them on unread.
    pub fn policies(&self, app: &AppName) -> Call<Vec<Value>> {
        self.get(&path!("/v1/apps/{}/network_policies", app))
    }

    /// Creates a network policy, or replaces the one with its id.
    pub fn put_policy(&self, app: &AppName, policy: &Value) -> Call<Value> {
        self.post(&path!("/v1/apps/{}/network_policies", app), policy)
    }

    pub fn remove_policy(&self, app: &AppName, id: PolicyId) -> Call<()> {
        self.send(Method::DELETE, &path!("/v1/apps/{}/network_policies/{}", app, id), b"").done()
    }

    pub fn volumes(&self, app: &AppName) -> Call<Vec<VolumeJson>> {
        self.get(&path!("/v1/apps/{}/volumes", app))
    }

    pub fn volume(&self, app: &AppName, id: &VolumeId) -> Call<VolumeJson> {
        self.get(&path!("/v1/apps/{}/volumes/{}", app, id))
    }

    pub fn extend_volume(&self, app: &AppName, id: &VolumeId, size_gb: u32) -> Call<()> {
        let body = serde_json::json!({ "size_gb": size_gb });
        self.put::<serde::de::IgnoredAny>(&path!("/v1/apps/{}/volumes/{}/extend", app, id), &body)
            .ignore_body()
    }

    pub fn destroy_volume(&self, app: &AppName, id: &VolumeId) -> Call<()> {
        self.send(Method::DELETE, &path!("/v1/apps/{}/volumes/{}", app, id), b"").done()
    }

    pub fn volume_snapshots(&self, app: &AppName, id: &VolumeId) -> Call<Vec<VolumeSnapshotJson>> {
        self.get(&path!("/v1/apps/{}/volumes/{}/snapshots", app, id))
    }

    pub fn create_volume_snapshot(&self, app: &AppName, id: &VolumeId) -> Call<VolumeSnapshotJson> {
        self.send(Method::POST, &path!("/v1/apps/{}/volumes/{}/snapshots", app, id), EMPTY).json()
    }

    /// Creates a volume. If the request names files to copy, the API responds after the copy.
    pub fn create_volume(&self, app: &AppName, request: &CreateVolume) -> Call<VolumeJson> {
        let has_source = request.snapshot_id.is_some() || request.source_volume_id.is_some();
        let extra = if has_source { VOLUME_COPY_TIMEOUT } else { Duration::ZERO };
        self.with_extra_time(extra).post(&path!("/v1/apps/{}/volumes", app), request)
    }

    pub fn machines(&self, app: &AppName) -> Call<MachineList> {
        self.send(Method::GET, &path!("/v1/apps/{}/machines", app), b"").read(|response| {
            let names =
                response.headers().get(UNKNOWN_NODES).map(|names| String::from_utf8_lossy(names.as_bytes()));
            let names = names.iter().flat_map(|names| names.split(',')).map(|name| name.trim().to_owned());
            Ok(MachineList { machines: parse(response)?, unknown_nodes: names.collect() })
        })
    }

    /// Destroys a Machine. With `force`, it may run, and its node may be unreachable.
    pub fn destroy_machine(&self, app: &AppName, machine: &dyn Display, force: bool) -> Call<()> {
        let query = if force { "?force=true" } else { "" };
        self.send(Method::DELETE, &(path!("/v1/apps/{}/machines/{}", app, machine) + query), b"").done()
    }

    /// Waits until a Machine reaches a state. The status is 408 after the timeout.
    pub fn wait(&self, app: &AppName, machine: &dyn Display, wait: Wait<'_>) -> Call<WaitResponse> {
        let mut path =
            path!("/v1/apps/{}/machines/{}/wait?timeout={}", app, machine, wait.timeout.as_secs().max(1));
        path.extend(wait.states.iter().map(|state| path!("&state={}", state)));
        path.extend(wait.version.map(|version| path!("&version={}", version)));
        path.extend(wait.after_event.map(|event| path!("&from_event_id={}", event)));
        self.get(&path)
    }
}
