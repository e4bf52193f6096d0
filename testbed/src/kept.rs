//! A testbed whose files outlast its processes, because it was started in the background or `skein stop` has
//! marked it.
//!
//! The mark lists the nodes in their order. All else is read from their `node.toml`, which every version has written.

use std::io;
use std::path::PathBuf;

use skein_model::NodeName;
use skein_model::isolation::Isolation;

use crate::error::TestbedError;
use crate::home::ClusterDir;
use crate::spec::NodeSpec;

/// What a stopped testbed consists of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoppedTestbed {
    /// In the order of their launch.
    pub nodes: Vec<NodeSpec>,
    pub isolation: Isolation,
}

impl ClusterDir {
    /// The settings with which a node last ran.
    pub(crate) fn settings_of(&self, node: &NodeName) -> Result<toml::Table, TestbedError> {
        let path = self.node(node).join("node.toml");
        let read = || std::fs::read_to_string(&path)?.parse().map_err(io::Error::other);
        read().map_err(self.unreadable(path.clone()))
    }

    fn unreadable(&self, path: PathBuf) -> impl FnOnce(io::Error) -> TestbedError + use<> {
        let name = self.name();
        TestbedError::io(format!(
            "read {} of the stopped cluster; `skein down --name {name}` deletes it",
            path.display()
        ))
    }

    /// `None` if the testbed is not kept.
    ///
    /// # Errors
    /// If its files are damaged.
    pub fn kept(&self) -> Result<Option<StoppedTestbed>, TestbedError> {
        if !self.is_kept() {
            return Ok(None);
        }
        let damaged = || self.unreadable(self.kept_mark())(io::ErrorKind::InvalidData.into());
        let mut nodes = Vec::new();
        let mut isolation = None;
        for name in
            std::fs::read_to_string(self.kept_mark()).map_err(self.unreadable(self.kept_mark()))?.lines()
        {
            let name: NodeName = name.parse().map_err(|_| damaged())?;
            let mut settings = self.settings_of(&name)?;
            let region =
                settings.remove("region").and_then(|region| region.try_into().ok()).ok_or_else(damaged)?;
            isolation = settings.remove("isolation").and_then(|isolation| isolation.try_into().ok());
            nodes.push(NodeSpec { name, region });
        }
        Ok(Some(StoppedTestbed { nodes, isolation: isolation.ok_or_else(damaged)? }))
    }
}

/// The settings of a node that resumes: the `new` ones, except that those from the options of `skein up` stay as they
/// were unless their keys are `given`.
pub(crate) fn merge(mut old: toml::Table, mut new: toml::Table, given: &[&str]) -> toml::Table {
    const LASTING: [&str; 9] = [
        "bootstrap",
        "join",
        "latency",
        "trace_sample",
        "access_log",
        "registry_mirrors",
        "egress_addresses",
        "local_http_port",
        "local_https_port",
    ];
    for key in LASTING.into_iter().filter(|key| !given.contains(key)) {
        new.remove(key);
        new.extend(old.remove_entry(key));
    }
    if let Some(toml::Value::Table(mut acme)) = old.remove("acme") {
        if let Some(toml::Value::Table(given)) = new.remove("acme") {
            // The account and the root belong to their directory.
            if given.contains_key("directory") {
                acme.retain(|key, _| key == "resolvers");
            }
            acme.extend(given);
        }
        new.insert("acme".into(), acme.into());
    }
    // The first collector is the launcher's own.
    if let (Some(toml::Value::Array(old)), Some(toml::Value::Array(new))) =
        (old.remove("otlp"), new.get_mut("otlp"))
        && new.len() == 1
    {
        new.extend(old.into_iter().skip(1));
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_node_keeps_the_options_that_are_not_given_again() {
        let table = |text: &str| text.replace("; ", "\n").parse::<toml::Table>().unwrap();
        let old =
            table("latency = 'none'; trace_sample = 1.0; otlp = ['old', 'mine']; join = 'x'; drain_ms = 1");
        let new =
            table("latency = 'real'; trace_sample = 0.5; otlp = ['new']; bootstrap = true; drain_ms = 2");
        let expected =
            table("latency = 'none'; trace_sample = 0.5; otlp = ['new', 'mine']; join = 'x'; drain_ms = 2");
        assert_eq!(merge(old, new, &["trace_sample"]), expected);
    }

    #[test]
    fn access_log_and_acme_directory_survive_a_resume_that_names_a_resolver() {
        let old =
            "access_log = true\nacme = { directory = 'https://ca', resolvers = ['a'] }".parse().unwrap();
        let merged = merge(old, "acme = { resolvers = ['b'] }".parse().unwrap(), &[]);
        let expected = "access_log = true\nacme = { directory = 'https://ca', resolvers = ['b'] }";
        assert_eq!(merged, expected.parse().unwrap());
    }
}
