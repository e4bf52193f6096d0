//! Small file systems that a test can fill.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted file system of limited size.
pub(crate) struct Disk(PathBuf);

impl Disk {
    /// Mounts a file system of this size at `path`. Returns `None` if this process may not mount file
    /// systems.
    pub(crate) fn new(path: &Path, mebibytes: u32) -> Option<Self> {
        fs::create_dir_all(path).expect("make a directory for the disk");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m,mode=755"), "skein-test"]).arg(path);
        mount.status().is_ok_and(|done| done.success()).then(|| Self(path.to_owned()))
    }

    pub(crate) fn fill(&self) {
        let mut file =
            OpenOptions::new().create(true).append(true).open(self.0.join("filler")).expect("make a file");
        // Write large blocks first, then fill the remaining space with smaller ones.
        while file.write_all(&[1; 1 << 20]).is_ok() {}
        while file.write_all(&[1; 4_096]).is_ok() {}
    }

    pub(crate) fn make_room(&self) {
        fs::remove_file(self.0.join("filler")).expect("remove the file");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Processes that still use the file system are ended by the test's other guards.
        let done = Command::new("umount").arg("--lazy").arg(&self.0).status();
        assert!(done.is_ok_and(|done| done.success()), "{} stays mounted", self.0.display());
        // The mount point cannot be removed while a process uses it.
        let _gone = fs::remove_dir(&self.0);
    }
}
