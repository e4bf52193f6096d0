//! The app: a process that answers with the name of its directory, and logs its probes and POSTs there.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

pub(super) const PORT: u16 = 8080;
/// The files with a line for each probe, and for each POST.
pub(super) const PROBES: &str = "probes";
pub(super) const POSTS: &str = "posts";
/// While this file exists, all answers have the status 500.
pub(super) const BROKEN: &str = "broken";

pub(crate) async fn serve(directory: &Path) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let mut connections = JoinSet::new();
    loop {
        connections.spawn(answer(listener.accept().await?.0, directory.to_owned()));
        // Proxies reset connections during faults. Any other error shows as a failed request.
        while connections.try_join_next().is_some() {}
    }
}

/// Requests have no body: the path identifies a POST.
async fn answer(mut connection: TcpStream, directory: PathBuf) -> io::Result<()> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let (reader, mut writer) = connection.split();
    let mut lines = BufReader::new(reader).lines();
    while let Some(request) = lines.next_line().await? {
        while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
        for (prefix, log) in [("GET /health", PROBES), ("POST", POSTS)] {
            if request.starts_with(prefix) {
                File::options()
                    .append(true)
                    .open(directory.join(log))?
                    .write_all(format!("{request}\n").as_bytes())?;
            }
        }

        let status = if directory.join(BROKEN).exists() { "500 Broken" } else { "200 OK" };
        writer
            .write_all(
                format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{name}", name.len()).as_bytes(),
            )
            .await?;
    }
    Ok(())
}
