//! Packs a tree into a stream of bytes, and unpacks it, with everything that a [copy](crate::copy()) keeps.
//!
//! The stream follows the walk through the tree, and has names but no paths. So a tree can have any depth, and no
//! stream can name a place outside its folder. Numbers have eight bytes, most significant first, and a text has its
//! length before it. After [`MAGIC`], each record begins with its kind:
//!
//! | kind | followed by |
//! |---|---|
//! | [`FOLDER`] | name |
//! | [`END`] | properties of the folder |
//! | [`FILE`] | name, link number or 0, mode, content, properties |
//! | [`LINK`] | name, link number, 1 for the file's last name |
//!
//! The content is the target of a symbolic link, the number of a device, or the length of a regular file and its
//! ranges with data: length, offset and bytes, until a length of 0.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, linkat, mkdirat, mknodat, openat, readlinkat,
    renameat, symlinkat,
};

use crate::copy::{Staging, UnfinishedCopy, next_data};
use crate::in_place::{LinkCounts, resolve};
use crate::metadata::{MAX_ATTRIBUTE, Properties};
use crate::walk::{Entry, Step, open_handle, walk};

const MAGIC: u64 = u64::from_be_bytes(*b"skeintr1");
const FOLDER: u64 = 1;
const END: u64 = 2;
const FILE: u64 = 3;
/// A further name of a file.
const LINK: u64 = 4;

/// Writes the folder `from` to `to`. Nothing may change the folder meanwhile.
///
/// # Errors
/// When a part of the folder can't be read, or `to` fails.
pub fn pack(from: &Path, to: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer { to, link_counts: LinkCounts::default(), link_numbers: BTreeMap::new() };
    packer.numbers(&[MAGIC])?;
    walk(&resolve(from)?, |step| match step {
        Step::Enter(entry) => packer.numbers(&[FOLDER]).and_then(|()| packer.text(entry.name.as_bytes())),
        Step::Leave(entry) => packer.numbers(&[END]).and_then(|()| packer.properties(entry.handle)),
        Step::File(entry) => packer.file(&entry),
    })
}

struct Packer<'a> {
    to: &'a mut dyn Write,
    link_counts: LinkCounts,
    /// By device and inode.
    link_numbers: BTreeMap<(u64, u64), u64>,
}

impl Packer<'_> {
    fn numbers(&mut self, numbers: &[u64]) -> io::Result<()> {
        numbers.iter().try_for_each(|number| self.to.write_all(&number.to_be_bytes()))
    }

    fn text(&mut self, text: &[u8]) -> io::Result<()> {
        self.numbers(&[text.len() as u64])?;
        self.to.write_all(text)
    }

    fn properties(&mut self, file: &File) -> io::Result<()> {
        let Properties { uid, gid, mode, times, attributes } = Properties::read(file)?;
        self.numbers(&[uid.into(), gid.into(), mode.into()])?;
        for time in [times.last_access, times.last_modification] {
            self.numbers(&[time.tv_sec as u64, time.tv_nsec as u64])?;
        }
        self.numbers(&[attributes.len() as u64])?;
        attributes.iter().try_for_each(|(name, value)| self.text(name).and_then(|()| self.text(value)))
    }

    fn file(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let metadata = &entry.metadata;
        let (count, next) = (self.link_counts.count(metadata), self.link_numbers.len() as u64 + 1);
        let link = match metadata.nlink() {
            0 | 1 => 0,
            _ => *self.link_numbers.entry((metadata.dev(), metadata.ino())).or_insert(next),
        };
        self.numbers(&[if count == 1 { FILE } else { LINK }])?;
        self.text(entry.name.as_bytes())?;
        if count > 1 {
            return self.numbers(&[link, (count == metadata.nlink()).into()]);
        }
        self.numbers(&[link, metadata.mode().into()])?;
        if metadata.is_file() {
            self.content(&File::open(entry.proc_path())?, metadata.len())?;
        } else if metadata.is_symlink() {
            self.text(readlinkat(entry.handle, "", Vec::new())?.as_bytes())?;
        } else {
            self.numbers(&[metadata.rdev()])?;
        }
        self.properties(entry.handle)
    }

    fn content(&mut self, mut file: &File, length: u64) -> io::Result<()> {
        self.numbers(&[length])?;
        let mut position = 0;
        while let Some(data) = next_data(file, position)? {
            self.numbers(&[data.end - data.start, data.start])?;
            file.seek(SeekFrom::Start(data.start))?;
            copy_exactly(&mut file, self.to, data.end - data.start)?;
            position = data.end;
        }
        self.numbers(&[0])
    }
}

fn copy_exactly(from: &mut dyn Read, to: &mut dyn Write, length: u64) -> io::Result<()> {
    let copied = io::copy(&mut from.take(length), to)?;
    if copied == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the archive is damaged, or of a later release")
}

/// Creates the folder `to` from the output of [`pack`].
///
/// # Errors
/// When the stream is damaged or a file can't be written. The folder with the
/// [`unfinished_name`](crate::unfinished_name) of `to` is then left for the caller to remove.
pub fn unpack(from: &mut dyn Read, to: &Path) -> io::Result<UnfinishedCopy> {
    let mut from = Unpacker(from);
    if [from.number()?, from.number()?] != [MAGIC, FOLDER] {
        return Err(damaged());
    }
    from.text()?;
    let (Staging { folder, mut cursor, links }, mut depth) = (Staging::create(to)?, 0_usize);
    loop {
        match from.number()? {
            FOLDER => {
                let name = from.name()?;
                mkdirat(cursor.folder(), name.as_slice(), Mode::RWXU)?;
                cursor.descend(open_handle(cursor.folder(), OsStr::from_bytes(&name))?)?;
                depth += 1;
            }
            END if depth == 0 => return Ok(UnfinishedCopy::new(folder, to, from.properties()?)),
            END => {
                from.properties()?.apply(&cursor.ascend()?)?;
                depth -= 1;
            }
            FILE => from.file(cursor.folder(), &links)?,
            LINK => {
                let (name, link) = (from.name()?, from.number()?.to_string());
                match from.number()? {
                    0 => linkat(&links, link, cursor.folder(), name, AtFlags::empty())?,
                    // The file may have as many names as the file system allows.
                    _ => renameat(&links, link, cursor.folder(), name)?,
                }
            }
            _ => return Err(damaged()),
        }
    }
}

struct Unpacker<'a>(&'a mut dyn Read);

impl Unpacker<'_> {
    fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact(&mut bytes)?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn small_number(&mut self) -> io::Result<u32> {
        self.number()?.try_into().map_err(|_| damaged())
    }

    fn text(&mut self) -> io::Result<Vec<u8>> {
        let length = Some(self.small_number()? as usize).filter(|length| *length <= MAX_ATTRIBUTE);
        let mut text = vec![0; length.ok_or_else(damaged)?];
        self.0.read_exact(&mut text)?;
        Ok(text)
    }

    fn name(&mut self) -> io::Result<Vec<u8>> {
        Some(self.text()?)
            .filter(|name| !name.contains(&b'/') && name != b"." && name != b"..")
            .ok_or_else(damaged)
    }

    fn time(&mut self) -> io::Result<Timespec> {
        Ok(Timespec { tv_sec: self.number()? as i64, tv_nsec: self.small_number()?.into() })
    }

    fn properties(&mut self) -> io::Result<Properties> {
        let (uid, gid, mode) = (self.small_number()?, self.small_number()?, self.small_number()?);
        let times = Timestamps { last_access: self.time()?, last_modification: self.time()? };
        let attributes =
            (0..self.number()?).map(|_| Ok((self.text()?, self.text()?))).collect::<io::Result<_>>()?;
        Ok(Properties { uid, gid, mode, times, attributes })
    }

    fn file(&mut self, folder: &File, links: &File) -> io::Result<()> {
        let (name, link, kind) =
            (self.name()?, self.number()?, FileType::from_raw_mode(self.small_number()?));
        let (name, private) = (OsStr::from_bytes(&name), Mode::RUSR | Mode::WUSR);
        if kind == FileType::RegularFile {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let mut file = File::from(openat(folder, name, flags, private)?);
            file.set_len(self.number()?)?;
            while let length @ 1.. = self.number()? {
                file.seek(SeekFrom::Start(self.number()?))?;
                copy_exactly(self.0, &mut file, length)?;
            }
        } else if kind == FileType::Symlink {
            symlinkat(self.text()?, folder, name)?;
        } else {
            mknodat(folder, name, kind, private, self.number()?)?;
        }
        self.properties()?.apply(&open_handle(folder, name)?)?;
        if link > 0 {
            linkat(folder, name, links, link.to_string(), AtFlags::empty())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};

    use super::*;

    fn packed(folder: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(folder, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn unpacked_folder_has_the_links_holes_modes_and_times_of_the_original() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        fs::create_dir_all(from.join("inner/empty")).unwrap();
        let sparse = File::create(from.join("inner/sparse")).unwrap();
        sparse.write_all_at(b"data", 1 << 30).unwrap();
        sparse.set_len(2 << 30).unwrap();
        fs::hard_link(from.join("inner/sparse"), from.join("second")).unwrap();
        fs::hard_link(from.join("inner/sparse"), from.join("third")).unwrap();
        symlink("/etc/passwd", from.join("link")).unwrap();
        mknodat(rustix::fs::CWD, from.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        fs::set_permissions(from.join("inner"), fs::Permissions::from_mode(0o2750)).unwrap();

        let bytes = packed(&from);
        unpack(&mut bytes.as_slice(), &to).unwrap().finish().unwrap();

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
    fn stream_that_is_cut_off_or_names_another_folder_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        fs::create_dir(&from).unwrap();
        fs::write(from.join("abcdefgh"), "text").unwrap();
        let bytes = packed(&from);
        let mut escaping = bytes.clone();
        let name = bytes.windows(8).position(|window| window == b"abcdefgh").unwrap();
        escaping[name..name + 8].copy_from_slice(b"../../xy");

        for mut stream in (0..bytes.len()).map(|length| &bytes[..length]).chain([escaping.as_slice()]) {
            assert!(unpack(&mut stream, &to).is_err());
            crate::remove(&crate::unfinished_name(&to)).unwrap();
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
