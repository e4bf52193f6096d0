//! The calls for releases.

use skein_api_types::releases::{Change, ReleaseJson, Target};
use skein_model::{AppName, NodeName};

use crate::call::Call;
use crate::client::Client;
use crate::path;

impl Client {
    /// The newest first.
    pub fn releases(&self, app: &AppName) -> Call<Vec<ReleaseJson>> {
        self.get(&path!("/skein/v1/apps/{}/releases", app))
    }

    /// Returns at once; the cluster carries the release out. Fails with 409 while another one is under way.
    /// A repetition with the same `call_id` returns the release that the first call has begun.
    pub fn begin_release(&self, app: &AppName, change: &Change, call_id: u64) -> Call<ReleaseJson> {
        self.post(&path!("/skein/v1/apps/{}/releases?call_id={}", app, call_id), change)
    }

    /// Waits a while until the release has ended, or has more than `known_lines`.
    pub fn release(&self, app: &AppName, number: u32, known_lines: usize) -> Call<ReleaseJson> {
        self.get(&path!("/skein/v1/apps/{}/releases/{}?known_lines={}", app, number, known_lines))
    }

    /// Returns at once; the cluster undoes the release.
    pub fn cancel_release(&self, app: &AppName, number: u32) -> Call<ReleaseJson> {
        self.post(&path!("/skein/v1/apps/{}/releases/{}/cancel", app, number), &serde_json::Map::new())
    }

    pub fn release_target(&self, app: &AppName, number: u32) -> Call<Target> {
        self.get(&path!("/skein/v1/apps/{}/releases/{}/target", app, number))
    }

    /// Lets these nodes restart their Machines of the app when they are back.
    pub fn restart_later(&self, app: &AppName, nodes: &[NodeName]) -> Call<()> {
        self.post::<serde_json::Value>(&path!("/skein/v1/apps/{}/restart_later", app), &nodes).ignore_body()
    }
}
