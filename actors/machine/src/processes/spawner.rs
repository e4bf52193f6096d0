//! Starts `machine-init` processes. Each one is the parent of a Machine's processes.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, mpsc};

use skein_descriptors as descriptors;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::cgroups::Cgroups;
use crate::config::InitProgram;

/// Starts `machine-init` processes from a dedicated thread, which ends with the last clone of this value.
///
/// The kernel sends a child its parent-death signal (`PR_SET_PDEATHSIG`) when the thread that started it
/// ends, and Tokio can end its threads at any time.
#[derive(Debug, Clone)]
pub(crate) struct Spawner {
    jobs: mpsc::Sender<Job>,
    /// Directories and files that Machines in namespaces of their own do not see.
    pub(crate) hidden: Arc<[PathBuf]>,
}

struct Job {
    label: String,
    runtime: Handle,
    reply: oneshot::Sender<io::Result<(StdStream, Child)>>,
}

impl Spawner {
    /// Opens the binary. Its path may change afterwards.
    pub(crate) fn new(
        InitProgram { path, hidden }: &InitProgram,
        cgroups: Option<Cgroups>,
    ) -> io::Result<Self> {
        let exe = File::open(path)?;
        let (sender, jobs) = mpsc::channel::<Job>();
        std::thread::Builder::new().name("machine-spawner".into()).spawn(move || {
            for Job { label, runtime, reply } in jobs {
                let started = start(&exe, &label, &runtime);
                if let Ok((_, child)) = &started
                    && let Some(cgroups) = &cgroups
                {
                    cgroups.detach(child);
                }
                // Fails when the Machine's actor has ended. Dropping the socket then ends the machine-init.
                let _ = reply.send(started);
            }
        })?;
        Ok(Self { jobs: sender, hidden: hidden.as_slice().into() })
    }

    /// Starts a machine-init and returns the node's end of the socket to it. `label` names it in the list of
    /// processes.
    pub(crate) async fn spawn(&self, label: String) -> io::Result<(UnixStream, Child)> {
        let (reply, answer) = oneshot::channel();
        let thread_ended = || io::Error::other("the spawner thread is gone");
        self.jobs.send(Job { label, runtime: Handle::current(), reply }).map_err(|_| thread_ended())?;
        let (stream, child) = answer.await.map_err(|_| thread_ended())??;
        stream.set_nonblocking(true)?;
        Ok((UnixStream::from_std(stream)?, child))
    }
}

/// Starts a machine-init whose standard input is a socket to the node. The machine-init inherits no other
/// descriptor, because all descriptors of the node close on exec.
fn start(exe: &File, label: &str, runtime: &Handle) -> io::Result<(StdStream, Child)> {
    let (node_end, init_end) = StdStream::pair()?;
    let mut command = std::process::Command::new(format!("/proc/self/fd/{}", exe.as_raw_fd()));
    command
        .arg0("skein")
        .args(["machine-init", label])
        .env_clear()
        .current_dir("/")
        .stdin(OwnedFd::from(init_end))
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    descriptors::restore_limits(&mut command);
    let _runtime = runtime.enter();
    let child = tokio::process::Command::from(command).spawn()?;
    Ok((node_end, child))
}
