//! Polls the API for the details of the row that the user opened in `skein top`: a node, app, Machine, log or request.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use skein_api_client::Client;
use skein_api_types::LogLineJson;
use skein_model::{AppName, MachineId};
use tokio::sync::mpsc;

use super::details::{self, Details, Loaded, Subject};
use super::state::Update;
use crate::ctx::Ctx;
use crate::logs::LogReader;

/// The interval at which details are loaded again.
const INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for an attempt to load details.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The number of log lines that are kept.
const MAX_LINES: usize = 1_000;

/// Loads the details of `subject` every [`INTERVAL`] and sends them to `updates`, until the receiver is dropped. The
/// record of a request never changes, so polling stops once it has been loaded.
pub(super) async fn poll_details(subject: Subject, ctx: Ctx, updates: mpsc::Sender<Update>) {
    let mut log = None;
    loop {
        let attempt = load_once(&subject, &ctx, &mut log);
        let result = match tokio::time::timeout(TIMEOUT, attempt).await {
            Ok(result) => result.map_err(|error| format!("{error:#}")),
            Err(_) => Err(format!("no answer within {} s", TIMEOUT.as_secs())),
        };
        let is_complete = result.is_ok() && matches!(subject, Subject::Request(_));
        if result.is_err() {
            // `Log` holds a client for the cluster's address, which can change when the cluster restarts. Discard it,
            // so that the next attempt uses a new client and reads the log from the beginning.
            log = None;
        }
        let loaded = Loaded { subject: subject.clone(), result };
        if updates.send(Update::Loaded(loaded)).await.is_err() || is_complete {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn load_once(subject: &Subject, ctx: &Ctx, log: &mut Option<Log>) -> anyhow::Result<Details> {
    let client = ctx.client()?;
    match subject {
        Subject::Log(app, machine) => {
            log.get_or_insert_with(|| Log::new(client, app, *machine)).load(app, *machine).await
        }
        Subject::Request(id) => Ok(details::request(&client.explain(id, 0).await?)),
        Subject::Node(name) => {
            let nodes = client.nodes().untyped().await?;
            let node = nodes.as_array().into_iter().flatten().find(|node| node["name"] == name.as_str());
            Ok(details::description(node.with_context(|| format!("{name} is no node of the cluster"))?))
        }
        Subject::App(name) => {
            let app = client.app(name).untyped().await?;
            let addresses = client.ips(name).untyped().await?;
            Ok(details::description(&json!({ "app": app, "addresses": addresses["ips"] })))
        }
        Subject::Machine(app, id) => {
            let mut machine = client.machine(app, id).untyped().await?;
            if let Some(members) = machine.as_object_mut() {
                // Omit the events: the Machine's log view already shows them.
                members.remove("events");
            }
            Ok(details::description(&machine))
        }
    }
}

/// The log lines that were read so far.
struct Log {
    client: Client,
    reader: LogReader,
    lines: VecDeque<LogLineJson>,
}

impl Log {
    fn new(client: Client, app: &AppName, machine: Option<MachineId>) -> Self {
        let mut reader = LogReader::new(client.clone(), app, machine, None);
        // The view of a Machine has the events of the Machines API.
        if machine.is_some() {
            reader = reader.without_events();
        }
        Self { client, reader, lines: VecDeque::new() }
    }

    async fn load(&mut self, app: &AppName, machine: Option<MachineId>) -> anyhow::Result<Details> {
        self.lines.extend(self.reader.next().await?);
        self.lines.drain(..self.lines.len().saturating_sub(MAX_LINES));
        let Some(id) = machine else { return Ok(details::app_log(&self.lines)) };
        let machine = self.client.machine(app, &id).await?;
        Ok(details::machine_log(&machine, &self.lines))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failure_is_shown_with_its_causes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut ctx = Ctx::default();
        ctx.environment.skein_home = Some(file.path().into());
        let (updates, mut received) = mpsc::channel(1);
        let update = tokio::select! {
            () = poll_details(Subject::Node("iad-1".parse().unwrap()), ctx, updates) => None,
            update = received.recv() => update,
        };
        let Some(Update::Loaded(Loaded { result: Err(error), .. })) = update else {
            panic!("expected an error, because `skein_home` is a file and not a directory");
        };
        assert!(error.contains("Not a directory"), "{error}");
    }
}
