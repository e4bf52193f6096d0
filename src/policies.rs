//! `skein policies`: manages the network policies of an app, and explains what they do to a connection.

use std::io::Read as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Subcommand, ValueEnum};
use serde_json::Value;
use skein_api_client::Client;
use skein_model::policy::explain::ConnectionExplanation;
use skein_model::{AppName, MachineId, PolicyId};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out::{self, Table};
use super::text;

/// The subcommands of `skein policies`.
#[derive(Debug, Subcommand)]
pub(crate) enum PoliciesCommand {
    /// Lists the policies of an app
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Creates a policy, or replaces the one with the same name
    Apply {
        #[command(flatten)]
        app: AppArg,
        /// A JSON file with the policy, as the Machines API takes it; - reads standard input
        #[arg(short, long)]
        file: PathBuf,
    },
    /// Removes policies
    Remove {
        #[command(flatten)]
        app: AppArg,
        /// The names or ids of the policies
        #[arg(required = true)]
        policies: Vec<String>,
    },
    /// Shows whether a Machine can connect to an address, and which rule decides
    Explain {
        #[command(flatten)]
        app: AppArg,
        /// The id of the Machine that connects
        machine: MachineId,
        /// The protocol
        protocol: Protocol,
        /// The address, as 192.0.2.1:443 or [fdaa:0:1::1:2]:80
        to: SocketAddr,
    },
}

/// A protocol with ports.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
}

pub(crate) async fn run(command: PoliciesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        PoliciesCommand::List { app } => {
            let policies = client.policies(&app.name()?).await?;
            if ctx.json { out::json(&policies) } else { table(&policies).print() }
        }
        PoliciesCommand::Apply { app, file } => {
            let stored = apply(&client, &app.name()?, &file).await?;
            if ctx.json { out::json(&stored) } else { table(&[stored]).print() }
        }
        PoliciesCommand::Remove { app, policies } => remove(&client, &app.name()?, &policies).await,
        PoliciesCommand::Explain { app, machine, protocol, to } => {
            let explanation = explain(&client, &app.name()?, machine, protocol, to).await?;
            if ctx.json {
                return out::json(&explanation);
            }
            explanation.steps.iter().try_for_each(|step| out::data(&format!("- {step}")))?;
            out::data(if explanation.allowed { "allowed" } else { "denied" })
        }
    }
}

/// Stores the policy of a file. It replaces the policy with its id, or with its name if it has no id.
async fn apply(client: &Client, app: &AppName, file: &Path) -> anyhow::Result<Value> {
    let mut policy = read(file)?;
    if policy.get("id").is_none() {
        let name = policy["name"].as_str().unwrap_or_default();
        let remedy = "add the `id` of the one to replace to the file";
        let replaced = find(app, &client.policies(app).await?, name, remedy)?;
        if let (Some(id), Some(policy)) = (replaced, policy.as_object_mut()) {
            policy.insert("id".to_owned(), id.to_string().into());
        }
    }
    let stored = client.put_policy(app, &policy).await?;
    client.barrier().await?;
    Ok(stored)
}

async fn remove(client: &Client, app: &AppName, policies: &[String]) -> anyhow::Result<()> {
    let known = client.policies(app).await?;
    let mut ids = Vec::new();
    // All policies are looked up first, so that a wrong name removes none.
    for wanted in policies {
        let found = find(app, &known, wanted, "remove them by id")?;
        ids.push(found.with_context(|| {
            format!("{app} has no network policy {wanted:?}; `skein policies list -a {app}` shows them")
        })?);
    }
    for (id, wanted) in ids.into_iter().zip(policies) {
        client.remove_policy(app, id).await?;
        out::note(&format!("the network policy {wanted} is removed"));
    }
    Ok(client.barrier().await?)
}

async fn explain(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    protocol: Protocol,
    to: SocketAddr,
) -> anyhow::Result<ConnectionExplanation> {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    };
    Ok(client.explain_connection(app, machine, protocol, to).await?)
}

/// Finds a policy by its id or name. A policy without a name is found only by its id.
///
/// # Errors
/// If several policies have the name. `remedy` tells what to do then.
fn find(app: &AppName, policies: &[Value], wanted: &str, remedy: &str) -> anyhow::Result<Option<PolicyId>> {
    let is_wanted =
        |policy: &&Value| !wanted.is_empty() && (policy["id"] == wanted || policy["name"] == wanted);
    let found = policies.iter().filter(is_wanted).filter_map(|policy| policy["id"].as_str()?.parse().ok());
    match found.collect::<Vec<PolicyId>>()[..] {
        [] => Ok(None),
        [id] => Ok(Some(id)),
        _ => bail!("{app} has several network policies named {wanted:?}; {remedy}"),
    }
}

fn read(file: &Path) -> anyhow::Result<Value> {
    let mut bytes = Vec::new();
    if file.as_os_str() == "-" {
        std::io::stdin().read_to_end(&mut bytes).context("read the policy from standard input")?;
    } else {
        bytes = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
    }
    let text = text::decode(&bytes).with_context(|| format!("read {}", file.display()))?;
    let policy: Value =
        serde_json::from_str(&text).with_context(|| format!("{} is not JSON", file.display()))?;
    if !policy.is_object() {
        bail!("{} has to be one policy: an object with name, selector and rules", file.display());
    }
    Ok(policy)
}

/// A table of policies, with their rules in short form.
fn table(policies: &[Value]) -> Table {
    let mut table = Table::new(&["NAME", "ID", "MACHINES", "ALLOWS"]);
    for policy in policies {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let selector = &policy["selector"];
        let ids = selector["machines"].as_array().into_iter().flatten().map(|machine| text(&machine["id"]));
        let metadata = selector["metadata"].as_object().into_iter().flatten();
        let metadata = metadata.map(|(key, value)| format!("{key}={}", text(value)));
        let criteria: Vec<String> = ids.chain(metadata).collect();
        let machines = if criteria.is_empty() { "all".to_owned() } else { criteria.join(" ") };
        let rules = policy["rules"].as_array().into_iter().flatten();
        let rules: Vec<String> =
            rules.map(|rule| format!("{} {}", text(&rule["direction"]), ports(rule))).collect();
        table.row([text(&policy["name"]), text(&policy["id"]), machines, rules.join("; ")]);
    }
    table
}

fn ports(rule: &Value) -> String {
    let ports = rule["ports"].as_array().into_iter().flatten().map(|port| {
        let protocol = port["protocol"].as_str().unwrap_or_default();
        match port.get("port") {
            Some(number) => format!("{protocol} {number}"),
            None => format!("{protocol} {}-{}", port["start_port"], port["end_port"]),
        }
    });
    let ports: Vec<String> = ports.collect();
    if ports.is_empty() { "nothing".to_owned() } else { ports.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_found_by_an_unambiguous_name_or_by_id() {
        let ids = ["01", "02", "03", "04"].map(|end| format!("000000000000000000000000{end}"));
        let names = ["web", "twice", "twice", ""];
        let policy = |(id, name)| serde_json::json!({ "id": id, "name": name });
        let policies: Vec<Value> = ids.iter().zip(names).map(policy).collect();
        let app = "shop".parse().unwrap();
        let find = |wanted: &str| find(&app, &policies, wanted, "choose one");
        for (wanted, index) in [("web", 0), (&ids[1], 1), (&ids[3], 3)] {
            assert_eq!(find(wanted).unwrap().unwrap().to_string(), ids[index]);
        }
        assert_eq!((find("").unwrap(), find("absent").unwrap()), (None, None));
        assert!(find("twice").unwrap_err().to_string().ends_with("choose one"));
    }

    #[test]
    fn policies_are_listed_with_their_machines_and_ports() {
        let policy = serde_json::json!({
            "name": "web", "id": "1", "selector": {"metadata": {"role": "web"}},
            "rules": [
                {"direction": "egress", "ports": [{"protocol": "tcp", "port": 443}, {"protocol": "udp", "start_port": 1, "end_port": 9}]},
                {"direction": "ingress", "ports": []},
            ],
        });
        let lines = table(&[policy]).lines();
        assert!(lines[1].ends_with("role=web  egress tcp 443, udp 1-9; ingress nothing"), "{lines:?}");
    }
}
