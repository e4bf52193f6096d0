//! Packs a tree into a stream of bytes, and unpacks it, with everything that a [copy](crate::copy()) keeps.
//!
//! The stream follows the walk through the tree, and has names but no paths. So a tree can have any depth, and no
//! stream can name a place outside its directory. Numbers have eight bytes, most significant first, and a string has its
//! length before it. After [`MAGIC`], each record begins with its kind:
//!
//! | kind | followed by |
//! |---|---|
//! | [`DIRECTORY`] | name |
//! | [`END`] | properties of the directory |
//! | [`FILE`] | name, link number or 0, mode, content, properties |
//! | [`LINK`] | name, link number, 1 for the file's last name |
//! | [`SENT`] | name, link number or 0, name in the directory of [`pack_ahead`], properties |
//!
//! The content is the target of a symbolic link, the number of a device, or the length of a regular file and its
//! ranges with data: length, offset and bytes, until a length of 0.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, FileType, RenameFlags, linkat, mknodat, readlinkat, renameat_with, symlinkat,
};
use rustix::io::Errno;

use crate::content::{copy_content, next_data, open_content};
use crate::disk::Disk;
use crate::ids::IdShift;
use crate::in_place::{LinkCounts, resolve};
use crate::metadata::{MAX_ATTRIBUTE, Nanoseconds, Properties, nanoseconds, timespec};
use crate::scan::{FileId, Scanner, Stamp};
use crate::staging::{PRIVATE, Staging, UnfinishedCopy, check_name, create_file, damaged};
use crate::walk::{Entry, Step, open_handle, walk};

const MAGIC: u64 = u64::from_be_bytes(*b"skeintr1");
const DIRECTORY: u64 = 1;
const END: u64 = 2;
const FILE: u64 = 3;
/// A further name of a file.
const LINK: u64 = 4;
/// A regular file whose content the receiver has.
const SENT: u64 = 5;

/// The files that [`pack_ahead`] has written.
#[derive(Debug)]
pub struct SentAhead {
    scanner: Scanner,
    files: BTreeMap<FileId, Stamp>,
}

/// Writes the directory `from` to `to`, without the contents that were `sent` and have not changed since. Nothing may
/// change the directory meanwhile.
///
/// # Errors
/// When a part of the directory can't be read, or `to` fails.
pub fn pack(from: &Path, to: &mut dyn Write, mut sent: Option<SentAhead>) -> io::Result<()> {
    if let Some(sent) = &mut sent {
        sent.scanner.begin()?;
    }
    pack_except(from, to, |file| {
        sent.as_ref().is_some_and(|sent| {
            sent.scanner.is_settled(file) && sent.files.get(&FileId::of(file)) == Some(&Stamp::of(file))
        })
    })
}

pub(crate) fn pack_except(
    from: &Path,
    to: &mut dyn Write,
    is_sent: impl Fn(&Metadata) -> bool,
) -> io::Result<()> {
    let mut packer = Packer::begin(to)?;
    walk(&resolve(from)?, |step| match step {
        Step::Enter(entry) => packer.numbers(&[DIRECTORY]).and_then(|()| packer.text(entry.name.as_bytes())),
        Step::Leave(entry) => {
            packer.numbers(&[END]).and_then(|()| packer.properties(&Properties::read(entry.handle)?))
        }
        Step::File(entry) => packer.file(&entry, is_sent(&entry.metadata)),
    })
}

/// Writes the contents of the files of `from`, which may change meanwhile, as one flat directory. What can't be read
/// now is left to [`pack`].
///
/// # Errors
/// When `to` fails.
pub fn pack_ahead(from: &Path, to: &mut dyn Write) -> io::Result<SentAhead> {
    let private = |kind: FileType| Properties { mode: kind.as_raw_mode() | 0o700, ..Properties::default() };
    let mut sent = SentAhead { scanner: Scanner::new(from)?, files: BTreeMap::new() };
    let mut packer = Packer::begin(to)?;
    packer.numbers(&[DIRECTORY, 0])?;
    let mut is_within_record = false;
    let scanned = sent.scanner.scan(|item, handle| {
        if !item.kind().is_file() || !item.is_settled || sent.files.contains_key(&item.id) {
            return Ok(());
        }
        let content = open_content(handle)?;
        is_within_record = true;
        packer.numbers(&[FILE])?;
        packer.text(item.id.to_string().as_bytes())?;
        packer.numbers(&[0, item.properties.mode.into()])?;
        packer.content(&content, item.stamp.size)?;
        packer.properties(&private(FileType::RegularFile))?;
        is_within_record = false;
        sent.files.insert(item.id, item.stamp);
        Ok(())
    });
    if is_within_record {
        scanned?;
    }
    packer.numbers(&[END])?;
    packer.properties(&private(FileType::Directory))?;
    Ok(sent)
}

pub(crate) struct Packer<'a> {
    to: &'a mut dyn Write,
    link_counts: LinkCounts,
    /// By device and inode.
    link_numbers: BTreeMap<(u64, u64), u64>,
}

impl<'a> Packer<'a> {
    pub(crate) fn new(to: &'a mut dyn Write) -> Self {
        Self { to, link_counts: LinkCounts::default(), link_numbers: BTreeMap::new() }
    }

    fn begin(to: &'a mut dyn Write) -> io::Result<Self> {
        let mut packer = Self::new(to);
        packer.numbers(&[MAGIC])?;
        Ok(packer)
    }

    pub(crate) fn numbers(&mut self, numbers: &[u64]) -> io::Result<()> {
        write_numbers(self.to, numbers)
    }

    pub(crate) fn text(&mut self, text: &[u8]) -> io::Result<()> {
        self.numbers(&[text.len() as u64])?;
        self.to.write_all(text)
    }

    pub(crate) fn properties(&mut self, properties: &Properties) -> io::Result<()> {
        let Properties { uid, gid, mode, accessed, modified, ref attributes } = *properties;
        self.numbers(&[uid.into(), gid.into(), mode.into()])?;
        for time in [accessed, modified].map(timespec) {
            self.numbers(&[time.tv_sec as u64, time.tv_nsec as u64])?;
        }
        self.numbers(&[attributes.len() as u64])?;
        attributes.iter().try_for_each(|(name, value)| self.text(name).and_then(|()| self.text(value)))
    }

    fn file(&mut self, entry: &Entry<'_>, is_sent: bool) -> io::Result<()> {
        let metadata = &entry.metadata;
        let count = self.link_counts.count(metadata);
        let next = self.link_numbers.len() as u64 + 1;
        let link = match metadata.nlink() {
            0 | 1 => 0,
            _ => *self.link_numbers.entry((metadata.dev(), metadata.ino())).or_insert(next),
        };
        let first_kind = if is_sent { SENT } else { FILE };
        self.numbers(&[if count == 1 { first_kind } else { LINK }])?;
        self.text(entry.name.as_bytes())?;
        if count > 1 {
            return self.numbers(&[link, (count == metadata.nlink()).into()]);
        }
        if is_sent {
            self.numbers(&[link])?;
            self.text(FileId::of(metadata).to_string().as_bytes())?;
            return self.properties(&Properties::read(entry.handle)?);
        }
        self.numbers(&[link, metadata.mode().into()])?;
        if metadata.is_file() {
            self.content(&open_content(entry.handle)?, metadata.len())?;
        } else if metadata.is_symlink() {
            self.text(readlinkat(entry.handle, "", Vec::new())?.as_bytes())?;
        } else {
            self.numbers(&[metadata.rdev()])?;
        }
        self.properties(&Properties::read(entry.handle)?)
    }

    fn content(&mut self, mut file: &File, length: u64) -> io::Result<()> {
        self.numbers(&[length])?;
        let mut position = 0;
        while position < length
            && let Some(data) = next_data(file, position)?
        {
            self.numbers(&[data.end - data.start, data.start])?;
            file.seek(SeekFrom::Start(data.start))?;
            // A file that shrinks meanwhile gets another stamp, so the filling is never used.
            copy_exactly(&mut file.chain(io::repeat(0)), self.to, data.end - data.start)?;
            position = data.end;
        }
        self.numbers(&[0])
    }
}

pub(crate) fn write_numbers(to: &mut dyn Write, numbers: &[u64]) -> io::Result<()> {
    numbers.iter().try_for_each(|number| to.write_all(&number.to_be_bytes()))
}

pub(crate) fn read_number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}

fn copy_exactly(from: &mut dyn Read, to: &mut dyn Write, length: u64) -> io::Result<()> {
    let copied = io::copy(&mut from.take(length), to)?;
    if copied == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Creates the directory `to` from the output of [`pack`]. It takes files from `ahead`, which is the unpacked output of
/// [`pack_ahead`], or the directory of [`apply_changes`](crate::apply_changes).
///
/// # Errors
/// When the stream is damaged or a file can't be written. The directory with the
/// [`unfinished_name`](crate::unfinished_name) of `to` is then left for the caller to remove.
pub fn unpack(
    from: &mut dyn Read,
    to: &Path,
    shift: &IdShift,
    ahead: Option<&Path>,
) -> io::Result<UnfinishedCopy> {
    let mut from = Unpacker { stream: from, shift };
    if [from.number()?, from.number()?] != [MAGIC, DIRECTORY] {
        return Err(damaged());
    }
    from.text()?;
    let mut staging = Staging::create(to)?;
    let mut depth = 0_usize;
    loop {
        match from.number()? {
            DIRECTORY => {
                staging.enter_new_directory(&from.name()?)?;
                depth += 1;
            }
            END if depth == 0 => return Ok(staging.into_copy(from.properties()?)),
            END => {
                from.properties()?.apply(&staging.cursor.ascend()?)?;
                depth -= 1;
            }
            FILE => from.file(&staging, None)?,
            SENT => from.file(&staging, Some(ahead.ok_or_else(damaged)?))?,
            LINK => {
                let name = from.name()?;
                let link = from.number()?.to_string();
                staging.add_name(&link, &name, from.number()? > 0)?;
            }
            _ => return Err(damaged()),
        }
    }
}

pub(crate) struct Unpacker<'a> {
    pub(crate) stream: &'a mut dyn Read,
    pub(crate) shift: &'a IdShift,
}

impl Unpacker<'_> {
    pub(crate) fn number(&mut self) -> io::Result<u64> {
        read_number(self.stream)
    }

    pub(crate) fn small_number(&mut self) -> io::Result<u32> {
        self.number()?.try_into().map_err(|_| damaged())
    }

    pub(crate) fn text(&mut self) -> io::Result<Vec<u8>> {
        let length = Some(self.small_number()? as usize).filter(|length| *length <= MAX_ATTRIBUTE);
        let mut text = vec![0; length.ok_or_else(damaged)?];
        self.stream.read_exact(&mut text)?;
        Ok(text)
    }

    pub(crate) fn name(&mut self) -> io::Result<OsString> {
        let name = OsString::from_vec(self.text()?);
        check_name(&name)?;
        Ok(name)
    }

    fn time(&mut self) -> io::Result<Nanoseconds> {
        Ok(nanoseconds(self.number()? as i64, self.small_number()?.into()))
    }

    pub(crate) fn properties(&mut self) -> io::Result<Properties> {
        Ok(self.shift.apply(Properties {
            uid: self.small_number()?,
            gid: self.small_number()?,
            mode: self.small_number()?,
            accessed: self.time()?,
            modified: self.time()?,
            attributes: (0..self.number()?)
                .map(|_| Ok((self.text()?, self.text()?)))
                .collect::<io::Result<_>>()?,
        }))
    }

    fn file(&mut self, staging: &Staging, ahead: Option<&Path>) -> io::Result<()> {
        let directory = staging.cursor.directory();
        let name = self.name()?;
        let link = self.number()?;
        match ahead {
            Some(ahead) => take(&ahead.join(self.name()?), directory, &name)?,
            None => self.content(directory, &name)?,
        }
        self.properties()?.apply(&open_handle(directory, &name)?)?;
        if link > 0 {
            linkat(directory, name, &staging.contents, link.to_string(), AtFlags::empty())?;
        }
        Ok(())
    }

    fn content(&mut self, directory: &File, name: &OsStr) -> io::Result<()> {
        let kind = FileType::from_raw_mode(self.small_number()?);
        if kind.is_symlink() {
            return Ok(symlinkat(self.text()?, directory, name)?);
        } else if !kind.is_file() {
            return Ok(mknodat(directory, name, kind, PRIVATE, self.number()?)?);
        }
        let mut file = create_file(directory, name)?;
        file.set_len(self.number()?)?;
        while let length @ 1.. = self.number()? {
            Disk::of(&file)?.check_room(length)?;
            file.seek(SeekFrom::Start(self.number()?))?;
            copy_exactly(self.stream, &mut file, length)?;
        }
        Ok(())
    }
}

/// Moves a file, or copies it if it is on another disk.
fn take(file: &Path, directory: &File, name: &OsStr) -> io::Result<()> {
    match renameat_with(CWD, file, directory, name, RenameFlags::NOREPLACE) {
        Err(Errno::XDEV | Errno::INVAL) => {
            copy_content(&File::open(file)?, &create_file(directory, name)?, &|| false)
        }
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};

    use super::*;

    fn packed(directory: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(directory, &mut bytes, None).unwrap();
        bytes
    }

    #[test]
    fn unpacked_directory_has_the_links_holes_modes_and_times_of_the_original() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("from");
        let to = directory.path().join("to");
        fs::create_dir_all(from.join("inner/empty")).unwrap();
        let sparse = File::create(from.join("inner/sparse")).unwrap();
        sparse.write_all_at(b"data", 1 << 30).unwrap();
        sparse.set_len(2 << 30).unwrap();
        fs::hard_link(from.join("inner/sparse"), from.join("second")).unwrap();
        fs::hard_link(from.join("inner/sparse"), from.join("third")).unwrap();
        symlink("/etc/passwd", from.join("link")).unwrap();
        mknodat(rustix::fs::CWD, from.join("fifo"), FileType::Fifo, PRIVATE, 0).unwrap();
        fs::set_permissions(from.join("inner"), fs::Permissions::from_mode(0o2750)).unwrap();

        let bytes = packed(&from);
        unpack(&mut bytes.as_slice(), &to, &IdShift::default(), None).unwrap().finish().unwrap();

        assert!(bytes.len() < 1 << 20, "holes are left out");
        for name in ["", "inner", "inner/empty", "inner/sparse", "second", "third", "link", "fifo"] {
            let describe = |root: &Path| {
                let file = fs::symlink_metadata(root.join(name)).unwrap();
                (file.mode(), file.nlink(), file.modified().unwrap(), file.is_file().then_some(file.len()))
            };
            assert_eq!(describe(&to), describe(&from), "{name}");
        }
        let mut data = [0; 5];
        File::open(to.join("third")).unwrap().read_exact_at(&mut data, 1 << 30).unwrap();
        assert_eq!((&data, fs::read_link(to.join("link")).unwrap()), (b"data\0", "/etc/passwd".into()));
    }

    #[test]
    fn contents_that_were_sent_ahead_are_sent_again_only_if_they_have_changed() {
        let directory = tempfile::tempdir().unwrap();
        let [from, ahead, to] = ["from", "ahead", "to"].map(|name| directory.path().join(name));
        fs::create_dir(&from).unwrap();
        fs::write(from.join("large"), [7; 100_000]).unwrap();
        fs::hard_link(from.join("large"), from.join("second")).unwrap();
        fs::write(from.join("small"), "old").unwrap();
        crate::tests::wait_until_settled();
        let mut bytes = Vec::new();
        let sent = pack_ahead(&from, &mut bytes).unwrap();
        unpack(&mut bytes.as_slice(), &ahead, &IdShift::default(), None).unwrap().finish().unwrap();

        fs::write(from.join("small"), "new").unwrap();
        crate::tests::wait_until_settled();
        bytes.clear();
        pack(&from, &mut bytes, Some(sent)).unwrap();
        unpack(&mut bytes.as_slice(), &to, &IdShift::default(), Some(&ahead)).unwrap().finish().unwrap();

        assert!(bytes.len() < 1_000, "{}", bytes.len());
        assert_eq!(fs::read(to.join("small")).unwrap(), b"new");
        assert_eq!(fs::read(to.join("second")).unwrap(), [7; 100_000]);
    }

    #[test]
    fn stream_that_is_cut_off_or_names_another_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("from");
        let to = directory.path().join("to");
        fs::create_dir(&from).unwrap();
        fs::write(from.join("abcdefgh"), "text").unwrap();
        let bytes = packed(&from);
        let mut escaping = bytes.clone();
        let name = bytes.windows(8).position(|window| window == b"abcdefgh").unwrap();
        escaping[name..name + 8].copy_from_slice(b"../../xy");

        for mut stream in (0..bytes.len()).map(|length| &bytes[..length]).chain([escaping.as_slice()]) {
            assert!(unpack(&mut stream, &to, &IdShift::default(), None).is_err());
            crate::remove(&crate::unfinished_name(&to)).unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
