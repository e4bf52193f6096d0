//! Keeps a server from leaving with something that no other has.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde::Deserialize as _;
use serde::de::value::{Error, StrDeserializer};
use skein_api_client::Client;
use skein_api_types::servers::{HoldingJson, HoldingKind};
use skein_model::NodeName;

use crate::out;

pub(crate) fn parse_kind(word: &str) -> Result<HoldingKind, Error> {
    HoldingKind::deserialize(StrDeserializer::new(&word.trim().to_lowercase()))
}

pub(crate) struct HoldingsGuard<'a> {
    pub(crate) client: &'a Client,
    pub(crate) node: &'a NodeName,
    /// The kinds that the operator gives up.
    pub(crate) abandoned: &'a [HoldingKind],
}

impl HoldingsGuard<'_> {
    async fn needed(&self) -> anyhow::Result<Vec<HoldingJson>> {
        let mut holdings = self.client.holdings(self.node).await?;
        holdings.retain(|holding| !self.abandoned.contains(&holding.kind));
        Ok(holdings)
    }

    /// Fails if the node alone has something, unless it `will_move`.
    pub(crate) async fn check(&self, will_move: impl Fn(&HoldingJson) -> bool) -> anyhow::Result<()> {
        let mut by_kind: BTreeMap<HoldingKind, Vec<String>> = BTreeMap::new();
        for holding in self.needed().await?.into_iter().filter(|holding| !will_move(holding)) {
            by_kind.entry(holding.kind).or_default().push(holding.description);
        }
        let lines =
            by_kind.iter().map(|(kind, all)| format!("  {}\n    {}\n", all.join("\n  "), remedy(*kind)));
        ensure!(
            by_kind.is_empty(),
            "{} stays, because no other server has:\n{}To remove it and lose these, pass --abandon {}",
            self.node,
            String::from_iter(lines),
            Vec::from_iter(by_kind.keys().map(|kind| kind.as_str())).join(",")
        );
        Ok(())
    }

    /// Has the node give its images and its backups to others.
    pub(super) async fn hand_over(&self) -> anyhow::Result<()> {
        let node = self.node;
        let needed = self.needed().await?;
        for kind in [HoldingKind::Images, HoldingKind::Backups] {
            if needed.iter().any(|holding| holding.kind == kind) {
                let what = kind.as_str();
                out::note(&format!("copying the {what} that only {node} has to another server"));
                let failed = || {
                    format!(
                        "{node} stays, because its {what} were not copied; --abandon {what} gives them up"
                    )
                };
                self.client.hand_over(node, kind).await.with_context(failed)?;
            }
        }
        Ok(self.client.barrier().await?)
    }
}

fn remedy(kind: HoldingKind) -> &'static str {
    match kind {
        HoldingKind::Volumes => "--move-volumes moves those of a node that runs",
        HoldingKind::Snapshots => {
            "`skein volumes create NAME --snapshot-id ID --node NODE` saves one elsewhere"
        }
        HoldingKind::Machines => {
            "add a server in the region for deployed ones; clone and destroy those of the Machines API"
        }
        HoldingKind::Images | HoldingKind::Backups => {
            "these are copied if the node runs, and another one has room"
        }
        HoldingKind::Egress => "allocate another one, and run `skein ips release-egress`",
        HoldingKind::Peers => "remove the peer with `skein wireguard remove`, and create it anew afterwards",
        HoldingKind::Dns => "add another with `skein server add --name-server`, and change the NS records",
    }
}
