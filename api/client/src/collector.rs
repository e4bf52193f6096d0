//! The calls for the collectors of telemetry.

use http::Method;
use skein_api_types::collector::{CollectorJson, SetCollector};
use skein_model::NodeName;
use skein_model::collector::CollectorStatus;

use crate::call::Call;
use crate::client::{Client, EMPTY};
use crate::path;

impl Client {
    /// The status is 404 if the cluster has none.
    pub fn collector(&self) -> Call<CollectorJson> {
        self.get("/skein/v1/collector")
    }

    pub fn set_collector(&self, change: &SetCollector) -> Call<CollectorJson> {
        self.put("/skein/v1/collector", change)
    }

    pub fn unset_collector(&self) -> Call<()> {
        self.send(Method::DELETE, "/skein/v1/collector", b"").done()
    }

    /// Whether the telemetry of a node reaches each of its collectors.
    pub fn collectors_of(&self, node: &NodeName) -> Call<Vec<CollectorStatus>> {
        self.get(&path!("/skein/v1/nodes/{}/collectors", node))
    }

    /// Has the answering node send its spans to the collector of its testbed.
    pub fn flush_spans(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/spans/flush", EMPTY).done()
    }
}
