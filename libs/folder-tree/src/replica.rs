//! The receiving side of [`Mirror::send_tree`](crate::Mirror::send_tree).
//!
//! Each round gives the files that have come to rest their names and properties. The last round therefore touches only
//! what has changed, however many files there are. A file that changes goes back to the flat directory of contents.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::mem;
use std::path::Path;

use rustix::fs::{AtFlags, RenameFlags, renameat_with, unlinkat};
use rustix::io::Errno;

use crate::ids::IdShift;
use crate::listing::{self, Record};
use crate::metadata::make_private;
use crate::mirror::apply_round;
use crate::scan::{FileId, Item};
use crate::staging::{Staging, damaged};
use crate::walk::{at, open_handle};

/// A copy that follows its original. After an error it is of no use.
#[derive(Debug)]
pub struct Replica {
    staging: Staging,
    shift: IdShift,
    /// The entries of the tree.
    items: Vec<Item>,
    /// The position of each entry's directory.
    parents: Vec<usize>,
    /// A name of each regular file of the tree.
    placed: BTreeMap<FileId, usize>,
    /// The directories from below the root down to the cursor.
    path: Vec<usize>,
    /// The directories that lack their properties, because their entries have changed.
    opened: BTreeSet<usize>,
}

impl Replica {
    /// Keeps its files below `scratch`, which the caller removes in the end. No other user may enter that directory.
    pub fn new(scratch: &Path, shift: IdShift) -> io::Result<Self> {
        Ok(Self {
            staging: Staging::create(&scratch.join("replica"))?,
            shift,
            items: Vec::new(),
            parents: Vec::new(),
            placed: BTreeMap::new(),
            path: Vec::new(),
            opened: BTreeSet::new(),
        })
    }

    /// Applies a round that is not the last. Returns the bytes of contents that it has written.
    pub fn apply(&mut self, from: &mut dyn Read) -> io::Result<u64> {
        let (written, records) = self.apply_contents(from)?;
        // A scan that has broken off sends no listing.
        if !records.is_empty() {
            self.rearrange(records)?;
            let files = self.items.iter().enumerate().filter(|(_, item)| item.kind().is_file());
            self.placed = files.map(|(position, item)| (item.id, position)).collect();
        }
        Ok(written)
    }

    /// Applies the last round. [`Self::finish`] has to follow.
    pub fn apply_last(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let (_, records) = self.apply_contents(from)?;
        self.rearrange(records)
    }

    /// Writes the copy to the disk, and gives it the name `to` on the same file system.
    pub fn finish(mut self, to: &Path) -> io::Result<()> {
        let root = self.items.first_mut().ok_or_else(damaged)?;
        self.staging.into_copy(mem::take(&mut root.properties)).finish_as(to)
    }

    fn apply_contents(&mut self, from: &mut dyn Read) -> io::Result<(u64, Vec<Record>)> {
        let written = apply_round(from, &self.staging.contents_path(), |id| match self.placed.remove(&id) {
            Some(position) => self.take_out(position),
            None => Ok(()),
        })?;
        Ok((written, listing::read(from, &self.shift)?))
    }

    fn rearrange(&mut self, records: Vec<Record>) -> io::Result<()> {
        let stays = self.staying(&records)?;
        for position in (1..stays.len()).rev().filter(|position| !stays[*position]) {
            self.take_out(position).map_err(|error| at(self.items[position].name.as_ref(), &error))?;
        }

        self.go_to(0)?;
        let (added, updated) = self.relist(records)?;
        for position in updated {
            self.open(position)?;
        }
        self.add(&added)?;

        // The root gets its properties with its name.
        for position in mem::take(&mut self.opened).into_iter().rev().filter(|position| *position > 0) {
            self.go_to(self.parents[position])?;
            let Item { name, properties, .. } = &self.items[position];
            properties
                .apply(&open_handle(self.directory(), name)?)
                .map_err(|error| at(name.as_ref(), &error))?;
        }
        Ok(())
    }

    /// Tells for each entry whether the new listing has it too.
    fn staying(&self, records: &[Record]) -> io::Result<Vec<bool>> {
        let mut stays = vec![false; self.items.len()];
        for record in records {
            let range = match record {
                Record::Kept(range) => range.clone(),
                Record::Updated(position, _) => *position..position + 1,
                Record::Added(_) => continue,
            };
            let marks = stays.get_mut(range).filter(|marks| !marks.contains(&true));
            marks.ok_or_else(damaged)?.fill(true);
        }
        Ok(stays)
    }

    /// Replaces the listing. Returns the positions of the new entries, and of the directories with new properties.
    fn relist(&mut self, records: Vec<Record>) -> io::Result<(Vec<usize>, Vec<usize>)> {
        let mut old = mem::take(&mut self.items);
        let was_opened = mem::take(&mut self.opened);
        let mut added = Vec::new();
        let mut updated = Vec::new();
        for record in records {
            let position = self.items.len();
            match record {
                Record::Kept(range) => {
                    self.opened
                        .extend(was_opened.range(range.clone()).map(|old| old - range.start + position));
                    self.items.extend(old[range].iter_mut().map(mem::take));
                }
                Record::Updated(earlier, properties) => {
                    updated.push(position);
                    self.items.push(Item { properties, ..mem::take(&mut old[earlier]) });
                }
                Record::Added(item) => {
                    added.extend((position > 0).then_some(position));
                    self.items.push(item);
                }
            }
        }
        self.parents = parents(&self.items)?;
        Ok((added, updated))
    }

    fn add(&mut self, added: &[usize]) -> io::Result<()> {
        let mut all_names = BTreeMap::<FileId, u64>::new();
        for item in added.iter().map(|position| &self.items[*position]).filter(|item| !item.kind().is_dir()) {
            *all_names.entry(item.id).or_default() += 1;
        }

        let mut names = BTreeMap::new();
        for &position in added {
            self.open(self.parents[position])?;
            let item = &mut self.items[position];
            let result = if item.kind().is_dir() {
                self.opened.insert(position);
                self.path.push(position);
                self.staging.enter_new_directory(&item.name)
            } else {
                item.links = all_names[&item.id];
                self.staging.add_file(item, names.entry(item.id).or_default())
            };
            result.map_err(|error| at(item.name.as_ref(), &error))?;
        }
        Ok(())
    }

    /// Removes an entry from the tree. A regular file becomes a content again, unless another of its names has.
    fn take_out(&mut self, position: usize) -> io::Result<()> {
        self.open(self.parents[position])?;
        let item = &self.items[position];
        if item.kind().is_file() {
            let content = item.id.to_string();
            let contents = &self.staging.contents;
            match renameat_with(self.directory(), &item.name, contents, &content, RenameFlags::NOREPLACE) {
                Ok(()) => return make_private(&open_handle(contents, content.as_ref())?),
                // A change of its content has taken it out already.
                Err(Errno::NOENT) => return Ok(()),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let flags = if item.kind().is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        Ok(unlinkat(self.directory(), &item.name, flags)?)
    }

    /// Goes to a directory, and allows changes in it.
    fn open(&mut self, directory: usize) -> io::Result<()> {
        self.go_to(directory)?;
        if self.opened.insert(directory) { make_private(self.directory()) } else { Ok(()) }
    }

    /// Moves the cursor by the shortest way, so that a deep tree costs no more than a flat one.
    fn go_to(&mut self, directory: usize) -> io::Result<()> {
        let mut below = Vec::new();
        let mut common = directory;
        while common != 0 && self.path.get(self.items[common].depth - 1) != Some(&common) {
            below.push(common);
            common = self.parents[common];
        }

        while self.path.last().is_some_and(|last| *last != common) {
            self.staging.cursor.ascend()?;
            self.path.pop();
        }
        for position in below.into_iter().rev() {
            let child = open_handle(self.directory(), &self.items[position].name)?;
            self.staging.cursor.descend(child)?;
            self.path.push(position);
        }
        Ok(())
    }

    fn directory(&self) -> &File {
        self.staging.cursor.directory()
    }
}

/// The position of each entry's directory. Refuses a listing that is no tree.
fn parents(items: &[Item]) -> io::Result<Vec<usize>> {
    if !items.first().is_some_and(|root| root.depth == 0 && root.kind().is_dir()) {
        return Err(damaged());
    }
    let mut parents = vec![0];
    let mut directories = vec![0];
    for (position, item) in items.iter().enumerate().skip(1) {
        if !(1..=directories.len()).contains(&item.depth) {
            return Err(damaged());
        }
        directories.truncate(item.depth);
        parents.push(directories[item.depth - 1]);
        directories.extend(item.kind().is_dir().then_some(position));
    }
    Ok(parents)
}

#[cfg(test)]
mod tests;
