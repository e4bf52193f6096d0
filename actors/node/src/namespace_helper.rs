//! `skein network-namespace JOB`: a short-lived process that makes or enters a network namespace, and passes descriptors
//! from there to the node. An ordinary user needs a user namespace for that, which a process with several threads can't
//! enter.

mod hub;
mod process;
mod tcp;

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::ExitCode;

use socket_keeper::Channel;

pub(crate) use self::hub::HubNamespaces;
pub use self::process::SUBCOMMAND;
use self::process::{Job, StepError, at};
pub(crate) use self::tcp::obtain as obtain_tcp_namespace;

/// Does the job that the second argument names. The standard input is a socket to the node.
pub fn main() -> ExitCode {
    match do_job() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn do_job() -> Result<(), StepError> {
    let job = std::env::args().nth(2).and_then(|name| Job::named(&name));
    let job = job.ok_or(io::ErrorKind::InvalidInput.into()).map_err(at("read the arguments"))?;
    let (node, given) = connect().map_err(at("receive from the node"))?;

    let made = match job {
        Job::MakeTcp => tcp::make()?,
        Job::MakeHub => hub::make()?,
        Job::EnterMachine => hub::enter_machine(&given)?,
    };
    node.send(&made, &[], false).map_err(at("pass the descriptors to the node"))
}

fn connect() -> io::Result<(Channel, Vec<OwnedFd>)> {
    let node = Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    let given = node.receive()?.sockets;
    Ok((node, given))
}
