//! Converts between the entries of a directory and the nodes of restic's trees.

use std::path::Path;

use data_encoding::HEXLOWER;
use folder_tree::{FileId, FileType, Item, Nanoseconds, Properties, Stamp};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};

/// The set-user-id, set-group-id and sticky bits, and their places in [Go's modes](https://pkg.go.dev/io/fs#FileMode).
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
/// The names of extended attributes have to be text. Others are written as this and hexadecimal digits.
const ENCODED_NAME: &str = "user.hex.";
/// restic reads no time before the year 0, or after 9999.
const EARLIEST: Nanoseconds = -62_000_000_000 * 1_000_000_000;
const LATEST: Nanoseconds = 253_000_000_000 * 1_000_000_000;

fn timestamp(time: Nanoseconds) -> Option<Timestamp> {
    Timestamp::from_nanosecond(time.clamp(EARLIEST, LATEST)).ok()
}

/// With the `salt`, an app can't write a file that has the bytes of a tree.
pub(super) fn node_of(item: &Item, salt: u64) -> Node {
    let Properties { uid, gid, mode, modified, ref attributes, .. } = item.properties;
    let (kind, kind_bits) = match item.kind() {
        FileType::RegularFile => (NodeType::File, 0),
        FileType::Directory => (NodeType::Dir, 1 << 31),
        FileType::Symlink => (NodeType::from_link(Path::new(&item.target)), 1 << 27),
        FileType::BlockDevice => (NodeType::Dev { device: item.device }, 1 << 26),
        FileType::CharacterDevice => (NodeType::Chardev { device: item.device }, 1 << 26 | 1 << 21),
        FileType::Fifo => (NodeType::Fifo, 1 << 25),
        FileType::Socket | FileType::Unknown => (NodeType::Socket, 1 << 24),
    };
    let special_bits: u32 = SPECIAL_BITS.iter().filter(|(bit, _)| mode & bit > 0).map(|(_, bit)| bit).sum();
    let is_file = item.kind().is_file();
    let links = if item.kind().is_dir() { 0 } else { item.links };
    let attribute = |(name, value): &(Vec<u8>, Vec<u8>)| {
        let text = str::from_utf8(name).ok().filter(|name| !name.starts_with(ENCODED_NAME));
        let name = text.map_or_else(|| ENCODED_NAME.to_owned() + &HEXLOWER.encode(name), str::to_owned);
        // The crate does not export this type.
        let json = serde_json::json!({ "name": name, "value": data_encoding::BASE64.encode(value) });
        serde_json::from_value(json).expect("invariant: this is restic's form of an attribute")
    };
    let metadata = Metadata {
        mode: Some(kind_bits | special_bits | mode & 0o777),
        mtime: timestamp(modified),
        // As in restic, reading a file does not change its tree.
        atime: timestamp(modified),
        // A time that the file never has, so that neither this backup nor the next takes it for unchanged.
        ctime: if is_file && !item.is_settled {
            Some(Timestamp::now())
        } else {
            timestamp(item.stamp.changed)
        },
        uid: Some(uid),
        gid: Some(gid),
        inode: item.id.inode,
        // Only hard links need the device, which can change with each boot.
        device_id: salt ^ if links > 1 { item.id.device } else { 0 },
        size: if is_file { item.stamp.size } else { 0 },
        links,
        extended_attributes: attributes.iter().map(attribute).collect(),
        ..Metadata::default()
    };
    Node::new_node(&item.name, kind, metadata)
}

pub(super) fn item_of(node: &Node, depth: usize) -> Item {
    let meta = &node.meta;
    let (kind, device) = match node.node_type {
        NodeType::File => (FileType::RegularFile, 0),
        NodeType::Dir => (FileType::Directory, 0),
        NodeType::Symlink { .. } => (FileType::Symlink, 0),
        NodeType::Dev { device } => (FileType::BlockDevice, device),
        NodeType::Chardev { device } => (FileType::CharacterDevice, device),
        NodeType::Fifo => (FileType::Fifo, 0),
        NodeType::Socket => (FileType::Socket, 0),
    };
    let mode = meta.mode.unwrap_or_default();
    let special_bits: u32 = SPECIAL_BITS.iter().filter(|(_, bit)| mode & bit > 0).map(|(bit, _)| bit).sum();
    let time = |time: Option<Timestamp>| time.map_or(0, Timestamp::as_nanosecond);
    let attributes = meta.extended_attributes.iter().map(|attribute| {
        let decoded =
            attribute.name.strip_prefix(ENCODED_NAME).and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
        (
            decoded.unwrap_or_else(|| attribute.name.clone().into()),
            attribute.value.clone().unwrap_or_default(),
        )
    });
    Item {
        depth,
        name: node.name().into_owned(),
        id: FileId { device: meta.device_id, inode: meta.inode },
        stamp: Stamp { size: meta.size, changed: time(meta.ctime) },
        links: meta.links,
        target: if node.is_symlink() { node.node_type.to_link().into() } else { Default::default() },
        device,
        properties: Properties {
            uid: meta.uid.unwrap_or_default(),
            gid: meta.gid.unwrap_or_default(),
            mode: kind.as_raw_mode() | special_bits | mode & 0o777,
            accessed: time(meta.atime),
            modified: time(meta.mtime),
            attributes: attributes.collect(),
        },
        ..Item::default()
    }
}
