//! Reads the event stream of a cluster, `GET /skein/v1/events`.

use std::time::Duration;

use anyhow::{Context as _, bail};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use skein_api_client::Client;
use tokio::sync::mpsc;

use super::cluster::Event;
use super::sse::Parser;
use super::state::Update;
use crate::ctx::Ctx;

/// The timeout for the beginning of the response.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The stream has a message about every second. After this time without one, it counts as lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause before a lost stream is opened again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The largest event, in bytes. The state of a cluster with a thousand apps has less than a tenth of this size.
const MAX_EVENT: usize = 64 << 20;

/// The open event stream.
#[derive(Debug)]
pub(super) struct Feed {
    body: Incoming,
    parser: Parser,
}

impl Feed {
    pub(super) async fn open(client: &Client) -> anyhow::Result<Self> {
        let body = tokio::time::timeout(OPEN_TIMEOUT, client.events()).await;
        let late = || format!("the cluster does not answer within {} s", OPEN_TIMEOUT.as_secs());
        Ok(Self { body: body.with_context(late)??, parser: Parser::default() })
    }

    pub(super) async fn next(&mut self) -> anyhow::Result<Event> {
        loop {
            if let Some(event) = self.parser.next() {
                let json = serde_json::from_slice(event.data.as_bytes())
                    .context("an event can't be read; are the binary and the cluster of one version?")?;
                return Ok(if event.name == "state" { Event::State(json) } else { Event::Changes(json) });
            }
            if self.parser.buffered() > MAX_EVENT {
                bail!("the answer is no stream of events");
            }
            let Ok(frame) = tokio::time::timeout(SILENCE_TIMEOUT, self.body.frame()).await else {
                bail!("no message for {} s", SILENCE_TIMEOUT.as_secs());
            };
            let frame = frame.context("the node closed the connection")?.context("the connection broke")?;
            if let Some(bytes) = frame.data_ref() {
                self.parser.push(bytes);
            }
        }
    }
}

/// Sends the events of the stream. Opens it again when it ends, also after a restart of the cluster, which then has
/// another address. Returns when the receiver is dropped.
pub(super) async fn follow(mut feed: Feed, ctx: Ctx, updates: mpsc::Sender<Update>) {
    loop {
        let error = loop {
            match feed.next().await {
                Ok(event) => {
                    if updates.send(Update::Event(event)).await.is_err() {
                        return;
                    }
                }
                Err(error) => break error,
            }
        };
        let mut reason = format!("{error:#}");
        feed = loop {
            if updates.send(Update::Lost(reason)).await.is_err() {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            let opened = match ctx.client() {
                Ok(client) => Feed::open(&client).await,
                Err(error) => Err(error),
            };
            match opened {
                Ok(feed) => break feed,
                Err(error) => reason = format!("{error:#}"),
            }
        };
    }
}
