//! Reads the logs of apps, as plain lines for messages and reports.

mod follower;

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_api_types::LogLineJson;
use skein_model::{AppName, NodeName};

pub(super) use self::follower::Follower;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The number of lines that [`tail`] returns.
const TAIL_LINES: usize = 15;
/// The number of characters after which a line is cut.
const MAX_CHARACTERS: usize = 300;

/// The last lines of an app's log, each with its Machine and region. If there are none, one line says why.
pub(crate) async fn tail(client: &Client, app: &AppName) -> Vec<String> {
    let lines = match read(client, app, &BTreeMap::new()).await {
        Ok(lines) => lines,
        Err(error) => return vec![plain(&format!("the log of {app} can't be read: {error}"))],
    };

    let shown: Vec<&LogLineJson> = lines.iter().filter(|line| is_shown(line)).collect();
    if shown.is_empty() {
        return vec![format!("the log of {app} is empty")];
    }
    shown[shown.len().saturating_sub(TAIL_LINES)..].iter().map(|line| text(line)).collect()
}

/// The lines after the given number of each node, with the starts, exits and checks of Machines.
async fn read(
    client: &Client,
    app: &AppName,
    after: &BTreeMap<NodeName, u64>,
) -> Result<Vec<LogLineJson>, CallError> {
    client.with_timeout(TIMEOUT).logs(app, None, None, after, true).await
}

/// The proxy logs a line for each failed request, which would displace what the app has written.
fn is_shown(line: &LogLineJson) -> bool {
    line.stream != "proxy" && !line.message.trim().is_empty()
}

fn text(line: &LogLineJson) -> String {
    format!("{} {} {}", line.author(), line.region, plain(&line.message))
}

/// A line without escape sequences and control characters, cut after [`MAX_CHARACTERS`].
fn plain(line: &str) -> String {
    let mut kept = Vec::new();
    let mut rest = line.chars().peekable();
    while kept.len() <= MAX_CHARACTERS
        && let Some(character) = rest.next()
    {
        match character {
            // A control sequence, such as a colour code, ends with a byte from `@` to `~` (ECMA-48, section 5.4).
            '\u{1b}' if rest.next_if_eq(&'[').is_some() => {
                rest.find(|last| ('@'..='~').contains(last));
            }
            '\t' | '\r' | '\n' => kept.push(' '),
            other if other.is_control() => {}
            other => kept.push(other),
        }
    }

    if kept.len() > MAX_CHARACTERS {
        kept.truncate(MAX_CHARACTERS);
        kept.push('…');
    }
    String::from_iter(kept).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use axum::routing::{MethodRouter, get};
    use tokio::task::JoinSet;

    use super::*;

    pub(super) fn line(number: u64, stream: &str, message: &str) -> LogLineJson {
        LogLineJson {
            timestamp: "2026-01-01T00:00:01.5Z".into(),
            app: "shop".into(),
            instance: Some(skein_model::MachineId::from_bits(1)),
            region: "lhr".parse().unwrap(),
            node: "lhr-1".parse().unwrap(),
            stream: stream.into(),
            message: message.into(),
            number,
        }
    }

    async fn tail_of(logs: MethodRouter) -> Vec<String> {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let client = Client::internal(&format!("http://{}", listener.local_addr().unwrap()), "token");
        let router = axum::Router::new().route("/skein/v1/logs", logs);
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        tail(&client, &"shop".parse().unwrap()).await
    }

    #[tokio::test]
    async fn tail_has_the_last_lines_of_the_app_with_their_machine() {
        let mut lines: Vec<_> =
            (1..=20).map(|number| line(number, "stdout", &format!("line {number}"))).collect();
        lines.push(line(21, "proxy", "PR01"));

        let tail = tail_of(get(|| async { axum::Json(lines) })).await;

        let machine = skein_model::MachineId::from_bits(1);
        assert_eq!(tail.len(), TAIL_LINES);
        assert_eq!(tail.last(), Some(&format!("app[{machine}] lhr line 20")));
    }

    #[tokio::test]
    async fn tail_says_why_the_log_can_not_be_read() {
        let tail = tail_of(get(|| async { (StatusCode::NOT_FOUND, "no such app") })).await;

        assert_eq!(tail.len(), 1);
        assert!(
            tail[0].starts_with("the log of shop can't be read: ") && tail[0].ends_with("no such app"),
            "{tail:?}"
        );
    }

    #[test]
    fn line_loses_its_colours_and_control_characters_and_is_cut() {
        assert_eq!(plain("\u{1b}[1m\u{1b}[36mLoad\u{1b}[0m\t(1ms)\u{7}\u{1b}[2K\u{9b}"), "Load (1ms)");
        assert_eq!(plain(&"é".repeat(999)), "é".repeat(MAX_CHARACTERS) + "…");
    }
}
