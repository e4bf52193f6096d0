//! The calls for the operation of servers: checks, addresses, the wildcard, keys and backups.

use std::net::SocketAddr;

use http::Method;
use ipnet::IpNet;
use skein_api_types::backups::{
    BACKUP_TIMEOUT, BackupJson, BackupPlanJson, BackupStore, RestoreBackup, RestoredJson, SetBackupPlan,
    StoredVolumeJson, VerifiedJson, VerifyBackup,
};
use skein_api_types::certificates::{CertificateDetail, CustomCertificate};
use skein_api_types::ips::{AddedPool, ChangePool, PoolList, ReachJson};
use skein_api_types::servers::{
    HandOver, HoldingJson, HoldingKind, LinkCheckJson, ProbeJson, ProbePort, RotatedJson, ServerSettingsJson,
};
use skein_api_types::volumes::VolumeCopyJson;
use skein_model::{AppName, NodeName, VolumeId};

use crate::call::Call;
use crate::client::{Client, EMPTY, json};
use crate::path;

impl Client {
    /// Returns once the node has made a change of the cluster store, and applied it.
    pub fn catch_up(&self, node: &NodeName) -> Call<()> {
        self.send(Method::POST, &path!("/skein/v1/nodes/{}/catch_up", node), EMPTY).done()
    }

    pub fn volume_copies(&self) -> Call<Vec<VolumeCopyJson>> {
        self.get("/skein/v1/volume_copies")
    }

    /// What the cluster would lose with the node.
    pub fn holdings(&self, node: &NodeName) -> Call<Vec<HoldingJson>> {
        self.get(&path!("/skein/v1/nodes/{}/holdings", node))
    }

    pub fn hand_over(&self, node: &NodeName, kind: HoldingKind) -> Call<()> {
        self.with_extra_time(BACKUP_TIMEOUT)
            .send(Method::POST, &path!("/skein/v1/nodes/{}/hand_over", node), &json(&HandOver { kind }))
            .done()
    }

    /// Has a node test its ways to all others.
    pub fn check_node(&self, node: &NodeName) -> Call<Vec<LinkCheckJson>> {
        self.send(Method::POST, &path!("/skein/v1/nodes/{}/check", node), EMPTY).json()
    }

    /// Has a node send probes to a UDP port.
    pub fn probe(&self, from: &NodeName, address: SocketAddr) -> Call<ProbeJson> {
        self.post(&path!("/skein/v1/nodes/{}/probe", from), &ProbePort { address })
    }

    /// A sentence for each key of a node's `node.toml` that has no effect.
    pub fn ignored_settings(&self, node: &NodeName) -> Call<Vec<String>> {
        self.get(&path!("/skein/v1/nodes/{}/ignored_settings", node))
    }

    /// Where clients reach the ports of an app. The list is empty in a testbed, and for a private app.
    pub fn reach(&self, app: &AppName) -> Call<Vec<ReachJson>> {
        self.get(&path!("/skein/v1/apps/{}/reach", app))
    }

    pub fn pools(&self) -> Call<PoolList> {
        self.get("/skein/v1/address_pools")
    }

    pub fn add_pool(&self, network: IpNet) -> Call<AddedPool> {
        self.post("/skein/v1/address_pools/add", &ChangePool { network })
    }

    pub fn remove_pool(&self, network: IpNet) -> Call<PoolList> {
        self.post("/skein/v1/address_pools/remove", &ChangePool { network })
    }

    pub fn wildcard(&self) -> Call<CertificateDetail> {
        self.get("/skein/v1/wildcard")
    }

    /// Orders the wildcard of the base domain, or retries that.
    pub fn order_wildcard(&self) -> Call<CertificateDetail> {
        self.send(Method::POST, "/skein/v1/wildcard/acme", EMPTY).json()
    }

    pub fn import_wildcard(&self, request: &CustomCertificate) -> Call<CertificateDetail> {
        self.post("/skein/v1/wildcard/custom", request)
    }

    /// `source` is `custom`, `acme`, or empty for both certificates.
    pub fn remove_wildcard(&self, source: &str) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/wildcard?source={}", source), b"").done()
    }

    pub fn server_settings(&self) -> Call<ServerSettingsJson> {
        self.send(Method::POST, "/skein/v1/server_settings", EMPTY).json()
    }

    pub fn rotate_keys(&self) -> Call<RotatedJson> {
        self.send(Method::POST, "/skein/v1/keys/rotate", EMPTY).json()
    }

    /// The status is 404 if the cluster makes no backups.
    pub fn backup_plan(&self) -> Call<BackupPlanJson> {
        self.get("/skein/v1/backups/plan")
    }

    pub fn set_backup_plan(&self, change: &SetBackupPlan) -> Call<BackupPlanJson> {
        self.put("/skein/v1/backups/plan", change)
    }

    /// The backups in a store, by default in the cluster's own.
    pub fn backups(&self, store: Option<&BackupStore>) -> Call<Vec<BackupJson>> {
        store.map_or_else(
            || self.get("/skein/v1/backups"),
            |store| self.post("/skein/v1/backups/search", store),
        )
    }

    pub fn create_backup(&self) -> Call<BackupJson> {
        self.with_extra_time(BACKUP_TIMEOUT).send(Method::POST, "/skein/v1/backups", EMPTY).json()
    }

    pub fn verify_backup(&self, request: &VerifyBackup) -> Call<VerifiedJson> {
        self.with_extra_time(BACKUP_TIMEOUT).post("/skein/v1/backups/verify", request)
    }

    pub fn stored_volumes(&self, request: &VerifyBackup) -> Call<Vec<StoredVolumeJson>> {
        self.post("/skein/v1/backups/contents", request)
    }

    pub fn forget_lost_volume(&self, id: &VolumeId) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/backups/volumes/{}", id), b"").done()
    }

    pub fn restore_backup(&self, request: &RestoreBackup) -> Call<RestoredJson> {
        self.with_extra_time(BACKUP_TIMEOUT).post("/skein/v1/backups/restore", request)
    }
}
