//! Images: stored in the cluster, pulled from other registries, and unpacked for Machines.
//!
//! The cluster store says which images exist and which nodes hold them (`skein_model::facts::Image`). Each node keeps
//! blobs and unpacked trees in its data directory, behind the handle [`Images`]. [`local`] is the command line's side:
//! it reads and makes images on the user's host.

mod architectures;
mod blobs;
mod error;
mod handle;
pub mod ids;
pub mod limits;
pub mod local;
pub mod manifest;
mod name;
mod peers;
mod prepare;
mod progress;
mod pull;
mod pulled_tags;
mod queries;
mod remote;
mod repository;
mod trees;
mod unpack;
mod upkeep;
mod users;

pub use blobs::{PartialBlob, digest_of};
pub use error::ImageError;
pub use handle::{Images, ImagesConfig};
pub use name::{CLUSTER_REGISTRY, DOCKER_HUB, ImageName, is_tag};
pub use prepare::{PreparedImage, Scratch};
pub use pull::Pull;
pub use remote::{AddressCheck, Credentials, Mirrors};
pub use trees::Ownership;
pub use trees::sharing::BASE;
pub use upkeep::{UsedImages, run as run_upkeep};
pub use users::ImageUser;
