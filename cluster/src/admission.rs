//! Admission: decides whether this node accepts a request for one of its Machines.
//!
//! The node that runs a Machine knows the Machine's exact state. It refuses a request before it reads the
//! body, and returns the reason and, if the Machine is full, its load. The code does no I/O; the edge and the
//! simulator both use it.

use std::sync::Arc;
use std::time::Instant;

use imbl::OrdMap;
use skein_model::load::Permit;
use skein_model::machine::MachineState;
use skein_model::wire::{RefuseReason, Refused, Target};
use skein_model::{AppId, MachineId, NodeNumber};

use crate::local::LocalMachine;

/// The maximum number of nodes that may have forwarded a request before this one.
pub const MAX_HOPS: u8 = 1;

/// An accepted request.
#[derive(Debug)]
pub struct Admission {
    pub machine: Arc<LocalMachine>,
    /// The index of the service in the Machine's configuration.
    pub service: usize,
    /// The slot of the request. Dropping the permit frees it.
    pub permit: Permit,
}

/// The properties of a request that decide on its admission.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionRequest {
    pub app: AppId,
    /// The public port, which identifies the service.
    pub port: u16,
    /// The requested Machine, or any Machine of the app.
    pub target: Target,
    /// The number of nodes that have forwarded the request.
    pub hops: u8,
    /// The edge node that holds the client's connection. If no slot is free, the next free slot can
    /// be reserved for it.
    pub edge: NodeNumber,
}

/// Accepts a request or connection for a Machine of this node: selects the Machine and takes a
/// slot.
///
/// # Errors
/// [`Refused`] with the reason. Nothing was sent to the Machine.
pub fn admit(
    machines: &OrdMap<MachineId, Arc<LocalMachine>>,
    request: AdmissionRequest,
    now: Instant,
) -> Result<Admission, Refused> {
    let AdmissionRequest { app, port, target, hops, edge } = request;
    let refuse = |reason| Refused { reason, age_ms: 0, load: 0 };
    if hops > MAX_HOPS {
        return Err(refuse(RefuseReason::Hops));
    }
    match target {
        Target::Machine(id) => {
            let machine = machines.get(&id).filter(|machine| machine.app == app);
            admit_to(machine.ok_or_else(|| refuse(RefuseReason::Unknown))?, port, edge, now)
        }
        Target::Any => {
            let mut candidates: Vec<_> = machines.values().filter(|machine| machine.app == app).collect();
            candidates.sort_by_key(|machine| load(machine, port));
            let mut refusal = refuse(RefuseReason::Unknown);
            for machine in candidates {
                match admit_to(machine, port, edge, now) {
                    Ok(admission) => return Ok(admission),
                    // A full Machine may soon have a free slot, so this reason takes precedence.
                    Err(refused) if refusal.reason != RefuseReason::Full => refusal = refused,
                    Err(_) => {}
                }
            }
            Err(refusal)
        }
    }
}

/// Returns the requests in flight divided by the soft limit, in millionths. Machines with a
/// lower value are tried first.
fn load(machine: &LocalMachine, port: u16) -> u64 {
    let Some((index, service, _)) = machine.config.tcp_service(port) else { return u64::MAX };
    let in_flight = machine.slots.get(index).map_or(0, |slots| slots.in_flight());
    u64::from(in_flight) * 1_000_000 / u64::from(service.limits().soft.max(1))
}

fn admit_to(
    machine: &Arc<LocalMachine>,
    port: u16,
    edge: NodeNumber,
    now: Instant,
) -> Result<Admission, Refused> {
    let age_ms = now.saturating_duration_since(machine.since).as_millis() as u64;
    let refuse = |reason, load| Refused { reason, age_ms, load };
    if machine.state != MachineState::Started {
        return Err(refuse(RefuseReason::Stopped, 0));
    }
    if machine.cordoned {
        return Err(refuse(RefuseReason::Cordoned, 0));
    }
    if !machine.healthy {
        return Err(refuse(RefuseReason::Unhealthy, 0));
    }
    let (index, service, _) =
        machine.config.tcp_service(port).ok_or_else(|| refuse(RefuseReason::NoService, 0))?;
    let slots = machine.slots.get(index).ok_or_else(|| refuse(RefuseReason::NoService, 0))?;
    match slots.acquire_for_edge(service.limits().hard, edge, now) {
        Some(permit) => Ok(Admission { machine: Arc::clone(machine), service: index, permit }),
        None => Err(Refused { reason: RefuseReason::Full, age_ms: 0, load: slots.in_flight() }),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skein_model::load::Slots;
    use skein_model::machine::MachineConfig;
    use ulid::Ulid;

    use super::*;
    use crate::local::Upstream;
    use skein_clock as clock;

    const WEB: AppId = AppId(Ulid(1));

    fn machine(id: u64, hard: u32) -> LocalMachine {
        let config = format!(
            r#"{{"image":"skein/hello","services":[{{"protocol":"tcp","internal_port":8080,
                "ports":[{{"port":80,"handlers":["http"]}}],
                "concurrency":{{"type":"requests","hard_limit":{hard}}}}}]}}"#
        );
        let config: MachineConfig = serde_json::from_str(&config).unwrap();
        LocalMachine {
            id: MachineId::from_bits(id),
            app: WEB,
            config: Arc::new(config),
            state: MachineState::Started,
            healthy: true,
            cordoned: false,
            since: clock::now(),
            upstream: Upstream::Loopback(BTreeMap::new()),
            slots: vec![Arc::new(Slots::default())],
            counters: Arc::default(),
            last_exit: None,
            statics: None,
        }
    }

    fn request(target: Target) -> AdmissionRequest {
        AdmissionRequest { app: WEB, port: 80, target, hops: 0, edge: NodeNumber(1) }
    }

    fn by_id(machines: Vec<LocalMachine>) -> OrdMap<MachineId, Arc<LocalMachine>> {
        machines.into_iter().map(|machine| (machine.id, Arc::new(machine))).collect()
    }

    /// The reason for which a Machine with one request in flight refuses another request.
    fn refusal(machine: LocalMachine, app: AppId, port: u16, hops: u8) -> RefuseReason {
        let _permit = machine.slots[0].try_acquire(None).unwrap();
        let target = Target::Machine(machine.id);
        let request = AdmissionRequest { app, port, target, hops, edge: NodeNumber(1) };
        let refused = admit(&by_id(vec![machine]), request, clock::now());
        let Refused { reason, load, .. } = refused.expect_err("the request must be refused");
        assert!(load == 1 || !reason.knows_load(), "edges would store {load} as the load: {reason:?}");
        reason
    }

    #[test]
    fn slots_are_limited_by_the_hard_limit_and_freed_on_drop() {
        let machines = by_id(vec![machine(1, 2)]);
        let take = || admit(&machines, request(Target::Machine(MachineId::from_bits(1))), clock::now());
        let first = take().unwrap();
        let second = take().unwrap();
        assert_eq!((first.permit.in_flight(), second.machine.id), (2, MachineId::from_bits(1)));
        let refused = take().unwrap_err();
        assert_eq!((refused.reason, refused.load), (RefuseReason::Full, 2));
        assert!(refused.reason.knows_load());
        drop(first);
        assert_eq!(take().unwrap().permit.in_flight(), 2);
    }

    #[test]
    fn refusal_has_its_reason() {
        let web = || machine(1, 9);
        assert_eq!(refusal(web(), AppId(Ulid(2)), 80, 0), RefuseReason::Unknown, "another app's Machine");
        assert_eq!(refusal(web(), WEB, 81, 0), RefuseReason::NoService);
        assert_eq!(refusal(web(), WEB, 80, MAX_HOPS + 1), RefuseReason::Hops);
        let stopped = LocalMachine { state: MachineState::Stopped, ..web() };
        assert_eq!(refusal(stopped, WEB, 80, 0), RefuseReason::Stopped);
        assert_eq!(refusal(LocalMachine { cordoned: true, ..web() }, WEB, 80, 0), RefuseReason::Cordoned);
        assert_eq!(refusal(LocalMachine { healthy: false, ..web() }, WEB, 80, 0), RefuseReason::Unhealthy);
    }

    #[test]
    fn least_loaded_machine_is_chosen_and_full_takes_precedence_as_reason() {
        let machines = by_id(vec![machine(1, 2), machine(2, 2)]);
        let any = || admit(&machines, request(Target::Any), clock::now());
        let admissions: Vec<_> = (0..4).map(|_| any().unwrap()).collect();
        let on_first =
            admissions.iter().filter(|admission| admission.machine.id == MachineId::from_bits(1)).count();
        assert_eq!(on_first, 2, "the requests are spread evenly");
        assert_eq!(any().unwrap_err().reason, RefuseReason::Full);
        let stopped = LocalMachine { state: MachineState::Stopped, ..machine(3, 2) };
        let full = machine(1, 1);
        let _permit = full.slots[0].try_acquire(None).unwrap();
        let machines = by_id(vec![full, stopped]);
        let refused = admit(&machines, request(Target::Any), clock::now()).unwrap_err();
        assert_eq!(refused.reason, RefuseReason::Full);
    }
}
