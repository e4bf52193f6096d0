//! Reserves file descriptors for the node itself, since the kernel limits their number per process.
//!
//! Without free descriptors, the node cannot read files, start processes or check their health.
//! Clients can open any number of connections, so they must leave some descriptors free. No count
//! is needed: the kernel assigns the lowest free number, so a high number means that all lower
//! numbers are in use.

mod shares;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::{TcpSocket, TcpStream};

pub use self::shares::{Holder, Share};
use skein_clock as clock;

/// The use of a descriptor. When descriptors run short, the uses are refused in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorUse {
    /// A connection opened from outside the node: by a client, or by a program in a Machine.
    Client,
    /// A connection to a Machine, or a descriptor that its process needs.
    Machine,
    /// A connection to the API, which must answer even when clients have used up their share.
    Api,
}

impl DescriptorUse {
    /// The share of the limit, in sixteenths, up to which this use may take descriptors. The rest
    /// is reserved for the later uses and the node itself.
    const fn sixteenths(self) -> u64 {
        match self {
            Self::Client => 12,
            Self::Machine => 13,
            Self::Api => 14,
        }
    }

    /// Whether a new descriptor may be kept for this use. If not, the caller must close it at once.
    pub fn may_keep(self, descriptor: &impl AsFd) -> bool {
        let number = descriptor.as_fd().as_raw_fd().unsigned_abs();
        fits(u64::from(number), self, limit())
    }

    /// Checks whether a descriptor for this use is available now.
    ///
    /// # Errors
    /// [`DescriptorShortage`], also if the kernel refuses a new descriptor for another reason.
    pub fn check(self) -> Result<(), DescriptorShortage> {
        let free = std::fs::File::open("/dev/null").is_ok_and(|probe| self.may_keep(&probe));
        if free { Ok(()) } else { Err(DescriptorShortage::now()) }
    }
}

fn fits(number: u64, usage: DescriptorUse, limit: u64) -> bool {
    number < limit / 16 * usage.sixteenths()
}

/// The error for a process that has too few descriptors left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorShortage {
    /// The number of descriptors in use.
    pub used: u64,
    /// The maximum number of descriptors of this process.
    pub limit: u64,
}

impl DescriptorShortage {
    fn now() -> Self {
        let limit = limit();
        // Counting needs a descriptor itself, so it fails if all of them are in use.
        Self { used: used().unwrap_or(limit), limit }
    }

    /// Returns the error of an operation that needs a descriptor and gets none.
    pub fn error() -> io::Error {
        io::Error::new(io::ErrorKind::QuotaExceeded, Self::now())
    }

    /// Whether an operation failed for lack of a descriptor, refused either by this process or by
    /// the kernel.
    pub fn is_cause_of(error: &io::Error) -> bool {
        let by_kernel = [Some(libc::EMFILE), Some(libc::ENFILE)].contains(&error.raw_os_error());
        by_kernel || error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }

    /// Logs that an operation was refused, at most once in ten seconds.
    pub fn log(refused: &str) {
        if is_warning_due() {
            tracing::warn!("{refused}: {}", Self::now());
        }
    }
}

fn is_warning_due() -> bool {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = clock::monotonic_ms();
    let last = LAST.load(Ordering::Relaxed);
    let is_due = last == 0 || now.saturating_sub(last) >= 10_000;
    is_due && LAST.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
}

impl fmt::Display for DescriptorShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { used, limit } = self;
        write!(
            f,
            "{used} of the node's {limit} file descriptors are in use; raise its limit of open files (`LimitNOFILE` in a \
             systemd unit, `ulimit -Hn` in a shell)"
        )
    }
}

impl std::error::Error for DescriptorShortage {}

/// Connects to a TCP server, with keep-alive.
///
/// # Errors
/// An error from the kernel, or [`DescriptorShortage`].
pub async fn connect(to: SocketAddr, usage: DescriptorUse) -> io::Result<TcpStream> {
    new_socket(to, usage)?.connect(to).await
}

/// Like [`connect`], but from this address of the host.
///
/// # Errors
/// The same as [`connect`], also if the host does not have the address.
pub async fn connect_from(source: IpAddr, to: SocketAddr, usage: DescriptorUse) -> io::Result<TcpStream> {
    let socket = new_socket(to, usage)?;
    choose_port_on_connect(&socket)?;
    socket.bind((source, 0).into())?;
    socket.connect(to).await
}

fn new_socket(to: SocketAddr, usage: DescriptorUse) -> io::Result<TcpSocket> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    skein_tcp::keep_alive(&socket);
    if usage.may_keep(&socket) { Ok(socket) } else { Err(DescriptorShortage::error()) }
}

/// Makes the kernel choose the local port when the socket connects, and not when it is bound. An address can then have
/// a connection from each port to every destination. Otherwise all its connections share the 28,000 local ports.
fn choose_port_on_connect(socket: &TcpSocket) -> io::Result<()> {
    let enabled: libc::c_int = 1;
    #[allow(unsafe_code, reason = "no library sets this option; the kernel reads an integer")]
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_BIND_ADDRESS_NO_PORT,
            std::ptr::from_ref(&enabled).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The soft and hard limits with which this process was started.
static INHERITED: OnceLock<(u64, u64)> = OnceLock::new();

/// Returns the maximum number of descriptors of this process.
pub fn limit() -> u64 {
    static LIMIT: AtomicU64 = AtomicU64::new(0);
    match LIMIT.load(Ordering::Relaxed) {
        // Not cached yet. The value is cached only after [`raise_limit`].
        0 => {
            let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
            if INHERITED.get().is_some() {
                LIMIT.store(limit, Ordering::Relaxed);
            }
            limit
        }
        limit => limit,
    }
}

/// Returns the number of descriptors in use.
///
/// # Errors
/// If the system does not provide the list of descriptors.
pub fn used() -> io::Result<u64> {
    // Reading the directory opens one descriptor itself.
    Ok((std::fs::read_dir("/dev/fd")?.count() as u64).saturating_sub(1))
}

/// Raises the soft limit to the hard limit. The usual soft limit is lower because programs that use
/// `select` cannot handle high numbers; [`restore_limits`] restores it for child processes.
///
/// # Errors
/// An error from the kernel; the limit is unchanged then.
pub fn raise_limit() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    INHERITED.get_or_init(|| (soft, hard));
    Ok(())
}

/// Gives a child process the limits with which this process was started.
pub fn restore_limits(command: &mut Command) {
    let Some((soft, hard)) = INHERITED.get().copied() else { return };
    #[allow(unsafe_code, reason = "between fork and exec only one system call is made")]
    unsafe {
        command.pre_exec(move || Ok(setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_refused_first_and_the_node_keeps_the_last_descriptors() {
        let max_descriptors = |usage| (0..1_024).filter(|number| fits(*number, usage, 1_024)).count();
        assert_eq!(
            [DescriptorUse::Client, DescriptorUse::Machine, DescriptorUse::Api].map(max_descriptors),
            [768, 832, 896]
        );
        assert!(fits(700_000, DescriptorUse::Client, 1 << 20));
    }

    #[test]
    fn shortage_is_recognized_from_this_process_and_from_the_kernel() {
        assert!(DescriptorShortage::is_cause_of(&DescriptorShortage::error()));
        assert!(DescriptorShortage::is_cause_of(&io::Error::from_raw_os_error(libc::EMFILE)));
        assert!(!DescriptorShortage::is_cause_of(&io::ErrorKind::ConnectionRefused.into()));
        let text = DescriptorShortage { used: 900, limit: 1_024 }.to_string();
        assert!(text.contains("900 of the node's 1024") && text.contains("LimitNOFILE"), "{text}");
    }

    #[test]
    fn child_process_gets_the_original_limit() {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        raise_limit().unwrap();
        assert_eq!(limit(), hard);
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -Sn; ulimit -Hn"]);
        restore_limits(&mut shell);
        let output = String::from_utf8(shell.output().unwrap().stdout).unwrap();
        let limit = |line: &str| line.parse().unwrap_or(u64::MAX);
        assert_eq!(output.lines().map(limit).collect::<Vec<_>>(), [soft, hard]);
    }
}
