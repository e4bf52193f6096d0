//! `skein dig`: queries the private DNS of a network, or the public DNS as a client somewhere.

use clap::{Args, ValueEnum};
use skein_model::{NetworkName, OrgSlug};

use super::ctx::Ctx;
use super::out;

/// The arguments of `skein dig`.
#[derive(Debug, Args)]
pub(crate) struct DigArgs {
    /// The name, for example hello.internal
    name: String,
    /// The record type [default: AAAA; A with --from]
    #[arg(value_name = "A|AAAA|TXT", value_enum, ignore_case = true, hide_possible_values = true)]
    kind: Option<Kind>,
    /// Shows what the public DNS answers a client with this address or in this region, and why
    #[arg(long, value_name = "ADDRESS|REGION", conflicts_with_all = ["network", "org"])]
    from: Option<String>,
    /// The network whose view of DNS is queried
    #[arg(long, default_value = "default")]
    network: NetworkName,
    /// The organization that the network belongs to
    #[arg(short, long, default_value = "personal")]
    org: OrgSlug,
}

/// Types of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// IPv4 addresses
    #[value(name = "A")]
    A,
    /// IPv6 addresses
    #[value(name = "AAAA")]
    Aaaa,
    /// Strings
    #[value(name = "TXT")]
    Txt,
}

/// Runs `skein dig`. Every response is a success, including the one that the name does not exist.
pub(crate) async fn run(args: DigArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let DigArgs { name, kind, from, network, org } = args;
    let kind = match (kind, &from) {
        (Some(Kind::A), None) => {
            anyhow::bail!("private names have no A records; ask for AAAA, or pass --from")
        }
        (Some(Kind::A) | None, Some(_)) => "A",
        (Some(Kind::Aaaa) | None, _) => "AAAA",
        (Some(Kind::Txt), _) => "TXT",
    };
    let response = match &from {
        Some(from) => ctx.client()?.dig_from(&name, kind, from).await?,
        None => ctx.client()?.dig(&name, kind, &org, &network).await?,
    };
    if ctx.json {
        return out::json(&response);
    }
    if response.answers.is_empty() {
        out::note(&match response.rcode.as_str() {
            "NOERROR" => format!("{name} is there, and has no {kind} record now"),
            "NXDOMAIN" if from.is_some() => format!("NXDOMAIN: the public DNS has no {name}"),
            "REFUSED" if from.is_some() => format!("REFUSED: {name} is not in the cluster's base domain"),
            "NXDOMAIN" => format!("NXDOMAIN: there is no {name} in the network {network} of {org}"),
            other => format!("{other}: no answer for {name}"),
        });
    }
    response.answers.iter().try_for_each(|answer| out::data(answer))?;
    response.reasons.iter().for_each(|reason| out::note(reason));
    Ok(())
}
