//! The handle to all Machines of a node: startup and shutdown, the calls of the API, and queries.

mod calls;
mod copies;
mod create;
mod disk;
mod export;
mod handle;
mod images;
mod metrics;
mod origin;
mod queries;
mod random_name;
mod snapshots;
mod startup;
mod volumes;
mod wait;

pub use self::copies::{HeldVolume, VolumeCopy, VolumeScratch};
pub use self::disk::LayerWatch;
pub use self::export::ExportedMachine;
pub use self::handle::Machines;
pub use self::snapshots::{MAX_SNAPSHOTS, VolumeSnapshot};
pub use self::volumes::UnusedVolume;
pub use self::wait::WaitFor;
