//! The client's calls for the faults of a testbed.

use skein_api_client::{Call, Client, path};

use crate::json::{ActiveJson, InjectJson};

const FAULTS: &str = "/skein/v1/testbed/faults";

/// The calls of the routes for faults in [`router`](crate::router).
pub trait FaultCalls {
    /// Lists the active faults.
    fn faults(&self) -> Call<Vec<ActiveJson>>;
    /// Injects a fault, and returns when it is in effect.
    fn inject(&self, request: &InjectJson) -> Call<ActiveJson>;
    fn heal(&self, id: &str) -> Call<ActiveJson>;
    /// Heals all faults, and returns them.
    fn heal_all(&self) -> Call<Vec<ActiveJson>>;
}

impl FaultCalls for Client {
    fn faults(&self) -> Call<Vec<ActiveJson>> {
        self.get(FAULTS)
    }

    fn inject(&self, request: &InjectJson) -> Call<ActiveJson> {
        self.post(FAULTS, request)
    }

    fn heal(&self, id: &str) -> Call<ActiveJson> {
        self.delete(&path!("{FAULTS}/{}", id))
    }

    fn heal_all(&self) -> Call<Vec<ActiveJson>> {
        self.delete(FAULTS)
    }
}
