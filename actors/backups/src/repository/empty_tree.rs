//! Keeps a file with the bytes of the empty tree from spoiling a repository.
//!
//! restic's format keeps blobs of data and of trees apart. `rustic_core` 0.14 has one set of ids for both while it
//! archives and while it prunes, so of two blobs with equal bytes it keeps only one. Other trees have a salt that apps
//! do not know (see [`super::nodes`]), but the tree of an empty directory is always the same. So before the first
//! file that needs them, these bytes are stored as data in an index of their own, which pruning never sees. No backup has to
//! add that blob, and the only blob with its id that `rustic_core` adds or prunes is the tree.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use rustic_core::repofile::{BlobType, IndexFile, Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{
    BackupOptions, DataId, Id, ParentOptions, ReadSource, ReadSourceEntry, RusticResult, TreeId,
};
use skein_cluster::identity::sha256;

use super::open::Repository;
use crate::error::BackupError;

pub(super) const EMPTY_TREE: &[u8] = b"{\"nodes\":[]}\n";
const NAME: &str = "empty";

fn id() -> Id {
    Id::new(sha256(EMPTY_TREE))
}

/// Whether a file of this size can have the blob. Only its last chunk can be so short.
pub(super) fn can_be_in(file: &File, size: u64) -> io::Result<bool> {
    let Some(offset) = size.checked_sub(EMPTY_TREE.len() as u64) else { return Ok(false) };
    let mut end = [0; EMPTY_TREE.len()];
    let length = file.read_at(&mut end, offset)?;
    Ok(end[..length] == *EMPTY_TREE)
}

/// An empty directory, or a file with the bytes of its tree.
struct OneEntry(NodeType);

impl ReadSource for OneEntry {
    type Open = io::Cursor<&'static [u8]>;
    type Iter = std::iter::Once<RusticResult<ReadSourceEntry<Self::Open>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let open = (self.0 == NodeType::File).then(|| io::Cursor::new(EMPTY_TREE));
        let size = if open.is_some() { EMPTY_TREE.len() as u64 } else { 0 };
        let node = Node::new_node(NAME.as_ref(), self.0.clone(), Metadata { size, ..Metadata::default() });
        std::iter::once(Ok(ReadSourceEntry { path: path(), node, open }))
    }
}

fn path() -> PathBuf {
    PathBuf::from("/").join(NAME)
}

/// Whether an index is the one of the data blob. It also has the root of the snapshot by which the blob was added.
fn is_reserved(index: &IndexFile) -> bool {
    let blobs = || index.packs.iter().flat_map(|pack| &pack.blobs);
    blobs().count() == 2 && blobs().any(|blob| blob.tpe == BlobType::Data && *blob.id == id())
}

/// The ids of the data blob's index and packs; none if the repository does not have them.
pub(super) fn reserved_files<S: rustic_core::Open>(
    repository: &rustic_core::Repository<S>,
) -> RusticResult<Vec<Id>> {
    let mut files = Vec::new();
    for index in repository.stream_files::<IndexFile>()? {
        let (name, index) = index?;
        if is_reserved(&index) {
            files.extend(index.packs.iter().map(|pack| *pack.id).chain([*name]));
        }
    }
    Ok(files)
}

impl Repository {
    pub(super) fn has_empty_tree_as_data(&self) -> bool {
        self.inner.get_index_entry(&DataId::from(id())).is_ok()
    }

    /// The blob can be used only with a new index.
    pub(super) fn add_empty_tree_as_data(&self) -> Result<(), BackupError> {
        self.add(NodeType::File)
    }

    /// # Errors
    /// [`BackupError::Damaged`] if the data blob came with a backup, which may have left the tree out. Earlier versions
    /// did that, and so does a file that gets these bytes while it is read.
    pub(super) fn check_empty_tree(&self) -> Result<(), BackupError> {
        if self.has_empty_tree_as_data() && self.backend.explain(reserved_files(&self.inner))?.is_empty() {
            return Err(self.backend.damaged());
        }
        Ok(())
    }

    /// Adds the empty tree if the repository lacks it, and returns whether it did. Pruning takes the tree for the
    /// content of the files that have its bytes.
    pub(super) fn add_empty_tree(&self) -> Result<bool, BackupError> {
        let is_missing = self.inner.get_index_entry(&TreeId::from(id())).is_err();
        is_missing.then(|| self.add(NodeType::Dir)).transpose().map(|added| added.is_some())
    }

    /// Stores the blobs of a snapshot with one entry, but not the snapshot.
    fn add(&self, kind: NodeType) -> Result<(), BackupError> {
        let options =
            BackupOptions::default().no_scan(true).parent_opts(ParentOptions::default().force(true));
        let draft = self.inner.archive(&options, &OneEntry(kind), SnapshotFile::default(), &[path()]);
        self.backend.discard(&self.backend.explain(draft)?.id);
        Ok(())
    }
}
