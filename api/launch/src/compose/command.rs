//! Translates what a service runs: `command`, `entrypoint`, `user` and `restart`.

use super::literals;
use super::translation::Translation;
use crate::app::Role;
use crate::dockerfile::Dockerfile;
use crate::known;
use crate::names::words;
use crate::notes::NoteKind;

/// Words in the names of services that run once.
const ONCE_NAMES: [&str; 11] = [
    "migrate",
    "migration",
    "migrations",
    "migrator",
    "init",
    "setup",
    "seed",
    "seeder",
    "prestart",
    "flyway",
    "createbuckets",
];
/// The last words of commands that end.
const ONCE_COMMANDS: [&str; 6] =
    ["migrate", "db:migrate", "db:prepare", "db:setup", "db:seed", "collectstatic"];

/// A word of a command.
struct Word {
    text: String,
    /// Whether a part of it comes from a `.env` file or the shell.
    is_secret: bool,
}

pub(super) fn translate(translation: &mut Translation<'_>, dockerfile: &Dockerfile) {
    let service = translation.service;
    let entrypoint = read(translation, "entrypoint", service.entrypoint.as_deref());
    let command = read(translation, "command", service.command.as_deref());
    // As under Docker, an `entrypoint` also discards the image's command.
    let replaces_entrypoint = service.entrypoint.is_some();
    let mut words =
        hide_secrets(translation, entrypoint.into_iter().chain(command).collect(), replaces_entrypoint);
    if words.is_empty() && replaces_entrypoint {
        translation.note(NoteKind::LeftOut, "the empty `entrypoint`, because the service has no command");
    }

    let runs_once = runs_once(translation);
    if runs_once && words.is_empty() {
        words.clone_from(&dockerfile.cmd);
    }
    let app = &mut translation.app;
    if runs_once && !words.is_empty() {
        app.role = Role::Once;
        app.restart = Some("never");
        app.exec = vec!["true".to_owned()];
        if replaces_entrypoint {
            // A release command can't be empty, so `env` stands in for an entry point without arguments.
            app.release_entrypoint =
                if words.len() > 1 { vec![words.remove(0)] } else { vec!["env".to_owned()] };
        }
        app.release_command = words;
    } else if runs_once {
        app.restart = Some("never");
        translation
            .note(NoteKind::Edit, "runs once, but the next apps wait for it only if you give it a `command`");
    } else {
        *(if replaces_entrypoint { &mut app.exec } else { &mut app.command }) = words;
        translate_restart(translation);
    }
    translate_user(translation);
}

fn read(translation: &mut Translation<'_>, key: &str, resolved: Option<&[String]>) -> Vec<Word> {
    let written = &translation.written()[key];
    let own_words: Vec<String> = match written.as_array() {
        Some(items) => items.iter().filter_map(literals::text).collect(),
        // A line that can't be split leaves no word public.
        None => {
            literals::text(written).and_then(|line| fly_toml::split_words(&line).ok()).unwrap_or_default()
        }
    };
    let has_variables = written.is_null() || written.to_string().replace("$$", "").contains('$');

    let mut words = Vec::new();
    let mut option = "";
    for word in resolved.unwrap_or_default() {
        let is_secret = has_variables && !own_words.contains(word);
        words.push(Word { text: translation.rewrite(&format!("`{key}`"), option, word), is_secret });
        option = if word.starts_with('-') && !word.contains('=') { word } else { "" };
    }
    words
}

/// Moves secret words into secrets, from which a shell puts them back.
fn hide_secrets(
    translation: &mut Translation<'_>,
    words: Vec<Word>,
    replaces_entrypoint: bool,
) -> Vec<String> {
    if words.iter().all(|word| !word.is_secret) {
        return words.into_iter().map(|word| word.text).collect();
    }
    let mut script = "exec".to_owned();
    let mut caveat = "";
    if !replaces_entrypoint {
        // The entry point of a database prepares its data only if it gets the server's own command.
        if translation.app.known.is_some_and(|known| known.layout.is_some()) {
            script = format!("{script} {}", known::ENTRYPOINT);
        } else {
            caveat = ". If the image has an ENTRYPOINT that takes only arguments, name it in `entrypoint`";
        }
    }
    for (index, word) in words.into_iter().enumerate() {
        if word.is_secret {
            let name = format!("COMMAND_WORD_{index}");
            script = format!("{script} \"${name}\"");
            translation.app.secrets.insert(name, word.text);
        } else {
            script = format!("{script} {}", fly_toml::quote_word(&word.text));
        }
    }
    translation.note(
        NoteKind::Guessed,
        format!("its command has values of variables, so `sh` takes them from secrets{caveat}"),
    );
    vec!["sh".to_owned(), "-c".to_owned(), script]
}

fn runs_once(translation: &mut Translation<'_>) -> bool {
    let Translation { compose, name, service, .. } = *translation;
    let mut dependencies = compose.services.values().filter_map(|other| other.depends_on.get(name));
    if dependencies.any(|dependency| dependency.condition == "service_completed_successfully") {
        return true;
    }
    let lasts = matches!(service.restart.as_deref(), Some("always" | "unless-stopped"))
        || !service.ports.is_empty()
        || !service.expose.is_empty();
    let line = service.command.iter().flatten().flat_map(|word| word.split_whitespace());
    let last_word = line.rev().find(|word| !word.starts_with('-'));
    let seems_so = words(name).iter().any(|word| ONCE_NAMES.contains(&word.as_str()))
        || last_word.is_some_and(|word| ONCE_COMMANDS.contains(&word));
    if seems_so && !lasts {
        translation.note(NoteKind::Guessed, "runs once, to judge by its name or its command");
    }
    seems_so && !lasts
}

/// For a service that does not run once. By default, a Machine restarts after a failure.
fn translate_restart(translation: &mut Translation<'_>) {
    let service = translation.service;
    match service.restart.as_deref() {
        Some("no") => {
            translation.note(NoteKind::LeftOut, "`restart: no`; the Machine restarts after a failure")
        }
        Some(policy @ ("always" | "unless-stopped")) if translation.app.known.is_none() => {
            translation.check_literal("restart", policy);
            translation.app.restart = Some("always");
        }
        Some(_) | None => {}
    }
    if translation.app.known.is_some() {
        translation.app.restart = Some("always");
    }
}

fn translate_user(translation: &mut Translation<'_>) {
    let of_database = translation.app.known.and_then(|known| known.layout).map(|layout| layout.user);
    let named = translation.service.user.as_deref().filter(|user| !user.is_empty());
    let is_written = named == literals::text(&translation.written()["user"]).as_deref();
    let is_name =
        |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let usable = named.filter(|user| is_written && user.splitn(2, ':').all(is_name));
    if named.is_some() && usable.is_none() {
        translation.note(NoteKind::LeftOut, "`user`, because it comes from a variable or is no name");
    }
    translation.app.user = usable.or(of_database).map(str::to_owned);
}
