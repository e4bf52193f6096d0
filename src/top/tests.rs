//! Tests of the screen after keys were pressed.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use serde_json::{Value, json};
use skein_api_types::events::EventJson;

use super::cluster::Event;
use super::details::{Details, Loaded, Subject};
use super::draw::draw;
use super::keys::Outcome;
use super::state::{Top, Update};

/// A cluster with an unhealthy Machine, a dead node and three requests.
const STATE: &str = r#"{
    "at_ms": 1718745212340,
    "nodes": {
        "1": {"name": "iad-1", "region": "iad", "alive": true, "draining": false, "silent": false, "leader": true, "trouble": null},
        "2": {"name": "lhr-1", "region": "lhr", "alive": true, "draining": true, "silent": false, "leader": false, "trouble": null},
        "3": {"name": "nrt-1", "region": "nrt", "alive": false, "draining": false, "silent": false, "leader": false, "trouble": null}
    },
    "apps": {"hello": {"org": "personal"}, "shop": {"org": "acme"}},
    "machines": {
        "00000000000001": {"app": "hello", "node": 1, "state": "started", "healthy": true, "cordoned": false, "soft_limit": 20, "hard_limit": 25},
        "00000000000002": {"app": "hello", "node": 2, "state": "started", "healthy": false, "cordoned": false, "soft_limit": 20, "hard_limit": 25},
        "00000000000003": {"app": "shop", "node": 1, "state": "stopped", "healthy": false, "cordoned": true, "soft_limit": null, "hard_limit": null}
    },
    "requests": [
        {"id": "01J0PGZZZZ0000000000000001-iad", "edge": 1, "app": "hello", "method": "GET", "path": "/", "status": 200, "code": null,
         "took_us": 4200, "machine": "00000000000001", "hops": [{"node": 1, "end": "last"}]},
        {"id": "01J0PGZZZZ0000000000000002-lhr", "edge": 2, "app": "hello", "method": "GET", "path": "/a\u001b[2J\u202eb", "status": 502, "code": "PU02",
         "took_us": 312000, "machine": "00000000000002", "hops": [{"node": 2, "end": "failed"}, {"node": 1, "via": 3, "end": "last"}]},
        {"id": "01J0PGZZZZ0000000000000003-iad", "edge": 1, "app": null, "method": "POST", "path": "/none", "status": null, "code": null,
         "took_us": 15000000, "machine": null, "hops": []}
    ],
    "traffic": {
        "period_ms": 1000,
        "apps": {"shop": {"requests": 3, "errors": 0, "p50_ms": 1.5, "p95_ms": 2.0}},
        "nodes": {"1": {"requests": 12, "errors": 2, "p50_ms": 4.2, "p95_ms": 312.0}},
        "total": {"requests": 12, "errors": 2, "p50_ms": 4.2, "p95_ms": 312.0},
        "in_flight": {"00000000000001": 21}
    }
}"#;

fn state() -> Update {
    Update::Event(Event::State(serde_json::from_str::<EventJson>(STATE).unwrap()))
}

/// The view after these keys. `⏎` is Enter, and `⎋` is Esc.
fn view(keys: &str) -> Top {
    let mut top = Top::new("demo".into());
    top.on_update(state());
    press(&mut top, keys);
    top
}

fn press(top: &mut Top, keys: &str) {
    for key in keys.chars() {
        assert_eq!(press_key(top, key), Outcome::Continue, "{key}");
    }
}

fn press_key(top: &mut Top, key: char) -> Outcome {
    top.on_key(match key {
        '⏎' => KeyCode::Enter.into(),
        '⎋' => KeyCode::Esc.into(),
        '⌫' => KeyCode::Backspace.into(),
        key => KeyCode::Char(key).into(),
    })
}

fn press_ctrl(top: &mut Top, key: char) -> Outcome {
    top.on_key(KeyEvent::new(KeyCode::Char(key), KeyModifiers::CONTROL))
}

/// The lines of the screen, without spaces at their ends.
fn screen(top: &mut Top, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(top, frame, false)).unwrap();
    let buffer = terminal.backend().buffer();
    assert!(buffer.content.iter().all(|cell| cell.fg == ratatui::style::Color::Reset), "no colours");
    let line = |cells: &[ratatui::buffer::Cell]| cells.iter().map(|cell| cell.symbol()).collect::<String>();
    buffer.content.chunks(usize::from(width).max(1)).map(|cells| line(cells).trim_end().to_owned()).collect()
}

#[test]
fn tables_fit_in_a_terminal_of_80_columns() {
    assert_eq!(
        screen(&mut view(""), 80, 8),
        [
            "skein top  demo: 3 nodes, 3 Machines, 2 apps",
            "12 requests/s, 2.0 errors/s, half within 4.2 ms, 95 % within 312 ms",
            "── Nodes (3) ───────────────────────────────────────────────────────────────────",
            "  NODE   REGION  STATE     STARTED  REQ/S  ERR/S     P50     P95  STORE",
            "> iad-1  iad     alive         1/2     12    2.0  4.2 ms  312 ms  leader",
            "  lhr-1  lhr     draining      1/1      0      0       -       -  follower",
            "  nrt-1  nrt     dead          0/0      0      0       -       -  follower",
            "Enter Machines  d describe  c drain  / filter  :machines  ? help  q quit",
        ]
    );
    assert_eq!(
        screen(&mut view(":machines⏎"), 80, 8)[3..7],
        [
            "  MACHINE         APP    NODE   STATE    HEALTH     IN FLIGHT  SOFT  HARD",
            "> 00000000000001  hello  iad-1  started  healthy           21    20    25",
            "  00000000000002  hello  lhr-1  started  unhealthy          0    20    25",
            "  00000000000003  shop   iad-1  stopped  cordoned           0     -     -",
        ]
    );
    assert_eq!(
        screen(&mut view(":apps⏎"), 80, 7)[3..6],
        [
            "  APP    STARTED  HEALTH       REQ/S↓  ERR/S     P50     P95  IN FLIGHT  SOFT",
            "> shop       0/1  -               3.0      0  1.5 ms  2.0 ms          0     0",
            "  hello      2/2  1 unhealthy       0      0       -       -         21    40",
        ]
    );
}

#[test]
fn control_characters_of_clients_are_not_sent_to_the_terminal() {
    assert_eq!(
        screen(&mut view(":requests⏎/502⏎"), 80, 6)[2..5],
        [
            "── Requests (1), with \"502\" ────────────────────────────────────────────────────",
            "  TIME       APP    REQUEST       STATUS  CODE    TOOK  NODES",
            "> 20:35:41Z  hello  GET /a�[2J�b  502     PU02  312 ms  lhr-1 failed → nrt-1 → …",
        ]
    );
}

#[test]
fn keys_open_logs_descriptions_and_decisions() {
    let app = "hello".parse().unwrap();
    let machine = "00000000000001".parse().unwrap();
    let log = Subject::Log(app, Some(machine));
    let subject = |keys: &str| view(keys).subject().cloned();
    assert_eq!(subject(":m⏎⏎"), Some(log.clone()));
    assert_eq!(subject(":m⏎l"), Some(log.clone()));
    assert_eq!(subject("⏎⏎"), Some(log), "through the Machines of a node");
    assert_eq!(subject(":m⏎⏎⎋"), None);
    assert_eq!(subject(":apps⏎/hello⏎l"), Some(Subject::Log("hello".parse().unwrap(), None)));
    assert_eq!(subject("d"), Some(Subject::Node("iad-1".parse().unwrap())));
    assert_eq!(
        subject(":r⏎⏎").map(|subject| subject.title()),
        Some("Request 01J0PGZZZZ0000000000000003-iad".into())
    );
}

#[test]
fn changes_need_a_confirmation() {
    let mut top = view(":m⏎");
    assert_eq!(press_ctrl(&mut top, 'd'), Outcome::Continue);
    assert!(last_line(&mut top).starts_with("destroy the Machine 00000000000001 of the app hello?"));
    press(&mut top, "n");
    assert_eq!(last_line(&mut top), "nothing was changed");
    press(&mut top, "jjr");
    assert!(last_line(&mut top).starts_with("start the Machine 00000000000003"), "it is stopped");
    let Outcome::Change(change) = press_key(&mut top, 'y') else { panic!("it is confirmed") };
    assert_eq!(change.result, "the Machine 00000000000003 starts");
    top.on_update(Update::Changed(Err("forbidden\u{1b}[2J".into())));
    assert_eq!(last_line(&mut top), "forbidden�[2J");
}

fn last_line(top: &mut Top) -> String {
    screen(top, 80, 24).pop().unwrap()
}

#[test]
fn details_are_shown_on_their_own_page_only() {
    let mut top = view(":m⏎⏎");
    let details = Details { lines: vec!["12:00:00Z hello".into()], grows: true, ..Details::default() };
    let other = Subject::Log("hello".parse().unwrap(), None);
    top.on_update(Update::Loaded(Loaded { subject: other, result: Ok(details.clone()) }));
    assert!(screen(&mut top, 80, 24).contains(&"loading".to_owned()));
    let subject = top.subject().unwrap().clone();
    top.on_update(Update::Loaded(Loaded { subject, result: Ok(details) }));
    assert!(screen(&mut top, 80, 24).contains(&"12:00:00Z hello".to_owned()));
}

#[test]
fn lost_connection_is_shown_until_the_cluster_is_back() {
    let mut top = view("");
    top.on_update(Update::Lost("no answer".into()));
    assert_eq!(screen(&mut top, 80, 24)[1], "no news since 21:13:32Z, trying again: no answer");
    top.on_update(state());
    assert!(screen(&mut top, 80, 24)[1].starts_with("12 requests/s"));
}

#[test]
fn every_size_of_a_terminal_can_be_drawn() {
    for keys in ["", ":m⏎", ":a⏎", ":r⏎", "?", ":m⏎⏎", "/nothing", ":日本語", ":m⏎c"] {
        let mut top = view(keys);
        for (width, height) in (0..24).flat_map(|width| (0..12).map(move |height| (width, height))) {
            screen(&mut top, width, height);
        }
    }
}

#[test]
fn machine_of_a_large_cluster_is_found_by_a_filter() {
    let mut state: Value = serde_json::from_str(STATE).unwrap();
    for number in 1..=200 {
        let mut node = state["nodes"]["1"].clone();
        node["name"] = json!(format!("iad-{number}"));
        state["nodes"][number.to_string()] = node;
    }
    for number in 4..=3_000 {
        let app = format!("app-{:03}", number % 998);
        state["apps"][&app] = json!({ "org": "personal" });
        let mut machine = state["machines"]["00000000000001"].clone();
        (machine["app"], machine["node"]) = (json!(app), json!(number % 200 + 1));
        state["machines"][format!("{number:014x}")] = machine;
    }
    let mut top = Top::new("demo".into());
    top.on_update(Update::Event(Event::State(serde_json::from_str(&state.to_string()).unwrap())));

    press(&mut top, ":machines⏎/app-997⏎");

    let lines = screen(&mut top, 80, 12);
    assert_eq!(lines[0], "skein top  demo: 200 nodes, 3000 Machines, 1000 apps");
    assert_eq!(lines[4..].iter().filter(|line| line.contains(" app-997 ")).count(), 3, "{lines:#?}");
}
