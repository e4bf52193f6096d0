//! `skein chaos`: injects faults into a testbed, heals them, and runs scenarios. A fault is written as words, such as
//! `kill iad-1`.

pub(crate) mod run;
pub(crate) mod shell;

use std::process::ExitCode;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use serde_json::json;
use skein_chaos::{ActiveJson, Fault, FaultCalls as _, InjectJson};
use skein_testbed::RESTART_TIMEOUT;

use super::ctx::Ctx;
use super::out::{self, Table};

/// The subcommands of `skein chaos`.
#[derive(Debug, Args)]
pub(crate) struct ChaosArgs {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Debug, Subcommand)]
enum ChaosCommand {
    /// Runs scenarios: faults under load, with a verdict
    Run(run::RunArgs),
    /// Tries the faults that matter and then random ones until the app fails, and writes the smallest scenario that shows it
    Explore(run::explore::ExploreArgs),
    /// Injects a fault
    #[command(after_help = "Faults:\n\
        \x20 kill NODE                         SIGKILL; healed by starting it again\n\
        \x20 pause NODE                        SIGSTOP; healed by SIGCONT\n\
        \x20 restart NODE                      drains, ends and starts it\n\
        \x20 drain NODE                        healed by taking it back into service\n\
        \x20 stall NODE                        its threads for requests are blocked, as in a deadlock\n\
        \x20 overload NODE 90%                 they are busy for so much of the time\n\
        \x20 freeze NODE                       its view of the cluster is not updated\n\
        \x20 age NODE 3650d                    the certificates of nodes appear so much older to it\n\
        \x20 clone NODE                        starts a copy of it, which has to be refused\n\
        \x20 restore NODE                      restarts it with a copy of its cluster store that is some seconds old\n\
        \x20 crash-actor NODE ACTOR            kills an actor that `skein node actors` lists; its first words are enough\n\
        \x20 skew NODE +5s                     its wall clock is ahead; with -5s it is behind\n\
        \x20 disk NODE full                    its databases cannot be written\n\
        \x20 disk NODE slow 200ms              each write to its databases takes longer\n\
        \x20 dns NODE dead                     the DNS servers for public names do not answer it\n\
        \x20 dns NODE slow 2s                  they answer it later\n\
        \x20 poison NODE                       it publishes a gossip value that nobody can read\n\n\
        \x20 crash MACHINE|APP [REGION]        SIGKILL to the process; with --for, it stays down so long\n\
        \x20 hang MACHINE|APP [REGION]         the processes stand still\n\
        \x20 slow MACHINE|APP [REGION] 90%     the processes stand still for so much of the time\n\
        \x20 fail-checks MACHINE|APP [REGION]  all health checks fail\n\
        \x20 expire HOST                       all edges present an expired certificate for HOST\n\n\
        \x20 partition PLACE [PLACE]           nothing passes; without a second place: to everyone\n\
        \x20 latency PLACE PLACE 200ms         each packet takes longer, each way; --jitter 20ms adds a random part\n\
        \x20 jitter PLACE PLACE 50ms           each packet takes up to so much longer\n\
        \x20 loss PLACE PLACE 10%              packets are lost; with --burst 8, about eight in a row\n\
        \x20 duplicate PLACE PLACE 10%         packets arrive twice\n\
        \x20 reorder PLACE PLACE 10%           packets overtake others\n\
        \x20 rate PLACE PLACE 1mbit            the link carries at most so much\n\
        \x20 reset PLACE PLACE                 breaks the TCP connections between Machines; with --for, new ones too\n\
        \x20 refuse PLACE PLACE                refuses new TCP connections between Machines\n\n\
        NODE is a node, a region, `random`, or `leader` for the node that leads the cluster store.\n\
        PLACE is a NODE, `everyone`, an app, a Machine, a host such as api.example.com or 192.0.2.1, or `outside` for all hosts.\n\
        db/replica is a process group. db@lhr, db@lhr-1, db@2 and db@random narrow an app or a group.\n\
        db:5432 and api.example.com:443 are one port. Commas make a list: partition iad,lhr nrt")]
    Inject(InjectArgs),
    /// Lists scenarios and active faults
    #[command(visible_alias = "ls")]
    List,
    /// Ends a fault, or all of them
    Heal {
        /// The id that `chaos list` shows, or `all`
        #[arg(default_value = "all")]
        id: String,
    },
}

#[derive(Debug, Args)]
#[command(override_usage = "skein chaos inject [OPTIONS] <WORDS>...")]
struct InjectArgs {
    /// The fault, for example: latency iad lhr 200ms
    #[arg(value_name = "WORDS")]
    kind: String,
    // The words are separate arguments, because one of them can begin with a hyphen: skew lhr-1 -5s. In a list
    // of words that permits this, clap would also take the options after them for words.
    #[arg(hide = true)]
    second: Option<String>,
    #[arg(hide = true, allow_hyphen_values = true)]
    third: Option<String>,
    #[arg(hide = true)]
    others: Vec<String>,
    /// Only packets from the first place to the second
    #[arg(long)]
    one_way: bool,
    /// Up to so much more latency, at random
    #[arg(long, value_name = "TIME")]
    jitter: Option<String>,
    /// With loss: the mean number of packets that are lost in a row
    #[arg(long, value_name = "PACKETS")]
    burst: Option<u64>,
    /// Decides what `random` stands for [default: another choice each time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Heals by itself after this time, for example 10s
    #[arg(long = "for", value_name = "TIME", value_parser = heal_after)]
    heal_after: Option<std::time::Duration>,
}

fn heal_after(text: &str) -> Result<std::time::Duration, String> {
    let time = skein_chaos::duration(text)?;
    if time.as_millis() == 0 { Err("it would heal at once: write 1ms or more".to_owned()) } else { Ok(time) }
}

impl InjectArgs {
    fn into_request(self) -> anyhow::Result<InjectJson> {
        let words = [Some(self.kind), self.second, self.third].into_iter().flatten().chain(self.others);
        let mut words = words.collect::<Vec<_>>().join(" ");
        if let Some(burst) = self.burst {
            words.push_str(&format!(" --burst {burst}"));
        }
        if let Some(jitter) = self.jitter {
            words.push_str(&format!(" --jitter {jitter}"));
        }
        if self.one_way {
            words.push_str(" --one-way");
        }
        let fault: Fault = words.parse().map_err(|error| anyhow!("{error}"))?;
        if fault.clone().lasting().is_momentary() && self.heal_after.is_some() {
            return Err(anyhow!("`{fault}` is over when it is done: leave --for out"));
        }
        Ok(InjectJson { fault, for_ms: self.heal_after.map(|time| time.as_millis() as u64), seed: self.seed })
    }
}

pub(crate) async fn run(
    args: ChaosArgs,
    ctx: &Ctx,
    interpreter: run::Interpreter,
) -> anyhow::Result<ExitCode> {
    match args.command {
        ChaosCommand::Run(args) => return Ok(run::run(args, ctx, interpreter).await),
        ChaosCommand::Explore(args) => return Ok(run::explore::run(args, ctx, interpreter).await),
        ChaosCommand::Inject(args) => {
            let inject = args.into_request()?;
            let active = ctx.client()?.with_extra_time(RESTART_TIMEOUT).inject(&inject).await?;
            if let Some(warning) = &active.warning {
                out::note(&format!("warning: this may have no effect: {warning}"));
            }
            if ctx.json {
                out::json(&active)?;
            } else if active.active {
                let ActiveJson { id, text, .. } = &active;
                out::note(&format!("{id}: {text}; `skein chaos heal {id}` ends it"));
            } else {
                out::note(&format!("{}: done", active.text));
            }
        }
        ChaosCommand::List => list(ctx).await?,
        ChaosCommand::Heal { id } => {
            let client = ctx.client()?.with_extra_time(RESTART_TIMEOUT);
            let healed = if id == "all" { client.heal_all().await? } else { vec![client.heal(&id).await?] };
            if ctx.json {
                return out::json(&healed).map(|()| ExitCode::SUCCESS);
            }
            for fault in &healed {
                out::note(&format!("{} healed: {}", fault.id, fault.text));
            }
            if healed.is_empty() {
                out::note("there was nothing to heal");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(ctx: &Ctx) -> anyhow::Result<()> {
    // Without a running cluster, the list of faults is empty.
    let faults: Vec<ActiveJson> = match ctx.client_if_running()? {
        Some(client) => client.faults().await?,
        None => Vec::new(),
    };
    let scenarios = run::list();
    if ctx.json {
        return out::json(&json!({ "scenarios": scenarios, "faults": faults }));
    }
    let mut table = Table::new(&["SCENARIO", "WHAT HAPPENS"]);
    for group in scenarios.chunk_by(|a, b| a.group == b.group) {
        let heading = group.first().map_or("", |scenario| scenario.group);
        table.row(["", ""]);
        table.row([heading, ""]);
        group.iter().for_each(|scenario| table.row([scenario.name, &scenario.title]));
    }
    table.print()?;
    out::note("\n`skein chaos run NAME` runs one, and `skein chaos run all` runs all of them");
    out::data("")?;
    if faults.is_empty() {
        out::note("no fault is active; `skein chaos inject --help` lists the faults");
        return Ok(());
    }
    let mut table = Table::new(&["ID", "FAULT", "HEALS IN"]);
    for fault in faults {
        let heals_in = fault.heals_in_ms.map(|ms| format!("{:.1} s", ms as f64 / 1e3)).unwrap_or_default();
        table.row([fault.id, fault.text, heals_in]);
    }
    table.print()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ChaosArgs,
    }

    fn inject(line: &str) -> anyhow::Result<InjectJson> {
        match Line::try_parse_from(line.split(' '))?.args.command {
            ChaosCommand::Inject(args) => args.into_request(),
            ChaosCommand::Run(_)
            | ChaosCommand::Explore(_)
            | ChaosCommand::List
            | ChaosCommand::Heal { .. } => Err(anyhow!("not inject")),
        }
    }

    #[test]
    fn faults_are_parsed_from_words_and_options() {
        for (line, text, for_ms) in [
            ("chaos inject kill iad-1", "kill iad-1", None),
            ("chaos inject partition iad lhr --one-way", "partition iad lhr --one-way", None),
            ("chaos inject latency iad lhr 200ms --jitter 20ms", "latency iad lhr 200ms --jitter 20ms", None),
            ("chaos inject loss iad lhr 1% --burst 8", "loss iad lhr 1% --burst 8", None),
            ("chaos inject loss iad lhr 10%", "loss iad lhr 10%", None),
            ("chaos inject pause nrt-1 --for 10s", "pause nrt-1", Some(10_000)),
            ("chaos inject skew nrt-1 -5s --for 10s", "skew nrt-1 -5s", Some(10_000)),
            ("chaos inject --for 10s skew nrt-1 +5s", "skew nrt-1 +5s", Some(10_000)),
            ("chaos inject slow hello lhr 90% --for 1s", "slow hello lhr 90%", Some(1_000)),
            ("chaos inject partition iad --one-way", "partition iad everyone --one-way", None),
        ] {
            let inject = inject(line).unwrap();
            assert_eq!((inject.fault.to_string(), inject.for_ms), (text.to_owned(), for_ms));
        }
    }

    #[test]
    fn invalid_fault_is_refused_with_the_expected_syntax() {
        let error = |line: &str| inject(line).unwrap_err().to_string();
        assert!(error("chaos inject explode iad-1").contains("kill NODE"));
        assert!(error("chaos inject pause nrt-1 --for soon").contains("1.5s"));
        assert!(error("chaos inject pause nrt-1 --for 0s").contains("1ms or more"));
        assert!(error("chaos inject restart nrt-1 --for 10s").contains("--for"));
        assert!(error("chaos inject restart iad-1 --for 10s").contains("--for"));
        assert!(error("chaos inject partition iad --two-way").contains("--two-way"));
    }
}
