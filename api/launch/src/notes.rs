//! What the translation tells the user.

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoteKind {
    Found,
    /// A choice that the project's files do not settle, or a behaviour that differs from Docker's.
    Guessed,
    LeftOut,
    /// The address of a server outside the project, which the app does not get.
    Withheld,
    /// An app whose files have values from `.env` files or the shell, and are therefore kept out of commits.
    Uncommitted,
    /// A change that the user has to make.
    Edit,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Note {
    pub kind: NoteKind,
    /// The app or the file that the note is about.
    pub subject: String,
    pub text: String,
}

#[derive(Debug, Default)]
pub(crate) struct Notes(Vec<Note>);

impl Notes {
    pub(crate) fn add(&mut self, kind: NoteKind, subject: &str, text: impl Into<String>) {
        let note = Note { kind, subject: subject.to_owned(), text: text.into() };
        if !self.0.contains(&note) {
            self.0.push(note);
        }
    }

    /// The notes, ordered by their kind.
    pub(crate) fn finish(mut self) -> Vec<Note> {
        self.0.sort_by_key(|note| note.kind);
        self.0
    }
}
