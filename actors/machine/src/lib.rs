//! Machines: their state, their processes, machine-init, and health checks.
//!
//! [`Machines`] is the handle, and each Machine has an actor. The modules form layers. Each imports only from
//! those below it:
//!
//! | module | what it does |
//! |---|---|
//! | [`autostop`] | starts and stops Machines for traffic |
//! | `machines` | the handle: the calls of the API, and queries |
//! | `actor` | the actor of one Machine: carries out what its lifecycle decides |
//! | `run` | one run: a process or an external server, with its checks |
//! | `state` | the stored Machines, the table of all Machines, and the messages of their actors |
//! | `volumes` | the directories of volumes |
//! | `processes` | the node's side of processes: starting `machine-init` processes, talking to them, commands, isolation |
//! | `log` | the output of Machines |
//! | `config` | the settings of callers, and their validation |
//! | [`checks`] | health checks |
//! | [`life`] | the lifecycle of a Machine, which is pure |
//! | [`init`] | the program that owns the processes of a Machine |
//! | [`protocol`], [`user_namespace`], `error`, `faults`, `proc_files` | shared by the other modules |

pub mod autostop;
pub mod checks;
pub mod init;
pub mod life;
pub mod protocol;
pub mod restart;
pub mod session;
pub mod user_namespace;

mod actor;
mod config;
mod error;
mod faults;
mod layers;
mod log;
mod machines;
mod proc_files;
mod processes;
mod run;
mod state;
mod volumes;

pub use config::telemetry::TelemetryReceiver;
pub use config::{
    ApiSocketDirectory, ApiSockets, AppSecrets, Create, EgressAddresses, InitProgram, MachinesConfig, Moves,
    OWN_PROGRAM, ProxyUrls, StartError, TrustedApps, Update, VolumeApps, files, limits, plan, privileged,
    validate,
};
pub use error::MachineError;
pub use init::machine_init_main;
pub use life::signal_number;
pub use log::{KEPT_BYTES, KEPT_LINES, LogLine};
pub use machines::{
    ExportedMachine, HeldVolume, LayerWatch, MAX_SNAPSHOTS, Machines, UnusedVolume, VolumeCopy,
    VolumeScratch, VolumeSnapshot, WaitFor,
};
pub use processes::commands::{
    CommandInput, CommandSession, Exec, Executed, MAX_OUTPUT as MAX_EXEC_OUTPUT,
    MAX_TIMEOUT as MAX_EXEC_TIMEOUT,
};
pub use processes::listing::{ListenSocket, ProcessStat};
pub use processes::{cgroups, isolation, unit_stop};
pub use run::APP_DIRECTORY;
pub use state::stored::KEPT_EVENTS;
