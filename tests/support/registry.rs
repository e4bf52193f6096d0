//! A registry on loopback that serves the images of a layout, by their tags alone.

use std::fs::{self, File};
use std::process::Command;

use super::images::Layout;
use super::process::ChildGuard;
use super::{TIMEOUT, eventually};

pub(crate) struct Registry {
    _process: ChildGuard,
    pub(crate) host: String,
    log: std::path::PathBuf,
}

impl Registry {
    pub(crate) fn of(layout: &Layout) -> Self {
        let log = layout.path.with_extension("log");
        let mut python = Command::new("python3");
        python.args(["-c", include_str!("registry.py")]).arg(&layout.path).args(["127.0.0.1", "0"]);
        let process = ChildGuard::start(python.stdout(File::create(&log).unwrap()));
        let port: u16 =
            eventually("the registry listens", TIMEOUT, || fs::read_to_string(&log).unwrap().trim().parse());
        Self { _process: process, host: format!("127.0.0.1:{port}"), log }
    }

    pub(crate) fn requests(&self, text: &str) -> usize {
        fs::read_to_string(&self.log).unwrap().matches(text).count()
    }
}
