//! A Machine as its node keeps it, in memory and in the store.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use skein_clock as clock;
use skein_cluster::configs::hash_of;
use skein_model::machine::{CheckStatus, MachineConfig, MachineEvent, MachineJson, MachineState};
use skein_model::{
    AppId, AppName, ConfigHash, MachineId, NetworkId, NodeName, NodeNumber, RegionCode, VersionId, sixpn,
};

use super::row::{Adoptable, Row, RowV1};
use crate::config::privileged::Privileged;
use crate::life::Desired;

/// The table of Machines; the key is the Machine's id.
pub(crate) const TABLE: &str = "machines";
pub const KEPT_EVENTS: usize = 50;

/// A Machine, with everything that survives a restart of the node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StoredMachine {
    pub(crate) id: MachineId,
    pub(crate) app: AppId,
    pub(crate) app_name: AppName,
    pub(crate) network: NetworkId,
    pub(crate) name: String,
    /// The Machine's number on its node, which is part of its private address.
    pub(crate) number: u32,
    pub(crate) config: Arc<MachineConfig>,
    pub(crate) config_json: Bytes,
    pub(crate) privileged: Privileged,
    pub(crate) hash: ConfigHash,
    pub(crate) version: VersionId,
    pub(crate) desired: Desired,
    pub(crate) state: MachineState,
    pub(crate) cordoned: bool,
    pub(crate) created_ms: u64,
    /// When the configuration last changed, in milliseconds since 1970.
    pub(crate) updated_ms: u64,
    /// When the state or the cordon last changed, in milliseconds since 1970.
    pub(crate) changed_ms: u64,
    /// How long the last start took, in milliseconds, as in [`skein_model::record::MachineRecord`].
    pub(crate) start_ms: u32,
    /// The same for the last resumption.
    pub(crate) resume_ms: u32,
    /// The newest first.
    pub(crate) events: VecDeque<MachineEvent>,
    /// The process that a restarted node can take over.
    pub(crate) adopt: Option<Adoptable>,
}

impl StoredMachine {
    pub(crate) fn row(&self) -> Result<Row, serde_json::Error> {
        let first = RowV1 {
            id: self.id,
            app: self.app,
            app_name: self.app_name.clone(),
            network: self.network,
            name: self.name.clone(),
            number: self.number,
            config: String::from_utf8_lossy(&self.config_json).into_owned(),
            version: self.version,
            desired: self.desired,
            state: self.state,
            cordoned: self.cordoned,
            created_ms: self.created_ms,
            updated_ms: self.updated_ms,
            changed_ms: self.changed_ms,
            start_ms: self.start_ms,
            resume_ms: self.resume_ms,
            events: serde_json::to_string(&self.events)?,
            adopt: self.adopt.clone(),
        };
        Ok(Row { first, privileged: self.privileged.clone() })
    }

    pub(crate) fn from_row(row: Row) -> Result<Self, serde_json::Error> {
        let Row { first: row, privileged } = row;
        let config = MachineConfig::from_json(row.config.as_bytes())?;
        let config_json = Bytes::from(row.config);
        Ok(Self {
            id: row.id,
            app: row.app,
            app_name: row.app_name,
            network: row.network,
            name: row.name,
            number: row.number,
            hash: hash_of(&config_json),
            config: Arc::new(config),
            config_json,
            privileged,
            version: row.version,
            desired: row.desired,
            state: row.state,
            cordoned: row.cordoned,
            created_ms: row.created_ms,
            updated_ms: row.updated_ms,
            changed_ms: row.changed_ms,
            start_ms: row.start_ms,
            resume_ms: row.resume_ms,
            events: serde_json::from_slice(row.events.as_bytes())?,
            adopt: row.adopt,
        })
    }

    /// Adds an event, and removes the oldest one if there are more than [`KEPT_EVENTS`].
    pub(crate) fn push_event(&mut self, event: MachineEvent) {
        self.events.truncate(KEPT_EVENTS - 1);
        self.events.push_front(event);
    }
}

/// The state of a Machine that callers can read.
#[derive(Debug, Clone)]
pub(crate) struct MachineStatus {
    pub(crate) stored: StoredMachine,
    /// The health that is published to other nodes.
    pub(crate) healthy: bool,
    /// Whether a check that decides routing has not passed often enough since its last failure.
    pub(crate) is_on_probation: bool,
    pub(crate) checks: Vec<CheckStatus>,
    /// The last error of a Machine that does not run as it should.
    pub(crate) error: Option<String>,
    pub(crate) egress_error: Option<String>,
    /// Whether a process runs that has more rights than the organization.
    pub(crate) has_more_rights: bool,
}

impl MachineStatus {
    pub(crate) fn json(&self, node: NodeNumber, node_name: &NodeName, region: RegionCode) -> MachineJson {
        let stored = &self.stored;
        MachineJson {
            id: stored.id,
            name: stored.name.clone(),
            state: stored.state,
            region,
            instance_id: stored.version,
            private_ip: sixpn::machine(stored.network, node, stored.number).to_string(),
            config: MachineConfig::clone(&stored.config),
            image_ref: stored.config.image_ref(),
            created_at: clock::rfc3339(stored.created_ms),
            updated_at: clock::rfc3339(stored.updated_ms),
            events: stored.events.iter().cloned().collect(),
            checks: self.checks.clone(),
            host_status: "ok".into(),
            cordoned: stored.cordoned,
            node: Some(node_name.clone()),
            start_ms: stored.start_ms,
            resume_ms: stored.resume_ms,
            user: stored.privileged.user.clone(),
            error: self.error.clone(),
            egress_error: self.egress_error.clone(),
            pull: None,
        }
    }
}

#[cfg(test)]
pub(crate) fn sample(config: &str) -> StoredMachine {
    let config: MachineConfig = serde_json::from_str(config).unwrap();
    let (config_json, hash) = skein_cluster::configs::canonical(&config).unwrap();
    StoredMachine {
        id: MachineId::from_bits(1),
        app: AppId(ulid::Ulid(2)),
        app_name: "a".parse().unwrap(),
        network: NetworkId(3),
        name: "m".into(),
        number: 4,
        config: Arc::new(config),
        config_json,
        privileged: Privileged::default(),
        hash,
        version: VersionId(ulid::Ulid(5)),
        desired: Desired::Started,
        state: MachineState::Created,
        cordoned: false,
        created_ms: 6,
        updated_ms: 7,
        changed_ms: 8,
        start_ms: 9,
        resume_ms: 10,
        events: VecDeque::new(),
        adopt: None,
    }
}

#[cfg(test)]
mod tests {
    use skein_model::codec;
    use skein_model::codec::Format;

    use super::super::row::{RowV2, RowV3};
    use super::*;

    fn event(number: usize) -> MachineEvent {
        MachineEvent {
            id: number.to_string(),
            kind: "start".into(),
            status: "started".into(),
            source: "flyd".into(),
            timestamp: 1,
            request: Some(serde_json::json!({"exit_event": {"exit_code": 1}})),
        }
    }

    #[test]
    fn row_round_trip_keeps_unknown_keys() {
        let mut stored =
            sample(r#"{"image":"skein/hello","mounts":[{"path":"/d"}],"services":[{"internal_port":80}]}"#);
        stored.push_event(event(1));
        stored.adopt = Some(Adoptable { path: "/x".into(), secret: [1; 32], ports: vec![(1, 2)] });
        let bytes = codec::encode(&stored.row().unwrap());
        assert_eq!(StoredMachine::from_row(codec::decode(&bytes).unwrap()).unwrap(), stored);
    }

    /// Otherwise a Machine that an operator had run as another user would start as nobody after the upgrade.
    #[test]
    fn row_of_version_1_keeps_the_user_and_the_external_address() {
        const FIRST: Format<RowV1> = Format::new("stored Machine");
        let config = r#"{"metadata":{"skein_user":"root","skein_external":"db:5432","skein_folder":"/"}}"#;
        let bytes = FIRST.encode(&sample(config).row().unwrap().first);
        let stored = StoredMachine::from_row(codec::decode(&bytes).unwrap()).unwrap();
        let user = Some("root".into());
        let external = Some("db:5432".into());
        let privileged = Privileged { user, external, has_unknown_author: true, ..Privileged::default() };
        assert_eq!(stored, StoredMachine { privileged, ..sample(config) });
    }

    #[test]
    fn row_of_version_2_keeps_the_user_and_the_external_address() {
        const SECOND: Format<RowV2> = Format::with_older_versions("stored Machine", 2, |_, _| None);
        let first = sample("{}").row().unwrap().first;
        let row = RowV2 { first, user: Some("root".into()), external: None };
        let stored = StoredMachine::from_row(codec::decode(&SECOND.encode(&row)).unwrap()).unwrap();
        let privileged = Privileged { user: Some("root".into()), ..Privileged::default() };
        assert_eq!(stored, StoredMachine { privileged, ..sample("{}") });
    }

    #[test]
    fn row_of_version_3_keeps_all_settings_of_the_operator() {
        const THIRD: Format<RowV3> = Format::with_older_versions("stored Machine", 3, |_, _| None);
        let user = Some("root".to_owned());
        let directory = Some("/srv".into());
        let path = Some("/bin".to_owned());
        let second = RowV2 { first: sample("{}").row().unwrap().first, user: user.clone(), external: None };
        let row = RowV3 { second, directory: Clone::clone(&directory), path: path.clone(), is_changed: true };
        let stored = StoredMachine::from_row(codec::decode(&THIRD.encode(&row)).unwrap()).unwrap();
        assert_eq!(
            stored.privileged,
            Privileged { user, directory, path, is_changed: true, ..Privileged::default() }
        );
    }

    #[test]
    fn events_are_newest_first_and_bounded() {
        let mut stored = sample("{}");
        for number in 0..KEPT_EVENTS + 7 {
            stored.push_event(event(number));
        }
        assert_eq!(stored.events.len(), KEPT_EVENTS);
        assert_eq!(stored.events[0].id, (KEPT_EVENTS + 6).to_string());
    }

    #[test]
    fn api_json_has_the_private_address_and_rfc_3339_times() {
        let view = MachineStatus {
            stored: sample("{}"),
            healthy: true,
            checks: vec![],
            error: None,
            egress_error: None,
            has_more_rights: false,
            is_on_probation: false,
        };
        let json = view.json(NodeNumber(9), &"iad-1".parse().unwrap(), "iad".parse().unwrap());
        assert_eq!(json.private_ip, "fdaa:0:3:0:9:0:4:2");
        assert_eq!(json.created_at, "1970-01-01T00:00:00.006Z");
    }
}
