//! The state of the translation of one service.

use serde_json::Value;

use super::model::{Compose, Service};
use crate::addresses;
use crate::app::App;
use crate::error::Error;
use crate::hosts::Hosts;
use crate::notes::{NoteKind, Notes};
use crate::project::Project;

/// An address of an app of the project, which some service names.
pub(super) struct Call {
    pub(super) app: String,
    pub(super) port: Option<u16>,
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

    pub(super) fn note(&mut self, kind: NoteKind, text: impl Into<String>) {
        self.notes.add(kind, &self.app.name, text);
    }

    pub(super) fn refusal(&self, problem: impl Into<String>) -> Error {
        Error::Service { service: self.name.to_owned(), problem: problem.into() }
    }

    /// Returns a value with the hosts that the app should have. `name` is its variable or option.
    pub(super) fn rewrite(&mut self, place: &str, name: &str, value: &str) -> String {
        self.record_calls(name, value);
        self.hosts.rewrite(&self.app.name, place, name, value, self.notes)
    }

    pub(super) fn record_calls(&mut self, name: &str, value: &str) {
        for address in addresses::find(name, value) {
            let app = self.hosts.app(&value[address.host]);
            self.calls.extend(app.map(|app| Call { app: app.to_owned(), port: address.port }));
        }
    }
}
