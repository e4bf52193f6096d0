//! The part of a pool of addresses, and of the servers' ports, that the tokens of one organization can take. The
//! operator can give an organization more.
//!
//! A node handles one such call of an organization at a time. Calls at several nodes at the same moment can exceed a
//! share by one call each.

use skein_model::facts::{Facts, MAX_PUBLIC_PORTS};
use skein_model::{AppId, OrgId};

use crate::auth::Caller;
use crate::error::ApiError;

/// So many organizations get the whole of their shares.
const SHARES_OF_A_POOL: usize = 4;
/// Of a pool that is larger than anybody needs, as one of IPv6.
const LARGEST_SHARE: usize = 10_000;

/// How much of something an organization may have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Share {
    org: OrgId,
    limit: usize,
    /// What is counted, in the plural.
    what: &'static str,
}

impl Share {
    pub(crate) fn of_pool(org: OrgId, size: usize, what: &'static str) -> Self {
        Self { org, limit: size.div_ceil(SHARES_OF_A_POOL).clamp(1, LARGEST_SHARE), what }
    }

    pub(crate) fn of_ports(org: OrgId) -> Self {
        Self { org, limit: MAX_PUBLIC_PORTS, what: "claimed ports" }
    }

    /// Whether an app belongs to the organization.
    pub(crate) fn includes(self, facts: &Facts, app: AppId) -> bool {
        facts.app(app).is_some_and(|app| app.org == self.org)
    }

    /// Refuses a call after which the organization would have `wanted`, if that is more than its share.
    pub(crate) fn check(self, caller: &Caller, wanted: usize) -> Result<(), ApiError> {
        let Self { limit, what, .. } = self;
        if wanted <= limit || caller.is_operator() {
            return Ok(());
        }
        Err(ApiError::unprocessable(format!(
            "the organization's share of {what} is {limit}; release some, or ask the operator to allocate more"
        ))
        .with_code("insufficient_capacity"))
    }
}
