//! Checks and runs the steps of scenarios, which are command lines, in this process.

use anyhow::{anyhow, bail};
use clap::Parser as _;
use tokio_util::sync::CancellationToken;

use crate::chaos::run::Interpreter;
use crate::ctx::Ctx;
use crate::machines::MachinesCommand;
use crate::node::NodeCommand;
use crate::{Cli, Verb, call, out, runtime};

pub(crate) const INTERPRETER: Interpreter = Interpreter { check: check_command, run };

/// Whether a command can be part of a scenario: it is valid, ends by itself, and changes a running cluster or asks its
/// DNS servers.
fn check_command(words: &[String]) -> anyhow::Result<()> {
    match parse(words)? {
        Verb::Machines(MachinesCommand::Exec(_)) => {
            bail!("a command in a Machine is written with `exec` and `machine`")
        }
        Verb::Certs(crate::certs::CertsCommand::Trust(_))
        | Verb::Node(NodeCommand::Run(_) | NodeCommand::Recover(_) | NodeCommand::BirdConfig(_)) => {
            bail!("it does not act on a running cluster, or not for its effect there")
        }
        Verb::Deploy(_)
        | Verb::Backup(_)
        | Verb::Keys(_)
        | Verb::Telemetry(_)
        | Verb::Secrets(_)
        | Verb::Volumes(_)
        | Verb::Images(_)
        | Verb::Releases(_)
        | Verb::Scale(_)
        | Verb::Machines(_)
        | Verb::Apps(_)
        | Verb::Orgs(_)
        | Verb::Tokens(_)
        | Verb::Ips(_)
        | Verb::Policies(_)
        | Verb::Wireguard(_)
        | Verb::Certs(_)
        | Verb::Dig(_)
        | Verb::Node(_) => Ok(()),
        Verb::Chaos(_) => bail!("faults are written as [[fault]]"),
        Verb::Up(_)
        | Verb::Stop(_)
        | Verb::Down(_)
        | Verb::Run(_)
        | Verb::Launch(_)
        | Verb::Curl(_)
        | Verb::Dashboard
        | Verb::Server(_)
        | Verb::Login(_)
        | Verb::Logout { .. }
        | Verb::Context(_)
        | Verb::Logs(_)
        | Verb::Open(_)
        | Verb::Proxy(_)
        | Verb::Ssh(_)
        | Verb::Console(_)
        | Verb::Services(_)
        | Verb::Version
        | Verb::Snapshot(_)
        | Verb::Status(_)
        | Verb::Endpoint(_)
        | Verb::Checks(_)
        | Verb::Egress(_)
        | Verb::Networks(_)
        | Verb::Config(_)
        | Verb::Regions
        | Verb::Platform(_)
        | Verb::Doctor
        | Verb::Trace(_)
        | Verb::Traces(_)
        | Verb::Explain(_)
        | Verb::Top(_)
        | Verb::Completions(_)
        | Verb::Man(_) => {
            bail!("it changes nothing in a running cluster; use deploy, machines, node, secrets or the like")
        }
    }
}

fn parse(words: &[String]) -> anyhow::Result<Verb> {
    let line = std::iter::once("skein").chain(words.iter().map(String::as_str));
    Ok(Cli::try_parse_from(line).map_err(|error| anyhow!("{}", error.to_string().trim_end()))?.verb)
}

fn run(words: &[String], ctx: &Ctx, cancellation: &CancellationToken) -> anyhow::Result<()> {
    let verb = parse(words)?;
    let _muted = out::mute();
    runtime::single_thread()?.block_on(async {
        tokio::select! {
            result = call(verb, ctx) => result,
            () = cancellation.cancelled() => bail!("it was cancelled"),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_change_a_cluster_can_be_steps() {
        let check = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            check_command(&words).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(check("node restart iad-1"), Ok(()));
        assert_eq!(check("secrets set A=b -a hello"), Ok(()));
        assert!(check("up --detach").unwrap_err().contains("use deploy"));
        assert!(check("chaos inject kill iad-1").unwrap_err().contains("[[fault]]"));
        assert!(check("node restrt iad-1").unwrap_err().contains("restart"));
    }
}
