//! Translates `environment`. Values from `.env` files and the shell become secrets.

use super::literals;
use super::translation::Translation;
use crate::notes::NoteKind;

pub(super) fn translate(translation: &mut Translation<'_>) {
    let written = &translation.written()["environment"];
    for (name, value) in &translation.service.environment {
        let Some(value) = value else { continue };
        if name.is_empty() || name.contains(['=', '\0']) {
            translation.note(NoteKind::LeftOut, format!("{name:?} can't be the name of a variable"));
            continue;
        }
        let is_public = literals::has_variable(written, name, value);
        let rewritten = translation.rewrite(name, name, value);
        if value.contains("://localhost:") && translation.app.known.is_none() {
            let text =
                format!("{name} names a port of localhost; `skein up` prints the addresses of the apps");
            translation.note(NoteKind::Guessed, text);
        }
        let variables = if is_public { &mut translation.app.env } else { &mut translation.app.secrets };
        variables.insert(name.clone(), rewritten);
    }
}
