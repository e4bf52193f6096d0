//! Adds nodes to a running testbed, and ends those that have left its cluster.

use std::sync::{Arc, PoisonError};

use skein_api_types::{CreateJoinToken, RunningNodeJson};
use skein_model::RegionCode;

use super::{DRAIN_TIMEOUT, Testbed};
use crate::egress;
use crate::error::TestbedError;
use crate::node::Node;
use crate::spec::{MAX_NODES, NodeSpec, SpecError};
use crate::starter::{config_path, write_toml};
use crate::task::blocking;

/// The lifetime of the join token, which the node uses directly after its start.
const JOIN_TTL_SECONDS: u64 = 600;
/// The keys of `node.toml` for the local ports, which only the first node has.
const PORT_KEYS: [&str; 2] = ["local_http_port", "local_https_port"];

impl Testbed {
    /// Starts a new node with the options of the others. Returns when every running node that can reach it sees it.
    ///
    /// # Errors
    /// If the testbed is full, the cluster store takes no change, or the node does not start.
    pub async fn add_node(&self, region: RegionCode) -> Result<RunningNodeJson, TestbedError> {
        let _turn = self.0.membership_lock.lock().await;
        let members = self.members();
        if members.len() >= MAX_NODES {
            return Err(SpecError::Count(members.len() + 1).into());
        }
        let first = members.first().ok_or(SpecError::Count(0))?;
        // The directory of a removed node stays, so its name is not used again.
        let spec = NodeSpec::next_in(region, |name| self.0.dir.node(name).exists());
        let request = CreateJoinToken { uses: 1, ttl_seconds: JOIN_TTL_SECONDS };
        let join = self.client(self.api_url(), DRAIN_TIMEOUT).create_join_token(&request).await;
        let join = join.map_err(|source| TestbedError::Call { node: spec.name.clone(), source })?.token;
        let node = Arc::new(Node::new(spec.clone(), self.0.dir.node(&spec.name)));
        blocking(|| self.configure(&node, first, join))?;
        let bound = self.0.starter.start_current_program(&node).await?;
        if *self.0.ending.borrow() {
            return Err(TestbedError::Ending);
        }
        self.change_members(|members| members.push(Arc::clone(&node)))?;
        self.put_in_service(&node).await?;
        Ok(bound)
    }

    /// Writes the configuration of a new node. That of `template` has the options of `skein up`, also after a resume.
    fn configure(&self, node: &Node, template: &Node, join: String) -> Result<(), TestbedError> {
        let mut settings = self.0.dir.settings_of(&template.spec.name)?;
        settings.retain(|key, _| !PORT_KEYS.contains(&key) && key != "app_authority");
        // Addresses that the user has given are shared out among the first nodes.
        let addresses = settings.remove("egress_addresses");
        let first_address = addresses.and_then(|addresses| addresses.get(0)?.as_str()?.parse().ok());
        if first_address.is_some_and(egress::is_stand_in) {
            let index = self.0.dir.node_dirs().iter().filter(|path| path.is_dir()).count();
            let addresses: Vec<String> =
                egress::addresses(&[], index, 1).iter().map(ToString::to_string).collect();
            settings.insert("egress_addresses".into(), addresses.into());
        }
        settings.insert("name".into(), node.spec.name.as_str().into());
        settings.insert("region".into(), node.spec.region.as_str().into());
        settings.insert("data_dir".into(), node.dir.display().to_string().into());
        settings.insert("bootstrap".into(), false.into());
        settings.insert("join".into(), join.into());
        settings.insert("hold_latency".into(), false.into());
        std::fs::create_dir_all(&node.dir)
            .map_err(TestbedError::io(format!("make {}", node.dir.display())))?;
        write_toml(&config_path(node), Ok(settings))
    }

    /// Ends the process of a node that was removed from the cluster, and forgets the node. Its files stay.
    pub(crate) async fn retire(&self, name: &str) -> Result<(), TestbedError> {
        let _turn = self.0.membership_lock.lock().await;
        // A node that has joined by `skein node run` is no process of this testbed.
        let Ok(node) = self.node(name) else { return Ok(()) };
        self.change_members(|members| members.retain(|member| member.spec != node.spec))?;
        self.terminate(&node).await?;
        blocking(|| self.hand_over_ports(&node))
    }

    /// Gives the local ports of a removed node to the first one, which opens them at its next start.
    fn hand_over_ports(&self, removed: &Node) -> Result<(), TestbedError> {
        let Some(first) = self.members().into_iter().next() else { return Ok(()) };
        let mut ports = self.0.dir.settings_of(&removed.spec.name)?;
        ports.retain(|key, _| PORT_KEYS.contains(&key));
        let mut settings = self.0.dir.settings_of(&first.spec.name)?;
        settings.extend(ports);
        write_toml(&config_path(&first), Ok(settings))
    }

    fn change_members(&self, change: impl FnOnce(&mut Vec<Arc<Node>>)) -> Result<(), TestbedError> {
        change(&mut self.0.nodes.lock().unwrap_or_else(PoisonError::into_inner));
        self.0.changes.send_modify(|count| *count += 1);
        blocking(|| {
            if self.0.dir.is_kept() {
                let members = self.members();
                let marked = self.0.dir.mark_kept(members.iter().map(|node| &node.spec.name));
                marked.map_err(TestbedError::io("list the nodes for a resume"))?;
            }
            self.write_description()
        })
    }
}
