//! `skein node bird-config`.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::num::{NonZeroU8, NonZeroU32};

use clap::Args;
use skein_node::anycast::{CUT_OFF_INTERFACE, INTERFACE, PROTOCOL};

use crate::ctx::Ctx;
use crate::out;

/// How much longer the AS path of a node becomes that is cut off. Few paths on the internet differ by more.
const PREPENDS: usize = 5;

#[derive(Debug, Args)]
pub(crate) struct BirdConfigArgs {
    /// The number of your autonomous system
    #[arg(long, value_name = "ASN")]
    local_as: NonZeroU32,
    /// The address of the provider's router. Its session carries the prefixes of its version of IP; may be repeated
    #[arg(long, value_name = "IP", required = true)]
    neighbor: Vec<IpAddr>,
    /// The number of the provider's autonomous system
    #[arg(long, value_name = "ASN")]
    neighbor_as: NonZeroU32,
    /// The number of hops to a router that is not on the server's own link
    #[arg(long, value_name = "HOPS")]
    multihop: Option<NonZeroU8>,
    /// The id of this router [default: an IPv4 address of the server]
    #[arg(long, value_name = "IP")]
    router_id: Option<Ipv4Addr>,
}

pub(crate) fn bird_config(args: &BirdConfigArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let BirdConfigArgs { local_as, neighbor, neighbor_as, multihop, router_id } = args;
    let router_id = router_id.map_or_else(
        || format!("from -\"{INTERFACE}\", -\"{CUT_OFF_INTERFACE}\", \"*\""),
        |ip| ip.to_string(),
    );
    let multihop = multihop.map(|hops| format!("\n    multihop {hops};")).unwrap_or_default();
    // Within one autonomous system, a path with its own number counts as a loop.
    let demotion = if local_as == neighbor_as {
        "\n    bgp_local_pref = 0;".to_owned()
    } else {
        format!("\n    bgp_path.prepend({local_as});").repeat(PREPENDS)
    };
    let mut text = format!(
        "router id {router_id};
protocol device {{}}

# The node has this interface, with the cluster's prefixes, only while it should get clients.
protocol direct {PROTOCOL} {{
    ipv4;
    ipv6;
    interface \"{INTERFACE}\";
}}

# It has this one too while it is cut off from the other nodes. Its route is then the least preferred.
protocol direct skein_cut_off {{
    ipv4 {{ preference 250; }};
    ipv6 {{ preference 250; }};
    interface \"{CUT_OFF_INTERFACE}\";
}}

filter skein_export {{
    if proto = \"{PROTOCOL}\" then accept;
    if proto != \"skein_cut_off\" then reject;
    # Asks for the lowest local preference (RFC 8326).
    bgp_community.add((65535, 0));{demotion}
    accept;
}}
"
    );
    for (number, ip) in (1..).zip(neighbor) {
        let channel = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        write!(
            text,
            "
protocol bgp upstream{number} {{
    local as {local_as};
    neighbor {ip} as {neighbor_as};{multihop}
    # The router withdraws a server that has lost power after this time, in seconds.
    hold time 9;
    graceful restart off;
    connect delay time 1;
    connect retry time 5;
    error wait time 1, 30;
    {channel} {{
        import none;
        export filter skein_export;
        next hop self;
    }};
}}
"
        )?;
    }
    if ctx.json { out::json(&serde_json::json!({ "config": text })) } else { out::data(text.trim_end()) }
}
