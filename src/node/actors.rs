//! `skein node actors`: the tree of a node's supervisors and actors.

use skein_api_types::actors::{ActorStatus, ActorTreeJson};

use crate::out::Table;

/// One row for each supervisor, with its actors below it.
pub(super) fn table(tree: &ActorTreeJson) -> Table {
    let mut table = Table::new(&["ACTOR", "STATUS", "RESTARTS", "STATE"]);
    for supervisor in &tree.supervisors {
        let count = format!("actors: {}", supervisor.actors.len());
        table.row([&format!("supervisor {}", supervisor.name), supervisor.status.as_str(), "", &count]);
        for (index, actor) in supervisor.actors.iter().enumerate() {
            let branch = if index + 1 == supervisor.actors.len() { "└─" } else { "├─" };
            let name = format!("{branch} {}", actor.name);
            let restarts = actor.restarts.to_string();
            let status = match &actor.progress {
                Some(progress) if progress.is_stuck => "stuck",
                Some(progress) if progress.is_failing && actor.status == ActorStatus::Running => "failing",
                Some(_) | None => actor.status.as_str(),
            };
            table.row([&name, status, &restarts, &actor.state]);
        }
    }
    table
}
