//! Reads the few files of `/proc` that Machines need (`proc(5)`). The crate `procfs` takes seconds to compile.

use std::net::{IpAddr, SocketAddr};
use std::{fs, io};

/// Reads a file below `/proc`. The name of a process need not be UTF-8: the kernel cuts it after 15 bytes.
pub(crate) fn read(path: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{path}"))?).into_owned())
}

/// The last word of the line that begins with the word `key`, in a file such as `vmstat` or `<pid>/status`.
pub(crate) fn value(path: &str, key: &str) -> Option<String> {
    let text = read(path).ok()?;
    let line = text.lines().find(|line| line.split_ascii_whitespace().next() == Some(key))?;
    line.split_ascii_whitespace().next_back().map(str::to_owned)
}

/// Fields of `<pid>/stat`.
#[derive(Debug)]
pub(crate) struct Stat {
    pub(crate) state: char,
    pub(crate) parent: i32,
    /// In user and in kernel mode.
    pub(crate) cpu_ticks: u64,
    /// Since the start of this computer.
    pub(crate) started_ticks: u64,
    pub(crate) resident_pages: u64,
}

impl Stat {
    /// The second field, the name, is in parentheses and may contain anything.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            state: fields.first()?.chars().next()?,
            parent: field(4)?.try_into().ok()?,
            cpu_ticks: field(14)? + field(15)?,
            started_ticks: field(22)?,
            resident_pages: field(24)?,
        })
    }
}

/// A line of `net/tcp` or `net/tcp6`.
#[derive(Debug)]
pub(crate) struct TcpSocket {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) state: u8,
    pub(crate) inode: u64,
}

impl TcpSocket {
    pub(crate) const ESTABLISHED: u8 = 1;
    pub(crate) const FIN_WAIT_2: u8 = 5;
    pub(crate) const CLOSE_WAIT: u8 = 8;
    pub(crate) const LISTEN: u8 = 10;

    /// All sockets in the network namespace of a process.
    pub(crate) fn in_network_of(pid: i32) -> io::Result<Vec<Self>> {
        let v4 = read(&format!("{pid}/net/tcp"))?;
        let v6 = match read(&format!("{pid}/net/tcp6")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            table => table?,
        };
        let parse =
            |line| Self::parse(line).ok_or_else(|| io::Error::other(format!("{line:?} is no socket")));
        v4.lines().skip(1).chain(v6.lines().skip(1)).map(parse).collect()
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        Some(Self {
            local: address(fields.nth(1)?)?,
            remote: address(fields.next()?)?,
            state: u8::from_str_radix(fields.next()?, 16).ok()?,
            inode: fields.nth(5)?.parse().ok()?,
        })
    }
}

/// The kernel prints an address as words of 32 bits in its own byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip: IpAddr = match ip.len() {
        8 => word(0)?.into(),
        _ => <[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].as_flattened()).ok()?.into(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_is_found_with_both_of_its_addresses() {
        for ip in ["127.0.0.1", "::1"] {
            let listener = TcpListener::bind((ip, 0)).unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let ends = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            // The kernel can skip a line while other sockets close.
            let mut sockets =
                (0..5).flat_map(|_| TcpSocket::in_network_of(std::process::id() as i32).unwrap());
            let found = sockets.find(|socket| (socket.local, socket.remote) == ends).unwrap();
            assert_eq!(found.state, TcpSocket::ESTABLISHED);
        }
    }

    #[test]
    fn value_is_found_by_its_whole_key() {
        assert_eq!(value("self/status", "NSpid:"), Some(std::process::id().to_string()));
        assert_eq!(value("self/status", "NS"), None);
    }
}
