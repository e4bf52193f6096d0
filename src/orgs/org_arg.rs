//! The option `-o` of the settings of an organization.

use skein_model::OrgSlug;

/// The organization that a command applies to.
#[derive(Debug, clap::Args)]
pub(crate) struct OrgArg {
    /// The organization
    #[arg(short, long, default_value = "personal")]
    pub(super) org: OrgSlug,
}
