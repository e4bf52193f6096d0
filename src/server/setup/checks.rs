//! What is checked before a server gets a node.

use anyhow::ensure;
use skein_api_types::servers::ServerSettingsJson;
use skein_clock as clock;
use skein_cluster::identity::{certificate_from_pem, cluster_id};

use crate::server::protocol::{DATA_DIR, Member, Request};
use crate::server::ssh::Helper;

/// The greatest difference between the clocks of the server and of this host, in milliseconds.
const MAX_CLOCK_MS: u64 = 10_000;

pub(super) async fn clock(helper: &mut Helper, destination: &str) -> anyhow::Result<()> {
    let before_ms = clock::unix_ms();
    let server_ms: u64 = helper.ask(&Request::Clock).await?;
    let off_ms = server_ms.abs_diff(server_ms.max(before_ms).min(clock::unix_ms()));
    ensure!(
        off_ms <= MAX_CLOCK_MS,
        "the clocks of {destination} and of this host differ by {} s; run `timedatectl set-ntp true` where it is wrong",
        off_ms / 1_000
    );
    Ok(())
}

pub(in crate::server) fn is_same_cluster(member: &Member, shared: &ServerSettingsJson) -> bool {
    let [own, other] = [&shared.authority, &member.authority]
        .map(|pem| certificate_from_pem(pem).map(|der| cluster_id(&der)));
    own == other
}

/// Checks that the node on a server is one of this cluster.
pub(in crate::server) fn membership(
    destination: &str,
    member: &Member,
    shared: &ServerSettingsJson,
) -> anyhow::Result<()> {
    let name = &member.name;
    let next = format!("to use the server anyway, stop that node and remove {DATA_DIR} there");
    ensure!(
        is_same_cluster(member, shared),
        "{destination} belongs to another cluster, as its node {name}; {next}"
    );
    ensure!(
        shared.nodes.iter().any(|(other, _)| other == name),
        "{destination} has the node {name}, which was removed; `skein server remove {destination} --purge` removes {DATA_DIR} there"
    );
    Ok(())
}
