//! The differences between two listings of a tree, as a [`Mirror`](crate::Mirror) sends them to a
//! [`Replica`](crate::Replica).
//!
//! A listing has the order of [`Scanner::scan`](crate::Scanner::scan). Numbers, strings and properties are those of
//! `archive.rs`, and each record begins with its kind:
//!
//! | kind | followed by |
//! |---|---|
//! | [`KEPT`] | position in the earlier listing, number of entries |
//! | [`UPDATED`] | position of a directory in the earlier listing, properties |
//! | [`ADDED`] | depth, name, device, inode, target of a link, number of a device file, properties |
//! | [`END`] | nothing |

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use crate::archive::{Packer, Unpacker};
use crate::ids::IdShift;
use crate::metadata::Properties;
use crate::scan::{FileId, Item};
use crate::staging::damaged;

const END: u64 = 0;
const KEPT: u64 = 1;
const UPDATED: u64 = 2;
const ADDED: u64 = 3;

/// The next entries of the new listing.
pub(crate) enum Record {
    Kept(Range<usize>),
    Updated(usize, Properties),
    Added(Item),
}

/// Writes what leads from `old` to `new`. The contents of the files in `resent` were sent since `old`.
pub(crate) fn write(
    to: &mut dyn Write,
    old: &[Item],
    new: &[Item],
    resent: BTreeSet<FileId>,
) -> io::Result<()> {
    let mut packer = Packer::new(to);
    let mut kept = 0..0;
    for (item, twin) in new.iter().zip(twins(old, new, resent)) {
        let is_same =
            |twin: &usize| !item.kind().is_dir() || is_alike(&old[*twin].properties, &item.properties);
        let same = twin.filter(is_same);
        if same == Some(kept.end) {
            kept.end += 1;
            continue;
        }

        write_kept(&mut packer, &kept)?;
        kept = same.map_or(kept.end..kept.end, |position| position..position + 1);
        match twin {
            Some(_) if same.is_some() => continue,
            Some(position) => packer.numbers(&[UPDATED, position as u64])?,
            None => {
                packer.numbers(&[ADDED, item.depth as u64])?;
                packer.text(item.name.as_bytes())?;
                packer.numbers(&[item.id.device, item.id.inode])?;
                packer.text(item.target.as_bytes())?;
                packer.numbers(&[item.device])?;
            }
        }
        packer.properties(&item.properties)?;
    }
    write_kept(&mut packer, &kept)?;
    packer.numbers(&[END])
}

fn write_kept(packer: &mut Packer<'_>, kept: &Range<usize>) -> io::Result<()> {
    if kept.is_empty() { Ok(()) } else { packer.numbers(&[KEPT, kept.start as u64, kept.len() as u64]) }
}

/// Listing a directory can change the time of its last access.
fn is_alike(old: &Properties, new: &Properties) -> bool {
    *old == Properties { accessed: old.accessed, ..new.clone() }
}

/// For each new entry, the position of the old one that can stay: a directory or an unchanged file with the same path.
fn twins(old: &[Item], new: &[Item], mut changed: BTreeSet<FileId>) -> Vec<Option<usize>> {
    let mut twins = Vec::with_capacity(new.len());
    let mut is_kept = vec![false; old.len()];
    let mut next = 0;
    // The number of directories around the entry, from the root on, that have twins.
    let mut matched_depth = 0;
    for item in new {
        let mut twin = None;
        if item.depth <= matched_depth {
            // The root has any name.
            let order = |other: &Item| item.depth.cmp(&other.depth).then(other.name.cmp(&item.name));
            while item.depth > 0 && old.get(next).is_some_and(|other| order(other).is_lt()) {
                next += 1;
            }
            if old
                .get(next)
                .is_some_and(|other| item.depth == 0 || (order(other).is_eq() && can_stay(other, item)))
            {
                twin = Some(next);
                is_kept[next] = true;
                next += 1;
            }
            matched_depth = item.depth + usize::from(twin.is_some() && item.kind().is_dir());
        }
        twins.push(twin);
    }

    // All names of a file stay, or none does, since the receiver takes a changed file out of its tree.
    let added = new.iter().zip(&twins).filter(|(_, twin)| twin.is_none()).map(|(item, _)| item);
    let removed = old.iter().zip(is_kept).filter(|(_, is_kept)| !is_kept).map(|(item, _)| item);
    changed.extend(added.chain(removed).filter(|item| !item.kind().is_dir()).map(|item| item.id));
    for (item, twin) in new.iter().zip(&mut twins) {
        if !item.kind().is_dir() && changed.contains(&item.id) {
            *twin = None;
        }
    }
    twins
}

fn can_stay(old: &Item, new: &Item) -> bool {
    old.kind() == new.kind()
        && (new.kind().is_dir() || (new.is_settled && old.id == new.id && old.stamp == new.stamp))
}

/// Reads the output of [`write`].
pub(crate) fn read(from: &mut dyn Read, shift: &IdShift) -> io::Result<Vec<Record>> {
    let mut from = Unpacker { stream: from, shift };
    let mut records = Vec::new();
    loop {
        records.push(match from.number()? {
            END => return Ok(records),
            KEPT => {
                let start = from.small_number()? as usize;
                Record::Kept(start..start + from.small_number()? as usize)
            }
            UPDATED => Record::Updated(from.small_number()? as usize, from.properties()?),
            ADDED => Record::Added(Item {
                depth: from.small_number()? as usize,
                name: from.name()?,
                id: FileId { device: from.number()?, inode: from.number()? },
                target: OsString::from_vec(from.text()?),
                device: from.number()?,
                properties: from.properties()?,
                ..Item::default()
            }),
            _ => return Err(damaged()),
        });
    }
}
