//! The texts that a table's row opens: logs, descriptions, and the decisions for a request.

use serde_json::Value;
use skein_api_types::LogLineJson;
use skein_clock as clock;
use skein_model::machine::{MachineEvent, MachineJson};
use skein_model::{AppName, MachineId, NodeName, RequestId};
use skein_routing::explain;
use skein_routing::explain::RequestRecord;

use super::describe;
use crate::printable::single_line;

/// What the details are about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    Log(AppName, Option<MachineId>),
    /// The routing decisions for a request.
    Request(RequestId),
    Node(NodeName),
    App(AppName),
    Machine(AppName, MachineId),
}

impl Subject {
    /// The title of the page that shows the details.
    pub(super) fn title(&self) -> String {
        match self {
            Self::Log(app, None) => format!("Log of the app {app}"),
            Self::Log(app, Some(machine)) => format!("Log of the Machine {machine} of the app {app}"),
            Self::Request(id) => format!("Request {id}"),
            Self::Node(name) => format!("Node {name}"),
            Self::App(name) => format!("App {name}"),
            Self::Machine(app, id) => format!("Machine {id} of the app {app}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Details {
    /// Lines that stay at the top.
    pub(super) head: Vec<String>,
    pub(super) lines: Vec<String>,
    /// Whether new lines are added at the end. The page then opens at its end.
    pub(super) grows: bool,
}

/// Details that were loaded, or why they could not be loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Loaded {
    pub(super) subject: Subject,
    pub(super) result: Result<Details, String>,
}

/// The log of a Machine: its state, and its events among its log lines in order of time.
pub(super) fn machine_log<'a>(
    machine: &MachineJson,
    log: impl IntoIterator<Item = &'a LogLineJson>,
) -> Details {
    let passing = machine.checks.iter().filter(|check| check.status == "passing").count();
    let checks = match machine.checks.len() {
        0 => "no health checks".to_owned(),
        all => format!("{passing} of {all} health checks pass"),
    };
    let cordoned = if machine.cordoned { ", cordoned" } else { "" };
    let mut head = vec![format!("{}{cordoned}, {checks}, address {}", machine.state, machine.private_ip)];
    head.extend(machine.error.as_deref().map(single_line));

    let mut lines: Vec<(String, String)> = Vec::new();
    lines.extend(
        machine.events.iter().rev().map(|event| (clock::rfc3339(event.timestamp), event_text(event))),
    );
    lines.extend(log.into_iter().map(|line| (line.timestamp.clone(), single_line(&line.message))));
    // A stable sort: log lines of the same time keep their order.
    lines.sort_by(|(a, _), (b, _)| clock::sort_key(a).cmp(clock::sort_key(b)));
    Details { head, lines: with_times(lines), grows: true }
}

/// The log of an app. Each line names its Machine.
pub(super) fn app_log<'a>(log: impl IntoIterator<Item = &'a LogLineJson>) -> Details {
    let line = |line: &LogLineJson| {
        let author = line.author();
        let author = author.strip_prefix("app[").and_then(|rest| rest.strip_suffix(']')).unwrap_or(&author);
        (line.timestamp.clone(), format!("{author} {} {}", line.region, single_line(&line.message)))
    };
    Details { lines: with_times(log.into_iter().map(line).collect()), grows: true, ..Details::default() }
}

/// The answer of the API for a node, an app or a Machine.
pub(super) fn description(value: &Value) -> Details {
    Details { lines: describe::lines(value), ..Details::default() }
}

/// Puts the time of day before each line, and a line with the date before the first line of each day.
fn with_times(lines: Vec<(String, String)>) -> Vec<String> {
    let mut output = Vec::new();
    let mut last_date = String::new();
    for (timestamp, text) in lines {
        let (date, time) = timestamp.split_once('T').unwrap_or_default();
        if date != last_date {
            output.push(date.to_owned());
            date.clone_into(&mut last_date);
        }
        let seconds = time.get(..8).unwrap_or(time);
        output.push(format!("{seconds}Z {text}"));
    }
    output
}

fn event_text(event: &MachineEvent) -> String {
    let request = event.request.as_ref();
    let exit = request.and_then(|request| request.get("exit_event")).or(request);
    let error = exit.and_then(|exit| exit.get("error")?.as_str()).filter(|error| !error.is_empty());
    let code = exit.and_then(|exit| exit.get("exit_code"));
    let reason = match (error, code) {
        (Some(error), _) => format!(": {error}"),
        (None, Some(code)) => format!(": its process exited with code {code}"),
        (None, None) => String::new(),
    };
    single_line(&format!("event {} by {}, now {}{reason}", event.kind, event.source, event.status))
}

/// The details of a request: the text of `skein explain`.
pub(super) fn request(record: &RequestRecord) -> Details {
    let lines = explain::lines(record, &clock::rfc3339(record.begun_ms));
    Details { lines: lines.iter().map(|line| single_line(line)).collect(), ..Details::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_and_log_lines_of_a_machine_are_in_order_of_time() {
        let event = |timestamp, kind: &str, request| MachineEvent {
            id: String::new(),
            kind: kind.into(),
            status: "stopped".into(),
            source: "flyd".into(),
            timestamp,
            request,
        };
        let line = |timestamp: &str, message: &str| LogLineJson {
            timestamp: timestamp.into(),
            app: "hello".into(),
            instance: Some(MachineId::from_bits(1)),
            region: "iad".parse().unwrap(),
            node: "iad-1".parse().unwrap(),
            stream: "stdout".into(),
            message: message.into(),
            number: 1,
        };
        let json = serde_json::json!({
            "id": "00000000000001", "name": "", "state": "stopped", "region": "iad", "instance_id": "01J00000000000000000000000",
            "private_ip": "fdaa::1", "config": {}, "image_ref": {"registry": "", "repository": "", "tag": "", "digest": ""},
            "created_at": "", "updated_at": "", "events": [], "checks": [], "host_status": "ok",
        });
        let mut stopped: MachineJson = serde_json::from_value(json).unwrap();
        let exit = serde_json::json!({ "exit_event": { "exit_code": 3 } });
        stopped.events =
            vec![event(1_718_745_212_340, "exit", Some(exit)), event(1_718_668_800_000, "launch", None)];
        let log =
            [line("2024-06-18T21:13:32.3Z", "\u{1b}[31mout of memory"), line("2024-06-18T21:13:33Z", "last")];
        let details = machine_log(&stopped, &log);
        assert_eq!(details.head, ["stopped, no health checks, address fdaa::1"]);
        assert_eq!(
            details.lines,
            [
                "2024-06-18",
                "00:00:00Z event launch by flyd, now stopped",
                "21:13:32Z out of memory",
                "21:13:32Z event exit by flyd, now stopped: its process exited with code 3",
                "21:13:33Z last",
            ]
        );
    }
}
