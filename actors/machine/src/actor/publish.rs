//! Publishes the state of a Machine: to callers of the API, to the proxy, and to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use skein_clock as clock;
use skein_cluster::interface::NetworkMember;
use skein_cluster::{LastExit, LocalMachine, Upstream};
use skein_model::load::Slots;
use skein_model::machine::{MachineEvent, MachineState};
use skein_model::sixpn::PrivateAddress;

use crate::actor::live_machine::{LiveMachine, StartKind};
use crate::actor::pending_events::Change;
use crate::config::plan::Plan;
use crate::life::Source;
use crate::run::Run;
use crate::state::stored::MachineStatus;

impl LiveMachine {
    /// Adds an event, with the time of the exit if it has an `exit_event`. The caller publishes it.
    pub(super) fn add_event(&mut self, kind: &str, source: Source, mut request: Option<Value>) {
        let change = Change {
            kind,
            state: self.stored.state,
            source,
            details: request.as_ref(),
            error: self.lifecycle.error(),
        };
        self.pending_events
            .on_change(change, skein_events::now_us())
            .into_iter()
            .for_each(skein_events::emit);
        let timestamp = clock::unix_ms();
        let exit = request.as_mut().and_then(|request| request.get_mut("exit_event")?.as_object_mut());
        if let Some(exit) = exit {
            exit.insert("exited_at".to_owned(), clock::rfc3339(timestamp).into());
        }
        let event = MachineEvent {
            id: self.shared.new_version().to_string(),
            kind: kind.to_owned(),
            status: self.stored.state.to_string(),
            source: match source {
                Source::User => "user".to_owned(),
                Source::Proxy => "proxy".to_owned(),
                // Fly.io's program on each of its servers. Clients of the Machines API know this name.
                Source::Node => "flyd".to_owned(),
            },
            timestamp,
            request,
        };
        self.stored.push_event(event);
        self.saver.mark_changed();
    }

    /// Adds an event if the configuration names an image and its command runs without it.
    pub(super) fn report_unused_image(&mut self) {
        let config = &self.stored.config;
        if matches!(self.plan, Plan::Process { .. })
            && config.names_image()
            && self.stored.privileged.directory.is_none()
        {
            let reason = format!(
                "the command runs on the node's own files, not in {}; bring the image into the cluster first, or leave the \
                 command out",
                config.image
            );
            self.add_event("image_not_used", Source::Node, Some(serde_json::json!({ "error": reason })));
        }
    }

    pub(super) fn publish(&mut self) {
        self.publish_to_router();
        let is_healthy = self.run.as_ref().is_none_or(Run::is_healthy);
        self.measure_start(is_healthy);
        if self.stored.state == MachineState::Started && is_healthy {
            self.pending_events.on_ready(skein_events::now_us()).into_iter().for_each(skein_events::emit);
        }
        let view = MachineStatus {
            stored: self.stored.clone(),
            healthy: self.run.as_ref().is_none_or(Run::published_health),
            is_on_probation: self.run.as_ref().is_some_and(Run::is_on_probation),
            checks: self.run.as_ref().map(Run::check_statuses).unwrap_or_default(),
            error: self.lifecycle.error().map(str::to_owned),
            egress_error: self.egress_error.clone(),
            has_more_rights: self.run.as_ref().is_some_and(Run::has_more_rights),
        };
        let local = (self.stored.state != MachineState::Destroyed).then(|| self.local(is_healthy));
        self.shared.table.publish(&self.entry, view, local);
    }

    /// Applies the network policies that select the Machine. Every start is published before its process exists.
    fn publish_to_router(&self) {
        let stored = &self.stored;
        let node = &self.shared.config;
        // The process of the previous configuration still runs, and keeps the policies of that configuration.
        if stored.state == MachineState::Updating {
            return;
        }
        let address = PrivateAddress { network: stored.network, node: node.node, number: stored.number };
        let member = NetworkMember { app: stored.app, address, config: Arc::clone(&stored.config) };
        node.router.set_member(stored.id, (stored.state != MachineState::Destroyed).then_some(member));
    }

    /// Records how long a start or resumption took, once the Machine is started and healthy.
    fn measure_start(&mut self, is_healthy: bool) {
        if self.stored.state == MachineState::Started
            && is_healthy
            && let Some((kind, since)) = self.measured_start.take()
        {
            let took = clock::now().saturating_duration_since(since).as_millis();
            // 0 means an unknown time.
            let took = u32::try_from(took).unwrap_or(u32::MAX).max(1);
            match kind {
                StartKind::Start => self.stored.start_ms = took,
                StartKind::Resume => self.stored.resume_ms = took,
            }
            self.saver.mark_changed();
        }
    }

    /// The Machine as the proxy sees it.
    fn local(&self, healthy: bool) -> LocalMachine {
        let before = self.shared.table.local(self.stored.id);
        let state = self.stored.state;
        let cordoned = self.stored.cordoned;
        let since = before
            .as_ref()
            .filter(|before| (before.state, before.healthy, before.cordoned) == (state, healthy, cordoned))
            .map_or_else(clock::now, |before| before.since);
        LocalMachine {
            id: self.stored.id,
            app: self.stored.app,
            config: Arc::clone(&self.stored.config),
            state,
            healthy,
            cordoned,
            since,
            upstream: self
                .run
                .as_ref()
                .and_then(Run::upstream)
                .unwrap_or_else(|| Upstream::Loopback(BTreeMap::new())),
            slots: self.slots(),
            counters: Arc::clone(&self.entry.counters),
            last_exit: self.last_exit(),
            statics: self.run.as_ref().and_then(Run::statics),
        }
    }

    /// How the last process ended, from the newest exit event.
    fn last_exit(&self) -> Option<LastExit> {
        let exit = |event: &MachineEvent| {
            let exit = event.request.as_ref()?.get("exit_event")?;
            let is_out_of_memory = exit.get("oom_killed").and_then(Value::as_bool).unwrap_or(false);
            Some(LastExit { code: exit.get("exit_code")?.as_i64()?, is_out_of_memory })
        };
        self.stored.events.iter().find_map(exit)
    }

    /// The slots of the services. A service that was published before keeps its slots, which count its
    /// requests in flight.
    pub(super) fn slots(&self) -> Vec<Arc<Slots>> {
        let before = self.shared.table.local(self.stored.id);
        let mut known: Vec<_> = before
            .iter()
            .flat_map(|before| before.config.services.iter().zip(&before.slots))
            .map(|(service, slots)| ((service.internal_port, service.is_tcp()), Arc::clone(slots)))
            .collect();
        let mut slots_of = |key: (u16, bool)| {
            let index = known.iter().position(|(known, _)| *known == key)?;
            Some(known.swap_remove(index).1)
        };
        let services = &self.stored.config.services;
        services
            .iter()
            .map(|service| slots_of((service.internal_port, service.is_tcp())).unwrap_or_default())
            .collect()
    }
}
