//! Decides which new node takes the place of each node of a backup, and which facts a restore brings along.

use std::collections::{BTreeMap, BTreeSet};

use skein_model::HostName;
use skein_model::NodeNumber;
use skein_model::facts::{
    Address, AddressKind, Certificate, Fact, Facts, HostnameEntry, Image, Node, Ownership, ReleaseStatus,
    Scope, Settings, Token,
};

use crate::error::BackupError;

/// The new node for each former one.
pub(crate) type Places = BTreeMap<NodeNumber, NodeNumber>;

/// Spreads the former nodes over the new ones of their regions. The result depends only on the two lists, so a restore
/// that is repeated has the same one.
pub(crate) fn place(former: &[&Node], new: &[&Node], any_region: bool) -> Result<Places, BackupError> {
    let mut places = Places::new();
    let mut former = former.to_vec();
    let is_namesake = |old: &Node, new: &Node| (&old.name, old.region) == (&new.name, new.region);
    former.sort_by_key(|old| (!new.iter().any(|new| is_namesake(old, new)), old.number));
    for old in former {
        let rank = |new: &&&Node| {
            let taken = places.values().filter(|number| **number == new.number).count();
            (new.region != old.region, !is_namesake(old, new), taken)
        };
        let best = new.iter().min_by_key(rank).filter(|new| any_region || new.region == old.region);
        let best = best.ok_or_else(|| {
            BackupError::Invalid(format!(
                "the backup has Machines or volumes in {0}, where this cluster has no node; add one with `skein server add \
                 SERVER --region {0}`, or restore them elsewhere with --any-region",
                old.region
            ))
        })?;
        places.insert(old.number, best.number);
    }
    Ok(places)
}

/// The facts that the new cluster takes over, with the settings `new`. `holder` has the blobs of all images. Volumes are
/// added later, with their files.
pub(crate) fn carried_facts(
    backup: &Facts,
    new: &Settings,
    places: &Places,
    holder: NodeNumber,
) -> Vec<Fact> {
    let is_of_org = |token: &Token| token.scope != Scope::Cluster;
    // The new cluster can have another base domain.
    let is_other_wildcard = |host: &HostName| {
        backup.wildcard_name().as_ref() == Some(host)
            && host.as_str().strip_prefix("*.") != Some(&new.base_domain)
    };
    let carry = |fact: Fact| match fact {
        Fact::Address(address) if address.kind == AddressKind::SharedV4 => {
            Some(Fact::Address(Address { ip: new.shared_v4.into(), ..address }))
        }
        Fact::Image(image) => {
            Some(Fact::Image(Image { holders: [holder].into(), users: BTreeSet::new(), ..image }))
        }
        Fact::Release(mut release) => {
            if !release.status.has_ended() {
                release.status = ReleaseStatus::Failed;
                release.error = Some("the cluster was restored meanwhile".into());
            }
            release.driver = holder;
            release
                .machines
                .retain(|_, machine| places.get(&machine.node).map(|node| machine.node = *node).is_some());
            Some(Fact::Release(release))
        }
        // A lost server may have had an operator's token on its disk.
        Fact::Token(ref token) => is_of_org(token).then_some(fact),
        Fact::TokenLimits(limits) => {
            backup.token(limits.token).is_some_and(|token| is_of_org(token)).then_some(fact)
        }
        Fact::Hostname(HostnameEntry { name: ref host, .. })
        | Fact::Certificate(Certificate { ref host, .. })
        | Fact::Ownership(Ownership { ref host, .. })
            if is_other_wildcard(host) =>
        {
            None
        }
        Fact::Counters(_)
        | Fact::PortClaim(_)
        | Fact::Mounts(..)
        | Fact::Lineage(_)
        | Fact::AppChoice(..)
        | Fact::KeptCertificate(_)
        | Fact::Org(_)
        | Fact::Network(_)
        | Fact::App(_)
        | Fact::Address(_)
        | Fact::ReplaySettings(_)
        | Fact::AppAuthority(_)
        | Fact::PrivateAuthority(_)
        | Fact::Hostname(_)
        | Fact::Certificate(_)
        | Fact::Ownership(_)
        | Fact::AcmeAccount(_)
        | Fact::Secret(_)
        | Fact::OperatorSecrets(_)
        | Fact::FormerTenant(_)
        | Fact::Flycast(_)
        | Fact::LastFlycast(_)
        | Fact::Policy(_) => Some(fact),
        // These describe the former cluster itself, its servers, or work that was under way.
        Fact::Settings(_)
        | Fact::Pools(_)
        | Fact::Level(_)
        | Fact::Node(_)
        | Fact::Entrance(_)
        | Fact::Fenced(_)
        | Fact::JoinToken(_)
        | Fact::Answered(..)
        | Fact::Challenge(_)
        | Fact::Issuance(_)
        | Fact::Lease(_)
        | Fact::Peer(_)
        | Fact::LastPeer(_)
        | Fact::Deferred(_)
        | Fact::DueRestart(_)
        | Fact::Rollout(_)
        | Fact::LostVolume(_)
        | Fact::RemovedNode(_)
        | Fact::EarlierIds(..)
        | Fact::Replacement(_)
        | Fact::Egress(_)
        | Fact::EgressAssignment(_)
        | Fact::Volume(_)
        | Fact::BackupPlan(_)
        | Fact::Collector(_)
        | Fact::Restoring(_) => None,
    };
    backup.facts().into_iter().filter_map(carry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(former: &[&str], new: &[&str], any_region: bool) -> Result<Vec<u32>, BackupError> {
        let nodes = |names: &[&str]| -> Vec<Node> {
            let node = |(name, number): (&&str, u32)| Node {
                number: NodeNumber(number),
                name: name.parse().unwrap(),
                region: name[..3].parse().unwrap(),
                key: [0; 32],
                backhaul: "192.0.2.1:1".parse().unwrap(),
                joined_ms: 0,
            };
            names.iter().zip(1..).map(node).collect()
        };
        let former = nodes(former);
        let new = nodes(new);
        let places = place(&former.iter().collect::<Vec<_>>(), &new.iter().collect::<Vec<_>>(), any_region)?;
        Ok(places.values().map(|number| number.0).collect())
    }

    #[test]
    fn node_goes_to_its_namesake_else_to_the_least_used_node_of_its_region() {
        assert_eq!(
            places(&["iad-7", "iad-1", "lhr-1"], &["lhr-9", "iad-1", "iad-2"], false),
            Ok(vec![3, 2, 1])
        );
    }

    #[test]
    fn region_without_a_node_is_refused_unless_any_region_will_do() {
        let error = places(&["iad-1", "syd-1"], &["iad-1", "lhr-1"], false).unwrap_err().to_string();
        assert!(error.contains("--region syd") && error.contains("--any-region"), "{error}");
        assert_eq!(places(&["iad-1", "syd-1"], &["iad-1", "lhr-1"], true), Ok(vec![1, 2]));
    }
}
