//! The state of the translation of one service.

use std::path::Path;

use serde_json::Value;

use super::literals::{self, Literals};
use super::model::{Compose, Service};
use crate::addresses;
use crate::app::App;
use crate::error::Error;
use crate::hosts::{Hosts, is_other_name};
use crate::notes::{NoteKind, Notes};
use crate::project::{Project, shown};

/// An address of an app of the project, which some service names.
pub(super) struct Call {
    pub(super) app: String,
    pub(super) port: Option<u16>,
    pub(super) is_http: bool,
    /// Whether the port stands in the Compose file or in mounted configuration, and not only in a variable.
    pub(super) is_literal: bool,
}

pub(super) struct Translation<'a> {
    pub(super) project: &'a dyn Project,
    pub(super) compose: &'a Compose,
    pub(super) hosts: &'a Hosts,
    /// The name of the service.
    pub(super) name: &'a str,
    pub(super) service: &'a Service,
    pub(super) app: App,
    pub(super) calls: Vec<Call>,
    pub(super) notes: &'a mut Notes,
}

impl<'a> Translation<'a> {
    /// The service before its variables are replaced.
    pub(super) fn written(&self) -> &'a Value {
        self.compose.written(self.name)
    }

    /// Keeps the app's files out of commits, unless the Compose file itself gives `key` this value.
    pub(super) fn check_literal(&mut self, key: &'static str, value: &str) {
        let written = key.split('.').fold(self.written(), |table, part| &table[part]);
        if !literals::is_literal(written, value) {
            self.app.interpolated_keys.insert(key);
        }
    }

    pub(super) fn note(&mut self, kind: NoteKind, text: impl Into<String>) {
        self.notes.add(kind, &self.app.name, text);
    }

    pub(super) fn refusal(&self, problem: impl Into<String>) -> Error {
        Error::Service { service: self.name.to_owned(), problem: problem.into() }
    }

    /// Returns a value with the hosts that the app should have. `name` is its variable or option.
    pub(super) fn rewrite(&mut self, place: &str, name: &str, value: &str) -> String {
        let literals = Literals::of([self.written()]);
        self.record_calls(name, value, |port| literals.has_port(port));
        self.hosts.rewrite(&self.app.name, place, name, value, self.notes)
    }

    pub(super) fn record_calls(&mut self, name: &str, value: &str, is_literal: impl Fn(u16) -> bool) {
        for address in addresses::find(name, value) {
            let app = self.hosts.app(&value[address.host]);
            self.calls.extend(app.map(|app| Call {
                app: app.to_owned(),
                port: address.port,
                is_http: address.is_http,
                is_literal: address.port.is_some_and(&is_literal),
            }));
        }
    }

    /// Looks for addresses in a file that the Machine gets unchanged.
    pub(super) fn scan(&mut self, path: &Path) {
        // A file that is no text, such as a compressed dump, names no address.
        let Ok(Some(text)) = self.project.text(path) else { return };
        let file = shown(path);
        let hosts = self.hosts;
        for line in
            text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']) && line.len() <= 1000)
        {
            self.record_calls("", line, |_| true);
            for host in hosts.outside("", line) {
                let text = format!(
                    "{file} names {host}, a server outside the project; remove it before you inject faults"
                );
                self.note(NoteKind::Edit, text);
            }
            for host in addresses::find("", line).into_iter().map(|address| &line[address.host]) {
                if let Some(app) = hosts.app(host).filter(|app| is_other_name(host, app)) {
                    self.note(NoteKind::Edit, format!("replace the host {host} by {app} in {file}"));
                }
            }
            if line.contains("127.0.0.11") {
                let text = format!(
                    "{file} names Docker's resolver 127.0.0.11; use [fdaa::3], and hosts such as NAME.flycast"
                );
                self.note(NoteKind::Edit, text);
            }
        }
    }
}
