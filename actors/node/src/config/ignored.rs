//! Finds the keys of `node.toml` that apply only at a first start, and now differ from the cluster.

use skein_model::NodeNumber;
use skein_model::facts::{Facts, is_placeholder};

use super::NodeConfig;

impl NodeConfig {
    /// A sentence for each such key, with what to do instead.
    pub fn ignored_keys(&self, facts: &Facts, own: NodeNumber) -> Vec<String> {
        let mut lines = Vec::new();
        let Some((node, settings)) = facts.node(own).zip(facts.settings()) else { return lines };
        let rejoin = "to change that, remove the node and add it again";
        if self.name.as_ref().is_some_and(|name| *name != node.name) {
            lines.push(format!("`name` has no effect: the node has joined as {}; {rejoin}", node.name));
        }
        if self.region != node.region {
            let region = node.region;
            lines.push(format!("`region` applies only in part: the node has joined in {region}; {rejoin}"));
        }
        let restore = "to change that, restore a backup into a new cluster";
        let domain = &settings.base_domain;
        if self.base_domain != super::base_domain()
            && !self.base_domain.trim_end_matches('.').eq_ignore_ascii_case(domain)
        {
            lines.push(format!("`base_domain` has no effect: the cluster has {domain}; {restore}"));
        }
        if !is_placeholder(self.addresses.shared_v4.into()) && self.addresses.shared_v4 != settings.shared_v4
        {
            lines.push(format!("`addresses.shared_v4` has no effect after the first start; {restore}"));
        }
        let pools = facts.reachable_pools();
        for pool in self.addresses.pools().networks() {
            if !is_placeholder(pool.addr()) && !pools.contains(&pool) {
                lines.push(format!(
                    "`addresses` has no effect after the first start; run `skein ips pool add {pool}`, or remove the key"
                ));
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use skein_model::facts::Command;

    use super::*;

    #[test]
    fn each_key_that_differs_from_the_cluster_is_named() {
        let first = Command::AddFirstNode {
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [1; 32],
            backhaul: "192.0.2.1:4281".parse().unwrap(),
        };
        let facts =
            skein_testing::state([first, Command::AddPool { network: "198.51.100.7/32".parse().unwrap() }]);
        let keys = |text: &str| {
            let config: NodeConfig = toml::from_str(&format!("data_dir = '/'\n{text}")).unwrap();
            let lines = config.ignored_keys(&facts, NodeNumber(1));
            Vec::from_iter(lines.iter().filter_map(|line| line.split('`').nth(1))).join(" ")
        };
        assert_eq!(keys("region = 'iad'\nbase_domain = 'LocalHost.'\naddresses.v4 = ['198.51.100.7']"), "");
        let changed = "name = 'lhr-1'\nregion = 'lhr'\nbase_domain = 'example.net'\n\
                       addresses = { shared_v4 = '198.51.100.1', v6 = '2001:db8:9::/64' }";
        assert_eq!(keys(changed), "name region base_domain addresses.shared_v4 addresses");
    }
}
