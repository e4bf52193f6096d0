//! `skein dig`: queries the private DNS of a network.

use clap::{Args, ValueEnum};
use skein_model::{NetworkName, OrgSlug};

use super::ctx::Ctx;
use super::out;

/// The arguments of `skein dig`.
#[derive(Debug, Args)]
pub(crate) struct DigArgs {
    /// The name, for example hello.internal
    name: String,
    /// The record type
    #[arg(
        value_name = "TXT|AAAA",
        value_enum,
        ignore_case = true,
        default_value = "AAAA",
        hide_possible_values = true
    )]
    kind: Kind,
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
    /// IPv6 addresses
    #[value(name = "AAAA")]
    Aaaa,
    /// Texts
    #[value(name = "TXT")]
    Txt,
}

/// Runs `skein dig`. Every response is a success, including the one that the name does not exist.
pub(crate) async fn run(args: DigArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let DigArgs { name, kind, network, org } = args;
    let kind = match kind {
        Kind::Aaaa => "AAAA",
        Kind::Txt => "TXT",
    };
    let response = ctx.client()?.dig(&name, kind, &org, &network).await?;
    if ctx.json {
        return out::json(&response);
    }
    if response.answers.is_empty() {
        out::note(&match response.rcode.as_str() {
            "NOERROR" => format!("{name} is there, and has no {kind} record now"),
            "NXDOMAIN" => format!("NXDOMAIN: there is no {name} in the network {network} of {org}"),
            other => format!("{other}: no answer for {name}"),
        });
    }
    response.answers.iter().try_for_each(|answer| out::data(answer))
}
