//! The state of the view. Keys (`keys.rs`) and updates from the cluster change it, and `draw.rs` draws it. Nothing here
//! does I/O.

use skein_clock as clock;
use skein_model::{AppName, MachineId};

use super::change::{Action, Change};
use super::cluster::{Cluster, Event, Rates};
use super::details::{Loaded, Subject};
use super::page::{Motion, TablePage, TextPage};
use super::rows::{Scope, TableKind, duration, rate};
use super::table::RowKey;
use crate::printable::single_line;

/// A message from a background task.
#[derive(Debug)]
pub(super) enum Update {
    Event(Event),
    /// The event stream ended, for this reason. It is opened again.
    Lost(String),
    Loaded(Loaded),
    /// The result of a change that the user has confirmed.
    Changed(Result<String, String>),
}

/// The state of the view.
#[derive(Debug)]
pub(super) struct Top {
    /// The name or the address of the cluster.
    source: String,
    cluster: Cluster,
    /// Whether the first state has arrived.
    is_ready: bool,
    /// Why there is no connection.
    pub(super) lost: Option<String>,
    /// The open pages. The first one is always a table.
    pages: Vec<Page>,
    pub(super) prompt: Option<Prompt>,
    /// An answer to the last key, or a failure.
    pub(super) message: Option<String>,
    /// The numbers of nodes, Machines and apps, and the traffic of the cluster.
    pub(super) summary: [String; 2],
}

#[derive(Debug)]
pub(super) enum Page {
    Table(TablePage),
    Text(TextPage),
}

/// A line that the user types.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Prompt {
    /// After `:`.
    Command(String),
    /// After `/`.
    Filter(String),
    Confirm(Change),
}

impl Top {
    /// Creates the view of the cluster with this name or address.
    pub(super) fn new(source: String) -> Self {
        let mut top = Self {
            source,
            cluster: Cluster::default(),
            is_ready: false,
            lost: None,
            pages: vec![Page::Table(TablePage::new(TableKind::Nodes, Scope::All))],
            prompt: None,
            message: None,
            summary: Default::default(),
        };
        top.refresh();
        top
    }

    /// Whether the first state of the cluster has arrived.
    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(super) fn page(&mut self) -> &mut Page {
        self.pages.last_mut().expect("invariant: the first page stays open")
    }

    /// The details to load, for as long as they are open.
    pub(super) fn subject(&self) -> Option<&Subject> {
        self.pages.iter().rev().find_map(|page| match page {
            Page::Text(text) => text.subject.as_ref(),
            Page::Table(_) => None,
        })
    }

    /// Handles an update. The tables show it after the next [`Self::refresh`], or at once if it is a complete state.
    pub(super) fn on_update(&mut self, update: Update) {
        match update {
            Update::Event(event) => {
                let is_complete = matches!(event, Event::State(_));
                self.cluster.apply(event);
                if is_complete {
                    self.is_ready = true;
                    self.lost = None;
                    self.refresh();
                }
            }
            Update::Lost(reason) => self.lost = Some(single_line(&reason)),
            Update::Loaded(loaded) => {
                for page in &mut self.pages {
                    if let Page::Text(text) = page {
                        text.load(loaded.clone());
                    }
                }
            }
            Update::Changed(result) => {
                self.message = Some(result.unwrap_or_else(|error| single_line(&error)));
            }
        }
    }

    /// Shows the current state of the cluster.
    pub(super) fn refresh(&mut self) {
        for page in &mut self.pages {
            if let Page::Table(table) = page {
                table.refresh(&self.cluster);
            }
        }
        let Cluster { nodes, machines, apps, .. } = &self.cluster;
        let count = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let numbers =
            [count(nodes.len(), "node"), count(machines.len(), "Machine"), count(apps.len(), "app")];
        let mut text = String::new();
        if let Some(Rates { requests, errors, p50_ms, p95_ms }) = self.cluster.total_rates() {
            text = format!("{} requests/s, {} errors/s", rate(requests), rate(errors));
            if let Some((p50, p95)) = p50_ms.zip(p95_ms) {
                text = format!("{text}, half within {}, 95 % within {}", duration(p50), duration(p95));
            }
        }
        self.summary = [format!("skein top  {}: {}", self.source, numbers.join(", ")), text];
    }

    /// The time of the last event, such as `21:13:32Z`.
    pub(super) fn last_event_time(&self) -> String {
        let time = clock::rfc3339(self.cluster.at_ms / 1_000 * 1_000);
        time.split_once('T').map_or(String::new(), |(_, time)| time.to_owned())
    }

    /// Closes all pages and shows a table.
    pub(super) fn switch(&mut self, kind: TableKind) {
        self.pages.clear();
        self.open(Page::Table(TablePage::new(kind, Scope::All)));
    }

    pub(super) fn open(&mut self, page: Page) {
        self.pages.push(page);
        self.refresh();
    }

    fn open_details(&mut self, subject: Subject) {
        self.open(Page::Text(TextPage::loading(subject)));
    }

    pub(super) fn go(&mut self, motion: Motion) {
        match self.page() {
            Page::Table(table) => table.go(motion),
            Page::Text(text) => text.go(motion),
        }
    }

    pub(super) fn filter(&mut self) -> &mut String {
        match self.page() {
            Page::Table(table) => &mut table.filter,
            Page::Text(text) => &mut text.filter,
        }
    }

    pub(super) fn set_filter(&mut self, filter: String) {
        *self.filter() = filter;
        self.refresh();
    }

    /// Removes the filter, else closes the page.
    pub(super) fn go_back(&mut self) {
        if !self.filter().is_empty() {
            self.set_filter(String::new());
        } else if self.pages.len() > 1 {
            self.pages.pop();
        }
    }

    pub(super) fn sort_by(&mut self, key: char) {
        if let Page::Table(table) = self.page() {
            if table.sort_by(key) {
                self.refresh();
            } else {
                self.message = Some(format!("no column is sorted by {key}; ? lists the keys"));
            }
        }
    }

    fn selected(&mut self) -> Option<RowKey> {
        match self.page() {
            Page::Table(table) => table.selected_row().map(|row| row.key.clone()),
            Page::Text(_) => None,
        }
    }

    /// Returns the app of a Machine. Shows a message if there is none.
    fn app_of(&mut self, id: MachineId) -> Option<AppName> {
        let app = self.cluster.machines.get(&id).and_then(|machine| machine.app.clone());
        if app.is_none() {
            self.message = Some(format!("the Machine {id} or its app does not exist any more"));
        }
        app
    }

    /// Opens the selected row: the Machines of a node or an app, the log of a Machine, or the decisions for a request.
    pub(super) fn open_row(&mut self) {
        match self.selected() {
            Some(RowKey::Node(node)) => {
                self.open(Page::Table(TablePage::new(TableKind::Machines, Scope::Node(node))));
            }
            Some(RowKey::App(app)) => {
                self.open(Page::Table(TablePage::new(TableKind::Machines, Scope::App(app))));
            }
            Some(RowKey::Machine(_)) => self.open_log(),
            Some(RowKey::Request(id)) => self.open_details(Subject::Request(id)),
            None => {}
        }
    }

    /// Opens the log of the selected app or Machine.
    pub(super) fn open_log(&mut self) {
        match self.selected() {
            Some(RowKey::App(app)) => self.open_details(Subject::Log(app, None)),
            Some(RowKey::Machine(id)) => {
                if let Some(app) = self.app_of(id) {
                    self.open_details(Subject::Log(app, Some(id)));
                }
            }
            Some(RowKey::Node(_) | RowKey::Request(_)) => {
                self.message = Some("l shows the log of a Machine or an app".to_owned());
            }
            None => {}
        }
    }

    /// Opens the description of the selected row.
    pub(super) fn describe(&mut self) {
        match self.selected() {
            Some(RowKey::Node(number)) => {
                if let Some(node) = self.cluster.nodes.get(&number) {
                    let name = node.name.clone();
                    self.open_details(Subject::Node(name));
                }
            }
            Some(RowKey::App(app)) => self.open_details(Subject::App(app)),
            Some(RowKey::Machine(id)) => {
                if let Some(app) = self.app_of(id) {
                    self.open_details(Subject::Machine(app, id));
                }
            }
            Some(RowKey::Request(id)) => self.open_details(Subject::Request(id)),
            None => {}
        }
    }

    /// Asks whether to change the selected row.
    pub(super) fn ask(&mut self, action: Action) {
        let change = match self.selected() {
            Some(RowKey::Machine(id)) => {
                let state = self.cluster.machines.get(&id).map(|machine| machine.state);
                self.app_of(id).zip(state).map(|(app, state)| Change::of_machine(action, &app, id, state))
            }
            Some(RowKey::Node(number)) => {
                let node = self.cluster.nodes.get(&number);
                node.and_then(|node| Change::of_node(action, &node.name))
            }
            Some(RowKey::App(_) | RowKey::Request(_)) | None => None,
        };
        match change {
            Some(change) => self.prompt = Some(Prompt::Confirm(change)),
            None if self.message.is_none() => {
                self.message = Some("this key changes no row of this page; ? lists the keys".to_owned());
            }
            None => {}
        }
    }

    /// The selected Machine, in which a shell can be opened.
    pub(super) fn shell_target(&mut self) -> Option<(AppName, MachineId)> {
        let Some(RowKey::Machine(id)) = self.selected() else {
            self.message = Some("s opens a shell in a Machine; select one in :machines".to_owned());
            return None;
        };
        self.app_of(id).map(|app| (app, id))
    }

    /// The kind of the table on top, or of the one below a text.
    pub(super) fn table_kind(&self) -> TableKind {
        let kind = self.pages.iter().rev().find_map(|page| match page {
            Page::Table(table) => Some(table.kind),
            Page::Text(_) => None,
        });
        kind.unwrap_or(TableKind::Nodes)
    }
}
