//! Carries out what the controller has decided.

use std::sync::Arc;

use skein_api_types::releases::Target;
use skein_model::AppId;
use skein_model::facts::Command;

use super::action::{Action, Repair};
use crate::error::RolloutError;
use crate::fleet::{FleetError, Host, LocalTask, Order};
use crate::history::{Entry, History};
use crate::record::AppReport;
use crate::run::Run;

/// Each action can be repeated, so the cluster store hears of it only afterwards.
pub(super) async fn act(host: impl Host, action: Action) -> Result<(), RolloutError> {
    let receipt = match action {
        Action::LocalTask(local_task) => {
            host.perform(local_task.clone()).await?;
            match local_task {
                LocalTask::Deferred(deferred) => {
                    Some(Command::EndDeferred { machine: deferred.machine, id: deferred.id })
                }
                LocalTask::RemoveFiles(id) => Some(Command::EndVolume { id }),
                LocalTask::DestroyOrphan(_)
                | LocalTask::Start(_)
                | LocalTask::StepIn { .. }
                | LocalTask::SetMetadata { .. }
                | LocalTask::Restart(_)
                | LocalTask::Stop(_)
                | LocalTask::Uncordon(_)
                | LocalTask::Sweep => None,
            }
        }
        Action::Restart(restart, local_tasks) => {
            for local_task in local_tasks {
                match host.perform(local_task).await {
                    Ok(()) | Err(FleetError::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Some(Command::SetDueRestart { restart, is_due: false })
        }
        Action::Repair { app, number, repairs } => return repair(&host, app, number, repairs).await,
        Action::Report { app, number, machines } => {
            Some(Command::ReportMachines { app, number, node: host.number(), machines })
        }
        Action::ReportMounts { app, number, mounts } => Some(Command::ReportMounts { app, number, mounts }),
        Action::Adopt(app) => {
            AppReport::of(&host.fleet(app, 0)).await?.adopt(&host.current_facts(), app, host.number())?
        }
        Action::Complain(error) => return Err(error.into()),
    };
    if let Some(command) = receipt {
        host.propose(command).await?;
    }
    Ok(())
}

/// Goes on after a failure, because each Machine that is repaired helps. Returns the first error.
async fn repair(
    host: &impl Host,
    app: AppId,
    number: u32,
    mut repairs: Vec<Repair>,
) -> Result<(), RolloutError> {
    let facts = host.current_facts();
    let (Some(known), Some(release)) = (facts.app(app), facts.app_release(app, number)) else {
        return Ok(());
    };
    let name = known.name.clone();
    let report = Arc::new(move |line| tracing::info!(app = %name, "{line}"));
    let run = Run::new(
        host.fleet(app, number),
        Target::default(),
        History::of(&facts, app)?.sources(release.by_operator).with_edits(&Entry::of(release)?.target),
        report,
    );
    repairs.sort_by_key(|repair| matches!(repair, Repair::Remove(..)));
    let mut result = Ok(());
    for repair in repairs {
        result = result.and(match repair {
            Repair::Update { wanted, starts } => run.update(wanted, starts, None).await.map(drop),
            Repair::Uncordon(machine) => {
                run.order(machine.id, &machine.node, Order::Uncordon).await.map_err(Into::into)
            }
            Repair::Remove(machine, role) => run.remove(&machine, role).await.map_err(Into::into),
        });
    }
    result
}
