//! One run of a Machine: a process or an external server, from its start to its end, with its checks.

use std::sync::Arc;
use std::time::Instant;

use skein_clock as clock;
use skein_cluster::server_errors::ServerErrors;
use skein_cluster::statics::StaticFiles;
use skein_cluster::{BoxFuture, Upstream};
use skein_model::machine::CheckStatus;
use skein_routing::health::PublishedHealth;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::driver::{Driver, Prepared};
pub use self::image::APP_DIRECTORY;
pub(crate) use self::image::ImageSource;
pub(crate) use self::process::Origin;
use crate::checks::check::{self, CheckReport, Spec, Status};
use crate::checks::health_mark::HealthMark;
use crate::checks::{Triggers, run_check, wait_until_listening};
use crate::config::influence::{Secrets, has_more_rights};
use crate::config::plan::{self, Plan};
use crate::log::MachineLog;
use crate::processes::commands::CommandRunner;
use crate::processes::{listing, out_of_memory};
use crate::protocol::{Process, Program, ToInit};
use crate::state::host::MachineHost;
use crate::state::message::Message;
use crate::state::row::Adoptable;
use crate::state::stored::StoredMachine;

mod driver;
mod external;
mod image;
mod process;

/// A run. Dropping it ends its checks; the process goes on until the tasks of [`Run::start`] are dropped,
/// too.
pub(crate) struct Run {
    pub(crate) number: u64,
    /// How a restarted node finds the process.
    pub(crate) adoptable: Option<Adoptable>,
    /// The user and the working directory of the process, for error messages.
    pub(crate) context: Option<String>,
    /// The result of [`out_of_memory::kill_count`] at the start of the process, or when this node adopted it.
    pub(crate) kills_at_start: Option<i64>,
    driver: Driver,
    checks: Vec<CheckResult>,
    /// Whether the process accepts connections, or did not in time.
    open: watch::Sender<bool>,
    health: PublishedHealth,
    health_mark: Option<HealthMark>,
    /// Whether the process is suspended. Its checks pause then.
    suspended: watch::Sender<bool>,
    _checks: DropGuard,
}

/// What is decided about a run before it starts.
pub(crate) struct RunStart {
    pub(crate) number: u64,
    pub(crate) origin: Origin,
    pub(crate) secrets: Secrets,
    pub(crate) server_errors: Arc<ServerErrors>,
}

/// The last result of a check.
struct CheckResult {
    spec: Spec,
    status: Status,
    output: String,
    is_on_probation: bool,
    /// When the status or the output last changed, in milliseconds since 1970.
    updated_ms: u64,
}

impl Run {
    /// Prepares a run. It starts with the returned tasks, which end with it.
    ///
    /// # Errors
    /// A message for the Machine's events.
    pub(crate) fn start(
        shared: &MachineHost,
        stored: &StoredMachine,
        plan: &Plan,
        log: &Arc<MachineLog>,
        RunStart { number, origin, secrets, server_errors }: RunStart,
        send: impl Fn(Message) + Clone + Send + Sync + 'static,
    ) -> Result<(Self, Vec<BoxFuture<'static, ()>>), String> {
        let specs = check::specs(&stored.config).map_err(|error| error.to_string())?;
        let report = {
            let send = send.clone();
            move |event| send(Message::Process(number, event))
        };
        let is_adopted = match &origin {
            Origin::Adopted(previous) | Origin::AdoptedOrNew(previous) => previous.is_waiting(),
            Origin::New => false,
        };
        let (prepared, ports) = match plan {
            Plan::Process { program, args, env } => {
                let command = process::Command { program, args, env, secrets: &secrets, image: None };
                let prepared = process::prepare(shared, stored, &command, log, origin, report)?;
                (prepared, plan::tcp_ports(&stored.config))
            }
            Plan::Image(pinned) => {
                let config = Arc::clone(&stored.config);
                let privileged = stored.privileged.clone();
                let image = ImageSource::new(shared, (stored.app, pinned.clone()), config, privileged);
                // The image completes the command.
                let command = process::Command {
                    program: &Program::Named(String::new()),
                    args: &[],
                    env: &stored
                        .config
                        .processes
                        .first()
                        .map(|process| process.env.clone())
                        .unwrap_or_default(),
                    secrets: &secrets,
                    image: Some(image.map_err(|error| error.to_string())?),
                };
                (
                    process::prepare(shared, stored, &command, log, origin, report)?,
                    plan::tcp_ports(&stored.config),
                )
            }
            // An external server runs already, so nothing waits for its ports.
            Plan::External(address) => (external::prepare(address, report), Vec::new()),
        };
        let Prepared { driver, adoptable, task, addresses } = prepared;
        let health_mark = adoptable.as_ref().map(|adoptable| HealthMark::beside(&adoptable.path));
        let was_healthy = is_adopted && health_mark.as_ref().is_some_and(|mark| mark.is_set);
        let first_status =
            |spec: &Spec| if was_healthy && spec.routing { Status::Passing } else { Status::Unknown };
        let token = CancellationToken::new();
        let mut tasks = vec![task];
        let mut add_check = |check: BoxFuture<'static, ()>| {
            let token = token.clone();
            tasks.push(Box::pin(async move {
                token.run_until_cancelled(check).await;
            }));
        };
        let (suspended, _) = watch::channel(false);
        let (open, _) = watch::channel(ports.is_empty());
        if !ports.is_empty() {
            let machine = stored.id;
            let send = send.clone();
            let sockets = move || async move {
                let listen_addresses = spawn_blocking(move || listing::listen_addresses(machine)).await;
                // After a failure the process counts as not listening.
                listen_addresses.unwrap_or_default()
            };
            add_check(Box::pin(wait_until_listening(
                ports,
                shared.config.listens_within,
                sockets,
                addresses.clone(),
                suspended.subscribe(),
                move |outcome| send(Message::Listening(number, outcome)),
            )));
        }
        for (index, spec) in specs.iter().enumerate() {
            let send = send.clone();
            let report = move |report| send(Message::Check { run: number, index, report });
            let suspended = suspended.subscribe();
            let triggers = Triggers {
                listening: open.subscribe(),
                faults: shared.faults.watch(stored.id),
                server_errors: Arc::clone(&server_errors),
            };
            let check =
                run_check(spec.clone(), first_status(spec), addresses.clone(), suspended, triggers, report);
            add_check(Box::pin(check));
        }
        let unprobed = |spec| CheckResult {
            status: first_status(&spec),
            spec,
            output: "waiting for the first probe".to_owned(),
            is_on_probation: false,
            updated_ms: clock::unix_ms(),
        };
        let context = match &driver {
            Driver::Process { command_runner, .. } if !matches!(plan, Plan::Image(_)) => {
                Some(describe_context(&command_runner.first_process))
            }
            Driver::Process { .. } | Driver::External(_) => None,
        };
        let mut run = Self {
            number,
            context,
            adoptable,
            kills_at_start: out_of_memory::kill_count(),
            driver,
            checks: specs.into_iter().map(unprobed).collect(),
            open,
            health: PublishedHealth::new(false),
            health_mark,
            suspended,
            _checks: token.drop_guard(),
        };
        run.health = PublishedHealth::new(run.is_healthy());
        run.mark_health(was_healthy || run.is_healthy());
        Ok((run, tasks))
    }

    /// Where the process is reached; `None` before that is known.
    pub(crate) fn upstream(&self) -> Option<Upstream> {
        match &self.driver {
            Driver::Process { upstream, .. } => Some(upstream.clone()),
            Driver::External(addresses) => addresses.borrow().clone(),
        }
    }

    pub(crate) fn statics(&self) -> Option<Arc<StaticFiles>> {
        let Driver::Process { statics, .. } = &self.driver else { return None };
        statics.clone()
    }

    /// Whether the Machine can get requests: its process accepts connections, or did not in time, and all
    /// checks that decide routing pass.
    pub(crate) fn is_healthy(&self) -> bool {
        let fails = |check: &CheckResult| check.spec.routing && check.status != Status::Passing;
        *self.open.borrow() && !self.checks.iter().any(fails)
    }

    pub(crate) fn is_on_probation(&self) -> bool {
        self.checks.iter().any(|check| check.is_on_probation)
    }

    /// The health that is published to other nodes.
    pub(crate) fn published_health(&self) -> bool {
        self.health.is_healthy()
    }

    /// Updates the published health, and returns whether it has changed.
    pub(crate) fn update_published_health(&mut self) -> bool {
        let is_healthy = self.is_healthy();
        let has_changed = self.health.observe(clock::now(), is_healthy);
        if has_changed {
            self.mark_health(is_healthy);
        }
        has_changed
    }

    pub(crate) fn mark_health(&mut self, is_healthy: bool) {
        self.health_mark.iter_mut().for_each(|mark| mark.set(is_healthy));
    }

    /// When to update the published health again, if no check changes before.
    pub(crate) fn next_health_update(&self) -> Option<Instant> {
        self.health.next_observation(self.is_healthy())
    }

    /// Notes that the process accepts connections, or did not in time.
    pub(crate) fn set_open(&self) {
        self.open.send_replace(true);
    }

    /// The name and the status of a check.
    pub(crate) fn check(&self, index: usize) -> Option<(&str, Status)> {
        self.checks.get(index).map(|check| (check.spec.name.as_str(), check.status))
    }

    pub(crate) fn set_check(&mut self, index: usize, report: CheckReport) {
        if let Some(check) = self.checks.get_mut(index) {
            check.status = report.status;
            check.output = report.output;
            check.is_on_probation = report.is_on_probation;
            check.updated_ms = clock::unix_ms();
        }
    }

    /// The results of the checks, for the API.
    pub(crate) fn check_statuses(&self) -> Vec<CheckStatus> {
        let status = |check: &CheckResult| CheckStatus {
            name: check.spec.name.clone(),
            status: check.status.as_str().to_owned(),
            output: check.output.clone(),
            updated_at: clock::rfc3339(check.updated_ms),
        };
        self.checks.iter().map(status).collect()
    }

    /// Sends the process a signal; `false` if there is no process.
    pub(crate) fn signal(&self, signal: i32) -> bool {
        let Driver::Process { command_runner, .. } = &self.driver else { return false };
        // When a Machine is stopped, further signals follow, and at last SIGKILL, which needs no queue.
        if let Err(error) = command_runner.orders.try_send(ToInit::Signal(signal)) {
            tracing::warn!(%error, signal, "a signal was not delivered to machine-init");
        }
        true
    }

    /// Suspends all processes and pauses the checks; `false` if there are no processes.
    pub(crate) fn suspend(&self) -> bool {
        self.suspended.send_replace(true);
        self.order_suspension(true)
    }

    /// Resumes all processes; `false` if there are none.
    pub(crate) fn resume(&self) -> bool {
        self.order_suspension(false)
    }

    /// Continues the checks, because the process runs again.
    pub(crate) fn resume_checks(&self) {
        self.suspended.send_replace(false);
    }

    /// Orders machine-init to suspend or to resume all processes; `false` if there are none.
    fn order_suspension(&self, is_suspended: bool) -> bool {
        let Driver::Process { suspension, .. } = &self.driver else { return false };
        suspension.send_replace(is_suspended);
        true
    }

    /// Starts commands beside the process; `None` if there is no process.
    pub(crate) fn command_runner(&self) -> Option<CommandRunner> {
        match &self.driver {
            Driver::Process { command_runner, .. } => Some(command_runner.clone()),
            Driver::External(_) => None,
        }
    }

    /// Whether there is a process, and it has more rights than the Machine's organization.
    pub(crate) fn has_more_rights(&self) -> bool {
        let Driver::Process { command_runner, .. } = &self.driver else { return false };
        has_more_rights(command_runner.first_process.run_as)
    }

    /// Kills all processes; `false` if there are none.
    pub(crate) fn kill(&self) -> bool {
        let Driver::Process { kill, .. } = &self.driver else { return false };
        kill.cancel();
        true
    }
}

/// Describes the user and the working directory of a process.
fn describe_context(process: &Process) -> String {
    let user = process.run_as.map_or_else(|| nix::unistd::geteuid().as_raw(), |user| user.uid);
    let name =
        nix::unistd::User::from_uid(user.into()).ok().flatten().map(|user| format!(" ({})", user.name));
    format!("it ran as user {user}{} in {}", name.unwrap_or_default(), process.dir.display())
}
