//! The attributes by which a process describes itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use skein_model::attr;

const DEFAULT_SERVICE: &str = "skein";

pub(crate) type ResourceAttributes = Arc<Vec<(String, String)>>;

#[derive(Debug)]
pub(crate) struct OwnResource {
    of_environment: Vec<(String, String)>,
    instance: String,
    region: Option<String>,
    /// With `{node}` and `{region}`.
    service_name: ArcSwap<String>,
    attributes: ArcSwap<Vec<(String, String)>>,
}

impl OwnResource {
    pub(crate) fn new(of_environment: Vec<(String, String)>, instance: &str, region: Option<&str>) -> Self {
        let resource = Self {
            of_environment,
            instance: instance.to_owned(),
            region: region.map(str::to_owned),
            service_name: ArcSwap::default(),
            attributes: ArcSwap::default(),
        };
        resource.set_service_name(None);
        resource
    }

    /// A service name of the environment takes precedence. Of the other attributes, those of the process do.
    pub(crate) fn set_service_name(&self, of_cluster: Option<&str>) {
        let mut attributes = BTreeMap::from([(attr::SERVICE_NAME, of_cluster.unwrap_or(DEFAULT_SERVICE))]);
        attributes.extend(self.of_environment.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        self.service_name.store(Arc::new(attributes[attr::SERVICE_NAME].to_owned()));
        let service = self.service_name_of(&self.instance, self.region.as_ref().unwrap_or(&self.instance));
        attributes.insert(attr::SERVICE_NAME, &service);
        attributes.insert(attr::SERVICE_VERSION, env!("CARGO_PKG_VERSION"));
        attributes.insert(attr::SERVICE_INSTANCE_ID, &self.instance);
        attributes.extend(self.region.as_deref().map(|region| (attr::CLOUD_REGION, region)));
        let attributes = attributes.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.attributes.store(Arc::new(attributes.collect()));
    }

    pub(crate) fn service_name_of(&self, node: &str, region: &str) -> String {
        self.service_name.load().replace("{node}", node).replace("{region}", region)
    }

    pub(crate) fn attributes(&self) -> ResourceAttributes {
        self.attributes.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_has_the_place_and_the_environment_takes_precedence() {
        for (of_environment, of_cluster, expected) in [
            (None, None, "skein"),
            (None, Some("skein-{node}"), "skein-iad-1"),
            (Some("edge {region}"), Some("skein-{node}"), "edge iad"),
        ] {
            let name = |name: &str| (attr::SERVICE_NAME.to_owned(), name.to_owned());
            let resource = OwnResource::new(Vec::from_iter(of_environment.map(name)), "iad-1", Some("iad"));
            resource.set_service_name(of_cluster);
            assert!(resource.attributes().contains(&name(expected)), "{resource:?}");
        }
    }
}
