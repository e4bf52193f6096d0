//! Translates faults to link rules.

use std::collections::BTreeMap;

use skein_api_types::LinkJson;
use skein_model::fault::LinkRule;
use skein_testbed::NodeSpec;

use crate::family::DirectedRule;
use crate::fault::Fault;
use crate::place::UnknownPlace;

/// Returns the combined link rules of all `faults`, for each of `nodes` in order.
///
/// Each direction of a link is a rule at the sending node. If the two places of a fault overlap, the fault
/// applies to every pair of different nodes.
///
/// # Errors
/// [`UnknownPlace`] for the first fault that names an unknown place.
pub fn rules<'a>(
    faults: impl IntoIterator<Item = &'a Fault>,
    nodes: &[NodeSpec],
) -> Result<Vec<Vec<LinkJson>>, UnknownPlace> {
    let mut tables: Vec<BTreeMap<usize, LinkRule>> = vec![BTreeMap::new(); nodes.len()];
    for fault in faults {
        for DirectedRule { sender, receiver, rule } in fault.family().link_rules(nodes)? {
            let combined = tables[sender].entry(receiver).or_default();
            *combined = combined.plus(&rule);
        }
    }

    let link = |(peer, rule): (usize, LinkRule)| LinkJson { peer: nodes[peer].name.clone(), rule };
    Ok(tables.into_iter().map(|table| table.into_iter().map(link).collect()).collect())
}

#[cfg(test)]
mod tests {
    use skein_model::region::Regions;

    use super::*;

    fn tables(faults: &[&str]) -> Vec<Vec<(String, LinkRule)>> {
        let nodes = skein_testbed::by_regions("iad:2,lhr,nrt", &Regions::default()).unwrap();
        let faults: Vec<Fault> = faults.iter().map(|text| text.parse().unwrap()).collect();
        let tables = rules(&faults, &nodes).unwrap();
        let plain = |link: LinkJson| (link.peer.to_string(), link.rule);
        tables.into_iter().map(|table| table.into_iter().map(plain).collect()).collect()
    }

    fn peers(tables: &[Vec<(String, LinkRule)>]) -> Vec<Vec<&str>> {
        tables.iter().map(|table| table.iter().map(|(peer, _)| peer.as_str()).collect()).collect()
    }

    #[test]
    fn partition_cuts_both_directions_unless_it_is_one_way() {
        let both = tables(&["partition iad lhr"]);
        assert_eq!(peers(&both), [vec!["lhr-1"], vec!["lhr-1"], vec!["iad-1", "iad-2"], vec![]]);
        assert!(both.iter().flatten().all(|(_, rule)| rule.cut));
        let one = tables(&["partition iad lhr --one-way"]);
        assert_eq!(peers(&one), [vec!["lhr-1"], vec!["lhr-1"], vec![], vec![]]);
    }

    #[test]
    fn everyone_means_all_other_nodes() {
        let cut = tables(&["partition nrt-1"]);
        assert_eq!(
            peers(&cut),
            [vec!["nrt-1"], vec!["nrt-1"], vec!["nrt-1"], vec!["iad-1", "iad-2", "lhr-1"]]
        );
        let region = tables(&["partition iad"]);
        assert_eq!(peers(&region)[0], ["lhr-1", "nrt-1"], "inside the region nothing is cut");
    }

    #[test]
    fn faults_of_a_link_combine_and_apply_once() {
        let both = tables(&["latency iad lhr 10ms", "loss iad-1 lhr-1 50% --one-way", "latency iad iad 1ms"]);
        let rule = both[0].iter().find(|(peer, _)| peer == "lhr-1").unwrap().1;
        assert_eq!((rule.delay_us, rule.loss), (10_000, 0.5));
        let inner = both[0].iter().find(|(peer, _)| peer == "iad-2").unwrap().1;
        assert_eq!(inner.delay_us, 1_000);
    }

    #[test]
    fn fault_of_a_node_spares_nodes_whose_names_begin_the_same() {
        let nodes = skein_testbed::by_regions("iad:10,lhr", &Regions::default()).unwrap();
        for name in ["iad-1", "iad-10"] {
            let fault: Fault = format!("partition {name} lhr").parse().unwrap();
            let tables = rules([&fault], &nodes).unwrap();
            let links = nodes.iter().zip(&tables).flat_map(|(sender, rules)| {
                rules.iter().map(move |link| (sender.name.to_string(), link.peer.to_string()))
            });
            let links: Vec<(String, String)> = links.collect();
            let node = name.to_owned();
            let other = "lhr-1".to_owned();
            assert_eq!(links, [(node.clone(), other.clone()), (other, node)]);
        }
    }

    #[test]
    fn unknown_place_is_refused_with_a_list_of_places() {
        let nodes = skein_testbed::by_regions("iad:2,lhr", &Regions::default()).unwrap();
        let fault: Fault = "partition iad syd".parse().unwrap();
        let error = rules([&fault], &nodes).unwrap_err().to_string();
        assert!(error.contains("syd") && error.contains("iad-1, iad-2, lhr-1"), "{error}");
    }

    #[test]
    fn node_faults_create_no_link_rules() {
        assert!(tables(&["kill iad-1", "pause lhr-1"]).iter().all(Vec::is_empty));
    }
}
