//! The process of the keeper.

#![allow(clippy::disallowed_methods, reason = "this process has no other clock")]

use std::io;
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use socket2::{Domain, Socket, Type};

use crate::channel::{Channel, List, Notice};

/// The hidden subcommand that runs [`main`].
pub const SUBCOMMAND: &str = "socket-keeper";
/// How long clients wait for a node to start. One that fails before it serves does not prolong this.
pub const HOLD_TIME: Duration = Duration::from_secs(5);
/// Each notice is sent this often, because it may be lost.
const COPIES: usize = 3;

/// Standard input is the socket at which nodes connect. Errors have no reader; the node sees that the keeper is gone.
pub fn main() -> ExitCode {
    let start = || {
        // Signals to the node's terminal or process group must not reach the keeper.
        rustix::process::setsid()?;
        rustix::thread::set_name(c"socket-keeper")?;
        run(&io::stdin().as_fd().try_clone_to_owned()?.into(), HOLD_TIME)
    };
    start().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

pub(crate) fn run(listener: &Socket, hold_time: Duration) -> io::Result<()> {
    let mut held = List::default();
    let mut deadline = Instant::now() + hold_time;
    while wait([listener], Some(deadline))? == [true] {
        let Err(_disconnected) = serve(&Channel::new(listener.accept()?.0)?, listener, &mut held);
        if held.sockets.is_empty() {
            break;
        }
        if std::mem::take(&mut held.is_serving) {
            deadline = Instant::now() + hold_time;
        }
        for notice in held.notices.drain(..) {
            // The receiver then learns of the end as it does when a whole server fails.
            let _lost = send(&notice);
        }
    }
    Ok(())
}

fn serve(node: &Channel, listener: &Socket, held: &mut List) -> io::Result<std::convert::Infallible> {
    node.send(&held.sockets, &[], false)?;
    loop {
        let [has_news, _] = wait([node.as_fd(), listener.as_fd()], None)?;
        if has_news {
            *held = node.receive()?;
            node.send([], &[], false)?;
        } else {
            // Two nodes never overlap.
            drop(listener.accept()?);
        }
    }
}

/// Returns which of the sockets can be read.
fn wait<const N: usize>(sockets: [impl AsFd; N], deadline: Option<Instant>) -> io::Result<[bool; N]> {
    let mut polled = sockets.each_ref().map(|socket| PollFd::new(socket, PollFlags::IN));
    let timeout =
        deadline.map(|deadline| Timespec::try_from(deadline.saturating_duration_since(Instant::now())));
    let timeout = timeout.transpose().map_err(io::Error::other)?;
    retry_on_intr(|| poll(&mut polled, timeout.as_ref()))?;
    Ok(polled.map(|socket| !socket.revents().is_empty()))
}

fn send(Notice { to, bytes }: &Notice) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(*to), Type::DGRAM, None)?;
    (0..COPIES).try_for_each(|_| socket.send_to(bytes, &(*to).into()).map(drop))
}
