//! Validates a configuration, and derives from it what a Machine runs: a command, an image, the sample
//! app, or an external server.

use std::collections::{BTreeMap, BTreeSet};

use skein_model::image::PinnedImage;
use skein_model::machine::{ImageRef, MachineConfig};
use skein_model::service::HandlerChain;

use super::image::ImageUsers;
use super::privileged::Privileged;
use crate::checks::check;
use crate::error::MachineError;
use crate::life::Settings;
use crate::protocol::Program;

/// The program or server of a Machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    Process {
        program: Program,
        args: Vec<String>,
        /// Environment variables of this process, besides those of the Machine.
        env: BTreeMap<String, String>,
    },
    Image(PinnedImage),
    /// A server that runs already, as `host:port`. The node starts no process.
    External(String),
}

impl Plan {
    /// Reads the plan from a configuration.
    ///
    /// # Errors
    /// [`MachineError::Invalid`] if the configuration names nothing that can run.
    pub fn of(config: &MachineConfig, privileged: &Privileged) -> Result<Self, MachineError> {
        if let Some(address) = &privileged.external {
            let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
            if port.and_then(|port| port.parse::<u16>().ok()).is_none_or(|port| port == 0) {
                return Err(MachineError::Invalid(format!(
                    "metadata.skein_external is {address:?}; it has to be host:port, for example 127.0.0.1:3000"
                )));
            }
            return Ok(Self::External(address.clone()));
        }
        if let Some(image) = config.pinned_image() {
            return Ok(Self::Image(image));
        }
        let image = ImageRef::parse(&config.image).repository;
        let process = config.processes.first();
        let env = process.map(|process| process.env.clone()).unwrap_or_default();
        let (program, args) = match command(config) {
            Some((name, args)) => (Program::Named(name), args),
            None if image == "skein/hello" || image == "flyio/hellofly" => {
                (Program::Own, vec!["hello".to_owned()])
            }
            None if image == skein_model::machine::COMMAND_IMAGE || image.is_empty() => {
                return Err(MachineError::Invalid(
                    "there is no command to run; give one after -- (init.exec in the API), or the image skein/hello"
                        .into(),
                ));
            }
            None => {
                return Err(MachineError::Invalid(format!(
                    "image {image:?} can't be run until every node has a version that stores images; give the command to \
                     run after -- (init.exec in the API), or use the image skein/hello"
                )));
            }
        };
        Ok(Self::Process { program, args, env })
    }
}

/// The command line: `init.exec`, otherwise `init.entrypoint` and `init.cmd`, otherwise those of the first
/// process.
fn command(config: &MachineConfig) -> Option<(String, Vec<String>)> {
    let init = &config.init;
    let of_process =
        config.processes.first().map(|process| (&process.exec, &process.entrypoint, &process.cmd));
    let lines = [Some((&init.exec, &init.entrypoint, &init.cmd)), of_process].into_iter().flatten();
    let mut lines = lines
        .flat_map(|(exec, entrypoint, cmd)| [exec.clone(), [entrypoint.as_slice(), cmd.as_slice()].concat()]);
    let line = lines.find(|line| !line.is_empty())?;
    let (name, args) = line.split_first()?;
    Some((name.clone(), args.to_vec()))
}

/// Validates all parts of a configuration that have an effect on the Machine's node.
///
/// # Errors
/// [`MachineError::Invalid`] names the key. [`MachineError::Precondition`] means that this node can't start
/// processes as the user `nobody`. The processes of an organization's configuration always run as that user.
pub fn validate(config: &MachineConfig, privileged: &Privileged) -> Result<(Plan, Settings), MachineError> {
    let plan = Plan::of(config, privileged)?;
    let settings = Settings::of(config).map_err(MachineError::Invalid)?;
    for service in &config.services {
        if service.internal_port == 0 && !matches!(plan, Plan::External(_)) {
            return Err(MachineError::Invalid(
                "services.internal_port is 0; name the port the app listens on".into(),
            ));
        }
        for port in &service.ports {
            HandlerChain::parse(&port.handlers).map_err(|error| MachineError::Invalid(error.to_string()))?;
        }
    }
    check::specs(config)?;
    match &plan {
        Plan::Process { program: Program::Named(name), .. } if name.is_empty() => {
            return Err(MachineError::Invalid("the command's name is empty".into()));
        }
        Plan::Process { .. } => check_texts(config).and_then(|()| privileged.run_as().map(drop))?,
        Plan::Image(image) => {
            check_texts(config).and_then(|()| ImageUsers::of(image, privileged).map(drop))?
        }
        Plan::External(_) => {}
    }
    Ok((plan, settings))
}

/// Checks that the kernel can pass the command and the environment to a process.
fn check_texts(config: &MachineConfig) -> Result<(), MachineError> {
    let words: Vec<String> =
        command(config).into_iter().flat_map(|(name, args)| args.into_iter().chain([name])).collect();
    let pairs =
        config.env.iter().chain(config.processes.first().into_iter().flat_map(|process| &process.env));
    if words.iter().chain(pairs.clone().flat_map(|(key, value)| [key, value])).any(|text| text.contains('\0'))
    {
        return Err(MachineError::Invalid("the command or its environment contains a zero byte".into()));
    }
    match pairs.clone().find(|(key, _)| key.is_empty() || key.contains('=')) {
        Some((key, _)) => Err(MachineError::Invalid(format!("{key:?} can't name an environment variable"))),
        None => Ok(()),
    }
}

/// The internal port of a Machine whose configuration names none. Its process gets a loopback port all the
/// same, since otherwise two such Machines would listen on the same default port.
pub const NO_PORT: u16 = 0;

/// The maximum number of ports of one UDP range for which a process without a network of its own gets a port.
const MAX_UDP_RANGE: usize = 100;

/// The internal ports of a Machine, that of the first TCP service first. [`NO_PORT`] if there are none, so
/// the list is never empty. A UDP service has the same internal ports as public ones.
pub fn internal_ports(config: &MachineConfig) -> Vec<u16> {
    let mut seen = BTreeSet::new();
    let services =
        config.services.iter().filter(|service| service.is_tcp()).map(|service| service.internal_port);
    let checked = config.services.iter().flat_map(|service| &service.checks).filter_map(|check| check.port);
    let reported = config.checks.values().filter_map(|check| check.port);
    let udp_services = config.services.iter().filter(|service| service.is_udp());
    let udp_ports =
        udp_services.flat_map(|service| &service.ports).flat_map(|port| port.range().take(MAX_UDP_RANGE));
    let named = services.chain(udp_ports).chain(checked).chain(reported);
    let ports: Vec<u16> = named.filter(|port| *port != NO_PORT && seen.insert(*port)).collect();
    if ports.is_empty() { vec![NO_PORT] } else { ports }
}

/// The internal ports of the TCP services of a Machine.
pub fn tcp_ports(config: &MachineConfig) -> Vec<u16> {
    let tcp = config.services.iter().filter(|service| service.is_tcp());
    let ports: BTreeSet<u16> = tcp.map(|service| service.internal_port).collect();
    ports.into_iter().filter(|port| *port != NO_PORT).collect()
}

/// The environment variables of a process that are not in its configuration. A later source replaces an
/// earlier one. The variables of the configuration come between `chosen` and `secrets`.
#[derive(Debug, Clone)]
pub struct EnvironmentSources<'a> {
    /// `PATH`, `LANG` and `TZ` of the node.
    pub inherited: &'a BTreeMap<String, String>,
    /// `PATH` and `HOME` for the directory that the operator chose.
    pub chosen: &'a BTreeMap<String, String>,
    /// The secrets of the app, which replace variables of the same name in the configuration.
    pub secrets: BTreeMap<String, String>,
    /// The variables of the platform, such as `FLY_REGION`.
    pub platform: &'a [(&'static str, String)],
    /// Each internal port (or [`NO_PORT`]) with its loopback port. Empty for a Machine with a network of its
    /// own.
    pub ports: &'a [(u16, u16)],
}

/// The whole environment of a process. `PORT` and the platform's variables have the highest precedence,
/// because a Machine without a network of its own learns only from them where to listen.
pub fn environment(
    config: &MachineConfig,
    process: &BTreeMap<String, String>,
    sources: EnvironmentSources<'_>,
) -> BTreeMap<String, String> {
    let mut env = sources.inherited.clone();
    env.insert("HOME".into(), "/tmp".into());
    env.extend(sources.chosen.clone());
    env.extend(config.env.clone());
    env.extend(process.clone());
    env.extend(sources.secrets);
    env.extend(sources.platform.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
    for (index, (internal, loopback)) in sources.ports.iter().enumerate() {
        if index == 0 {
            env.insert("PORT".into(), loopback.to_string());
        }
        if *internal != NO_PORT {
            env.insert(format!("SKEIN_PORT_{internal}"), loopback.to_string());
        }
    }
    env
}

#[cfg(test)]
mod tests;
