//! Translates projects that exist only in memory. Each `fly.toml` is read back as a deploy reads it.

mod addresses;
mod compose;
mod mounts;
mod source;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use fly_toml::{AppConfig, Format, Severity};
use serde_json::{Value, json};
use skein_model::machine::Init;

use crate::{Compose, Entry, Error, Launch, NoteKind, Options, Project, translate};

/// The files of a project at `/src/shop`.
struct Files(BTreeMap<PathBuf, String>);

impl Files {
    fn new(files: &[(&str, &str)]) -> Self {
        Self(files.iter().map(|(path, text)| (path.into(), (*text).to_owned())).collect())
    }

    fn translate(&self, compose: Option<&Compose>, options: &Options) -> Result<Launch, Error> {
        translate(self, compose, options, &|| "random".to_owned())
    }

    /// Translates services that have no variables.
    fn services(&self, services: Value) -> Launch {
        self.translate(Some(&compose(&services, &services)), &Options::default()).unwrap()
    }
}

impl Project for Files {
    fn root(&self) -> &Path {
        Path::new("/src/shop")
    }

    fn entry(&self, path: &Path) -> Entry {
        if let Some(text) = self.0.get(path) {
            return Entry::File { bytes: text.len() as u64 };
        }
        let below = self.0.keys().filter_map(|file| file.strip_prefix(path).ok()?.iter().next());
        let names: BTreeSet<_> = below.map(|name| name.to_str().unwrap().to_owned()).collect();
        if names.is_empty() { Entry::Missing } else { Entry::Directory { names: Vec::from_iter(names) } }
    }

    fn text(&self, path: &Path) -> io::Result<Option<String>> {
        Ok(self.0.get(path).cloned())
    }
}

/// The services after and before their variables are replaced.
fn compose(resolved: &Value, written: &Value) -> Compose {
    let project = |services| json!({ "name": "shop", "services": services }).to_string();
    Compose::parse(&project(resolved), &project(written)).unwrap()
}

impl Launch {
    #[track_caller]
    fn text(&self, path: &str) -> &str {
        let file = self.files.iter().find(|file| file.path == Path::new(path));
        &file.unwrap_or_else(|| panic!("{path} is not among {:?}", self.paths())).text
    }

    fn paths(&self) -> Vec<&str> {
        self.files.iter().map(|file| file.path.to_str().unwrap()).collect()
    }

    #[track_caller]
    fn toml(&self, path: &str) -> Value {
        toml::from_str(self.text(path)).unwrap()
    }

    #[track_caller]
    fn config(&self, path: &str) -> AppConfig {
        let loaded = skein_app_config::load(self.text(path), Format::Toml);
        let problems = loaded.diagnostics.iter().filter(|found| found.severity != Severity::Note);
        assert_eq!(problems.count(), 0, "{:?}\n{}", loaded.diagnostics, self.text(path));
        loaded.config.unwrap()
    }

    /// The command of an app's Machines.
    #[track_caller]
    fn init(&self, path: &str) -> Init {
        skein_app_config::machine_config(&self.config(path), "app").unwrap().init
    }

    fn has_note(&self, kind: NoteKind, part: &str) -> bool {
        self.notes
            .iter()
            .any(|note| note.kind == kind && format!("{}: {}", note.subject, note.text).contains(part))
    }

    #[track_caller]
    fn expect_note(&self, kind: NoteKind, part: &str) {
        assert!(self.has_note(kind, part), "{part}: {:#?}", self.notes);
    }

    /// The text of all files that are meant to be committed.
    fn committed(&self) -> String {
        self.files.iter().filter(|file| !file.is_secret).map(|file| file.text.as_str()).collect()
    }
}

#[track_caller]
fn refusal(result: Result<Launch, Error>) -> String {
    result.map(|launch| launch.notes).unwrap_err().to_string()
}
