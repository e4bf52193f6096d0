//! Detects Machines whose app was destroyed.

use skein_model::facts::Facts;
use skein_model::id::AppId;
use skein_model::machine::MachineState;
use skein_model::record::MachineRecord;

/// Whether a Machine must be destroyed because its app no longer exists.
///
/// `facts` must be at least as new as the Machine, since its app may otherwise be missing from them.
pub(crate) fn is_orphan(machine: &MachineRecord, facts: &Facts) -> bool {
    !matches!(machine.state, MachineState::Destroying | MachineState::Destroyed)
        && is_destroyed_app(machine.app, facts)
}

/// Whether an app was destroyed. `facts` must be at least as new as the caller's knowledge of the app.
pub(crate) fn is_destroyed_app(app: AppId, facts: &Facts) -> bool {
    // An app that is older than the cluster was never in this registry. The cluster was created again on a
    // disk that still had Machines of the old cluster, and these may be the only copy of their data.
    let created_ms = facts.settings().map(|settings| settings.cluster.timestamp_ms());
    let of_this_cluster = created_ms.is_some_and(|created| created <= app.0.timestamp_ms());
    of_this_cluster && facts.app(app).is_none()
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{Command, Fact, Proposal};
    use skein_testing as testing;
    use ulid::Ulid;

    use super::*;

    const CREATED_MS: u64 = 1_000;

    /// A cluster that was created at [`CREATED_MS`] and has this app.
    fn cluster_with(app: AppId) -> Facts {
        let settings =
            skein_model::facts::Settings { cluster: Ulid::from_parts(CREATED_MS, 1), ..testing::settings() };
        let mut facts = Facts::from_facts([Fact::Settings(settings)]);
        for (request, command) in [
            (1, Command::CreateOrg { id: testing::ORG, slug: "o".parse().unwrap(), name: String::new() }),
            (2, testing::create_app(app, "shop")),
        ] {
            facts.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
        }
        facts
    }

    fn machine_of(app: AppId, state: MachineState) -> MachineRecord {
        MachineRecord { app, state, ..testing::record(1) }
    }

    #[test]
    fn a_machine_is_orphaned_when_its_app_does_not_exist() {
        let shop = AppId(Ulid::from_parts(CREATED_MS + 1, 1));
        let deleted = AppId(Ulid::from_parts(CREATED_MS + 1, 2));
        let facts = cluster_with(shop);
        for state in [MachineState::Created, MachineState::Started, MachineState::Stopped] {
            assert!(!is_orphan(&machine_of(shop, state), &facts));
            assert!(is_orphan(&machine_of(deleted, state), &facts));
        }
        assert!(!is_orphan(&machine_of(deleted, MachineState::Destroying), &facts), "it is being destroyed");
    }

    #[test]
    fn a_machine_is_kept_when_its_app_cannot_have_been_in_this_registry() {
        let older = machine_of(AppId(Ulid::from_parts(CREATED_MS - 1, 1)), MachineState::Started);
        let facts = cluster_with(AppId(Ulid::from_parts(CREATED_MS, 1)));
        assert!(!is_orphan(&older, &facts), "the app is older than the cluster");
        assert!(!is_orphan(&older, &Facts::default()), "this registry has received no facts yet");
    }
}
