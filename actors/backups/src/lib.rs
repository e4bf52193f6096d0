//! Backups of a cluster, their restore, and copies of volumes between nodes.
//!
//! One node leads a backup: it stores the cluster store, the images and the Machines, encrypted for a key whose private
//! part no server has. The node of each volume adds a snapshot to that volume's restic repository.
//!
//! | module | job |
//! |---|---|
//! | `cipher` | the keys, the passwords of repositories, and the encryption of one object |
//! | `store`, `s3`, `directory` | objects in a bucket or a directory |
//! | `catalog`, `opened` | which objects make a backup |
//! | `repository`, `volumes` | the repository of a volume, and what its node does with it |
//! | `requests`, `peers`, `jobs` | what nodes ask of each other |
//! | `transfers`, `sessions`, `streams`, `meters` | volumes on their way between nodes, and their progress |
//! | `archives` | Machines on their way, and volumes below format level 5 |
//! | `create`, `schedule`, `upkeep` | makes a backup, and decides when |
//! | `prune`, `retention` | removes old ones, and decides which |
//! | `handover` | moves a directory of backups to another server |
//! | `verify` | reads one through |
//! | `restore`, `placement` | restores one, and decides where its nodes' contents go |

mod archives;
mod catalog;
mod cipher;
mod contents;
mod create;
mod directory;
mod error;
mod handle;
mod handover;
mod jobs;
mod meters;
mod opened;
mod peers;
mod placement;
mod prune;
mod repository;
mod requests;
mod restore;
mod retention;
mod s3;
mod schedule;
mod sessions;
mod store;
mod streams;
mod transfers;
mod trial;
mod upkeep;
mod verify;
mod volumes;

pub use cipher::{BackupKey, PublicKey};
pub use directory::answer_directory_call;
pub use error::BackupError;
pub use handle::{Backups, BackupsConfig};
pub use requests::Original;
pub use schedule::{maker, trouble};
