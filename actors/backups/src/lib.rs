//! Backups of a cluster, their restore, and copies of volumes between nodes.
//!
//! One node makes a whole backup: it has the registry, and fetches the images, Machines and volumes of the others. It
//! encrypts them for a key whose private part no server has. A restore fills a new cluster, which keeps its own nodes,
//! authority and data key.
//!
//! | module | job |
//! |---|---|
//! | `cipher` | the keys, and the encryption of one object |
//! | `store`, `s3` | objects in a folder or a bucket |
//! | `catalog` | which objects make a backup, and the removal of old ones |
//! | `archives` | volumes and Machines on their way between nodes |
//! | `create`, `schedule` | makes a backup, and decides when |
//! | `restore`, `placement` | restores one, and decides where its nodes' contents go |

mod archives;
mod catalog;
mod cipher;
mod create;
mod error;
mod handle;
mod placement;
mod restore;
mod s3;
mod schedule;
mod store;

pub use archives::Original;
pub use cipher::{BackupKey, PublicKey};
pub use error::BackupError;
pub use handle::{Backups, BackupsConfig};
pub use schedule::{maker, trouble};
