//! `skein ssh sftp`: copies a file from or to a Machine. As flyctl does, it replaces no file.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::session::{Action, Request};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;

use super::choice::Place;
use super::earlier::RemoteFile;
use super::session::Session;
use crate::out;

pub(super) async fn get(client: &Client, place: &Place, path: &str, local: &Path) -> anyhow::Result<()> {
    let writing = || format!("write {}", local.display());
    ensure!(local.symlink_metadata().is_err(), "{} exists already", local.display());
    let directory =
        local.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(directory).with_context(writing)?;
    let size = match open(client, place, Action::Get { path: path.to_owned() }).await? {
        Some(session) => {
            let output = tokio::fs::File::from_std(file.as_file().try_clone().with_context(writing)?);
            transfer(session, tokio::io::empty(), output).await.with_context(|| describe(place, path))?;
            file.stream_position().with_context(writing)?
        }
        None => by_exec(client, place, path)?.get(file.as_file_mut()).await?,
    };
    file.persist_noclobber(local).with_context(writing)?;
    out::note(&format!("{size} bytes were written to {}", local.display()));
    Ok(())
}

pub(super) async fn put(
    client: &Client,
    place: &Place,
    path: &str,
    local: &Path,
    mode: u32,
) -> anyhow::Result<()> {
    let file = File::open(local).with_context(|| format!("read {}", local.display()))?;
    let mut size = 0;
    match open(client, place, Action::Put { path: path.to_owned(), mode }).await? {
        Some(session) => {
            let input =
                InspectReader::new(tokio::fs::File::from_std(file), |bytes| size += bytes.len() as u64);
            transfer(session, input, tokio::io::sink()).await.with_context(|| describe(place, path))?;
        }
        None => size = by_exec(client, place, path)?.put(file, mode).await?,
    }
    out::note(&format!("{size} bytes were written to {}", describe(place, path)));
    Ok(())
}

async fn open(client: &Client, place: &Place, action: Action) -> anyhow::Result<Option<Session>> {
    let request = Request { action, user: place.user.clone() };
    Session::open(client, place.machine, &request)
        .await
        .with_context(|| format!("reach Machine {}", place.machine))
}

async fn transfer(
    session: Session,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    let code = session.run(input, output, &mut errors, false).await?;
    ensure!(code == 0 || !errors.is_empty(), "the copy has ended with code {code}");
    ensure!(code == 0, "{}", String::from_utf8_lossy(&errors).trim());
    Ok(())
}

fn by_exec<'a>(client: &'a Client, place: &'a Place, path: &'a str) -> anyhow::Result<RemoteFile<'a>> {
    place.check_earlier_release()?;
    Ok(RemoteFile { client, app: &place.app, machine: place.machine, path })
}

fn describe(place: &Place, path: &str) -> String {
    format!("{path} in Machine {}", place.machine)
}
