//! Keeps a copy of a tree's contents up to date through a stream, while programs change the tree.
//!
//! Each round sends the blocks that differ from what the receiver has. A database changes a few pages of large files, so
//! the last round, for which it has to pause, is short. The sender needs no disk space: it remembers a hash of each block.
//!
//! The receiver has a flat directory, in which each content is named by its [`FileId`]. A [`Replica`](crate::Replica)
//! builds the tree from that in each round, and [`unpack`](crate::unpack) only after the last. Numbers are those of
//! `archive.rs`, and each record begins with its kind:
//!
//! | kind | followed by |
//! |---|---|
//! | [`CREATE`], [`CHANGE`] | device, inode, length of the file; length, offset and bytes of each block, until a length of 0 |
//! | [`REMOVE`] | device, inode |
//! | [`END`] | nothing |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::archive::{pack_except, read_number, write_numbers};
use crate::content::{next_data, open_content};
use crate::disk::Disk;
use crate::listing;
use crate::scan::{FileId, Item, Scanner, Stamp};
use crate::staging::damaged;

const END: u64 = 0;
const CREATE: u64 = 1;
const CHANGE: u64 = 2;
const REMOVE: u64 = 3;

/// A page of PostgreSQL.
const MIN_BLOCK_BYTES: u64 = 8 << 10;
const MAX_BLOCK_BYTES: u64 = 256 << 10;
/// A larger tree gets larger blocks. So many hashes take 48 MiB.
const MAX_BLOCKS: u64 = 2 << 20;

/// The offset of a block, and the first half of its BLAKE3 hash.
type Block = (u64, [u8; 16]);

/// What the receiver has of one file.
#[derive(Debug, Default)]
struct SentFile {
    stamp: Stamp,
    /// Whether an equal stamp means equal content.
    is_settled: bool,
    /// In the order of their offsets, and without holes.
    blocks: Vec<Block>,
}

/// The sending side. After an error, the receiver's directory is of no use.
#[derive(Debug)]
pub struct Mirror {
    directory: PathBuf,
    scanner: Scanner,
    block_bytes: u64,
    files: BTreeMap<FileId, SentFile>,
    /// The entries that a replica has in its tree.
    listed: Vec<Item>,
    /// The files whose contents were sent since then.
    resent: BTreeSet<FileId>,
}

impl Mirror {
    /// `size` is about the disk space of the directory.
    pub fn new(directory: &Path, size: u64) -> io::Result<Self> {
        Ok(Self {
            directory: directory.to_owned(),
            scanner: Scanner::new(directory)?,
            block_bytes: (size / MAX_BLOCKS).next_power_of_two().clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES),
            files: BTreeMap::new(),
            listed: Vec::new(),
            resent: BTreeSet::new(),
        })
    }

    /// Writes a round for a [`Replica`](crate::Replica), and adds the bytes that it has compared to `done`. A file that
    /// can't be opened now is left to a later round. Nothing may change the tree during the last one.
    pub fn send_tree(&mut self, to: &mut dyn Write, done: &AtomicU64, is_last: bool) -> io::Result<()> {
        let mut items = Vec::with_capacity(self.listed.len());
        let list = |item: Item| {
            if is_last || item.is_settled || item.kind().is_dir() {
                items.push(item);
            }
        };
        if !self.round(to, done, is_last, list)? {
            return listing::write(to, &[], &[], BTreeSet::new());
        }

        listing::write(to, &self.listed, &items, std::mem::take(&mut self.resent))?;
        self.listed = items;
        Ok(())
    }

    /// The same for [`apply_changes`], with contents only.
    pub fn send_changes(&mut self, to: &mut dyn Write, done: &AtomicU64) -> io::Result<()> {
        self.round(to, done, false, drop).map(drop)
    }

    /// Writes a last round, and then the tree for [`unpack`](crate::unpack). Nothing may change the tree meanwhile.
    pub fn finish(mut self, to: &mut dyn Write, done: &AtomicU64) -> io::Result<()> {
        self.round(to, done, true, drop)?;
        pack_except(&self.directory, to, |file| {
            file.is_file()
                && self.files.get(&FileId::of(file)).is_some_and(|sent| sent.stamp == Stamp::of(file))
        })
    }

    /// Returns whether `list` has got all entries.
    fn round(
        &mut self,
        to: &mut dyn Write,
        done: &AtomicU64,
        is_last: bool,
        mut list: impl FnMut(Item),
    ) -> io::Result<bool> {
        let mut round =
            Round { to, done, block_bytes: self.block_bytes, buffer: vec![0; MAX_BLOCK_BYTES as usize] };
        let mut seen = BTreeSet::new();
        let mut is_within_record = false;
        let mut send = |item: &Item, handle: &File| -> io::Result<()> {
            if !item.kind().is_file() || !seen.insert(item.id) {
                return Ok(());
            }
            let sent = self.files.get(&item.id);
            if sent.is_some_and(|sent| sent.is_settled && item.is_settled && sent.stamp == item.stamp) {
                done.fetch_add(item.disk_bytes, Ordering::Relaxed);
                return Ok(());
            }
            let content = open_content(handle)?;
            is_within_record = true;
            let blocks = round.send_file(item, &content, sent)?;
            is_within_record = false;
            self.files.insert(item.id, SentFile { stamp: item.stamp, is_settled: item.is_settled, blocks });
            self.resent.insert(item.id);
            Ok(())
        };
        let scanned = self.scanner.scan(|item, handle| send(&item, handle).map(|()| list(item)));
        let is_complete = scanned.is_ok();
        match scanned {
            Ok(()) => {
                for (id, _) in self.files.extract_if(.., |id, _| !seen.contains(id)) {
                    write_numbers(round.to, &[REMOVE, id.device, id.inode])?;
                }
            }
            Err(error) if is_last || is_within_record => return Err(error),
            // A change of the tree can end a scan. The last round reports a failure that lasts.
            Err(_) => {}
        }
        write_numbers(round.to, &[END])?;
        Ok(is_complete)
    }
}

struct Round<'a> {
    to: &'a mut dyn Write,
    done: &'a AtomicU64,
    block_bytes: u64,
    buffer: Vec<u8>,
}

impl Round<'_> {
    /// Returns the blocks that the receiver then has. Each is hashed as it is sent, so that holds also if the file changes.
    fn send_file(&mut self, item: &Item, content: &File, sent: Option<&SentFile>) -> io::Result<Vec<Block>> {
        let size = item.stamp.size;
        write_numbers(
            self.to,
            &[if sent.is_some() { CHANGE } else { CREATE }, item.id.device, item.id.inode, size],
        )?;
        let mut before = sent.into_iter().flat_map(|sent| &sent.blocks).peekable();
        let mut blocks = Vec::new();
        let mut position = 0;
        while position < size {
            let data = next_data(content, position)?.unwrap_or(u64::MAX..u64::MAX);
            // A block that has become a hole is read too, so that the receiver gets its zeros.
            let range = match before.peek() {
                Some((offset, _)) if offset + self.block_bytes <= data.start => *offset..offset + 1,
                _ if data.start >= size => break,
                _ => data,
            };
            position = range.start - range.start % self.block_bytes;
            let end = range.end.next_multiple_of(self.block_bytes).min(size);
            while position < end {
                let buffer = &mut self.buffer[..(end - position).min(MAX_BLOCK_BYTES) as usize];
                read_padded(content, buffer, position)?;
                for bytes in buffer.chunks(self.block_bytes as usize) {
                    let block = (position, hash(bytes));
                    if before.next_if(|(offset, _)| *offset == position) != Some(&block) {
                        write_numbers(self.to, &[bytes.len() as u64, position])?;
                        self.to.write_all(bytes)?;
                    }
                    blocks.push(block);
                    position += bytes.len() as u64;
                }
                self.done.fetch_add(buffer.len() as u64, Ordering::Relaxed);
            }
        }
        write_numbers(self.to, &[0])?;
        Ok(blocks)
    }
}

fn hash(bytes: &[u8]) -> [u8; 16] {
    let mut half = [0; 16];
    half.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
    half
}

/// Fills the buffer with zeros beyond the end of a file that has shrunk.
fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64)? {
            0 => break,
            length => filled += length,
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}

/// Applies one round of a [`Mirror`] to a directory that only the caller changes. Returns the bytes that it has written.
pub fn apply_changes(from: &mut dyn Read, directory: &Path) -> io::Result<u64> {
    apply_round(from, directory, |_| Ok(()))
}

/// `fetch` has to bring a content that was sent before back to the directory.
pub(crate) fn apply_round(
    from: &mut dyn Read,
    directory: &Path,
    mut fetch: impl FnMut(FileId) -> io::Result<()>,
) -> io::Result<u64> {
    let mut buffer = vec![0; MAX_BLOCK_BYTES as usize];
    let mut written = 0;
    loop {
        let kind = match read_number(from)? {
            END => return Ok(written),
            kind @ (CREATE | CHANGE | REMOVE) => kind,
            _ => return Err(damaged()),
        };
        let id = FileId { device: read_number(from)?, inode: read_number(from)? };
        fetch(id)?;
        let path = directory.join(id.to_string());
        if kind == REMOVE {
            fs::remove_file(path)?;
            continue;
        }
        let is_new = kind == CREATE;
        let file = File::options().write(true).create(is_new).truncate(is_new).mode(0o600).open(path)?;
        file.set_len(read_number(from)?)?;
        Disk::of(&file)?.check_room(0)?;
        while let length @ 1.. = read_number(from)? {
            let offset = read_number(from)?;
            let block = buffer.get_mut(..length as usize).ok_or_else(damaged)?;
            from.read_exact(block)?;
            Disk::of(&file)?.check_room(length)?;
            file.write_all_at(block, offset)?;
            written += length;
        }
    }
}

#[cfg(test)]
mod tests;
