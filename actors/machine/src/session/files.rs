//! Reads and writes a file of a Machine, without any program of its image.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};

use rustix::fs::{CWD, Mode, OFlags, RenameFlags, ResolveFlags, openat2, renameat_with};
use rustix::io::Errno;
use skein_api_types::session::Frame;

/// Copies a file to standard output.
pub(super) fn get(path: &str) -> io::Result<()> {
    let unreadable = |reason: &dyn std::fmt::Display| {
        io::Error::other(format!("it is no file that can be read: {reason}"))
    };
    let mut file = open_inside(path).map_err(|error| unreadable(&error))?;
    if !file.metadata()?.is_file() {
        return Err(unreadable(&"copy a directory with `skein ssh console -C \"tar -c DIR\" > FILE`"));
    }
    let mut stdout = io::stdout().lock();
    io::copy(&mut file, &mut stdout)?;
    stdout.flush()
}

/// Opens a file for reading. This process runs a binary of the server, to which links such as `/proc/self/exe` lead.
fn open_inside(path: &str) -> io::Result<File> {
    // Without `NONBLOCK`, opening a pipe would wait for its writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS) {
        Ok(file) => Ok(file.into()),
        // A kernel before 5.6 runs no images, and other Machines see the server's files anyway.
        Err(Errno::NOSYS) => Ok(rustix::fs::open(path, flags, Mode::empty())?.into()),
        Err(Errno::LOOP) => Err(io::Error::other("its path has a link of /proc, or a loop of links")),
        Err(error) => Err(error.into()),
    }
}

/// Makes a file of the frames on standard input. It gets its name when it is complete, and replaces no other.
pub(super) fn put(path: &str, mode: u32) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok() {
        return Err(io::Error::other("it exists already"));
    }
    let part = format!("{path}.{}.part", std::process::id());
    let file = File::options().write(true).create_new(true).mode(0o600).open(&part)?;
    let written =
        fill(file, mode).and_then(|()| match renameat_with(CWD, &part, CWD, path, RenameFlags::NOREPLACE) {
            // The file system does not know the flag.
            Err(Errno::INVAL) => fs::rename(&part, path),
            result => Ok(result?),
        });
    if written.is_err() {
        fs::remove_file(part)?;
    }
    written
}

fn fill(mut file: File, mode: u32) -> io::Result<()> {
    let mut stdin = io::stdin().lock();
    loop {
        match Frame::read_blocking(&mut stdin)? {
            Frame::Input(bytes) => file.write_all(&bytes)?,
            Frame::EndOfInput => break,
            Frame::Size(..) | Frame::Output(_) | Frame::Error(_) | Frame::Exit(_) => {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
    }
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_followed_except_those_of_proc() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        for (name, target, opens) in [("inside", "file", true), ("outside", "/proc/self/exe", false)] {
            let link = dir.path().join(name);
            std::os::unix::fs::symlink(target, &link).unwrap();
            assert_eq!(open_inside(link.to_str().unwrap()).is_ok(), opens, "{target}");
        }
        assert!(open_inside("/proc/self/exe").unwrap_err().to_string().contains("/proc"));
    }
}
