//! What each key does. The keys are those of k9s where it has the same function.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use skein_model::{AppName, MachineId};

use super::change::{Action, Change};
use super::help;
use super::page::{Motion, TextPage};
use super::rows::TableKind;
use super::state::{Page, Prompt, Top};

/// The longest line that a user can type, in bytes.
const MAX_PROMPT: usize = 200;

/// What the program has to do after a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Only draw the view again.
    Continue,
    Quit,
    Change(Change),
    OpenShell(AppName, MachineId),
}

impl Top {
    pub(super) fn on_key(&mut self, key: KeyEvent) -> Outcome {
        self.message = None;
        let is_ctrl = key.modifiers.contains(KeyModifiers::CONTROL);
        if is_ctrl && key.code == KeyCode::Char('c') {
            return Outcome::Quit;
        }
        if let Some(prompt) = self.prompt.take() {
            return self.on_prompt_key(prompt, key.code, is_ctrl);
        }
        match (key.code, is_ctrl) {
            (KeyCode::Char('q'), false) => return Outcome::Quit,
            (KeyCode::Char(':'), false) => self.prompt = Some(Prompt::Command(String::new())),
            (KeyCode::Char('/'), false) => self.prompt = Some(Prompt::Filter(self.filter().clone())),
            (KeyCode::Char('?'), false) => self.open_help(),
            (KeyCode::Enter, _) => self.open_row(),
            (KeyCode::Esc, _) => self.go_back(),
            (KeyCode::Up, _) | (KeyCode::Char('k'), false) => self.go(Motion::Lines(-1)),
            (KeyCode::Down, _) | (KeyCode::Char('j'), false) => self.go(Motion::Lines(1)),
            (KeyCode::PageUp, _) | (KeyCode::Char('b'), true) => self.go(Motion::Pages(-1)),
            (KeyCode::PageDown | KeyCode::Char(' '), _) | (KeyCode::Char('f'), true) => {
                self.go(Motion::Pages(1));
            }
            (KeyCode::Home, _) | (KeyCode::Char('g'), false) => self.go(Motion::First),
            (KeyCode::End, _) | (KeyCode::Char('G'), false) => self.go(Motion::Last),
            (KeyCode::Char('l'), false) => self.open_log(),
            (KeyCode::Char('d'), false) => self.describe(),
            (KeyCode::Char('s'), false) => {
                if let Some((app, machine)) = self.shell_target() {
                    return Outcome::OpenShell(app, machine);
                }
            }
            (KeyCode::Char('r'), false) => self.ask(Action::Restart),
            (KeyCode::Char('c'), false) => self.ask(Action::Cordon),
            (KeyCode::Char('u'), false) => self.ask(Action::Uncordon),
            (KeyCode::Char('k'), true) => self.ask(Action::Stop),
            (KeyCode::Char('d'), true) => self.ask(Action::Destroy),
            (KeyCode::Char(letter), false) if letter.is_ascii_uppercase() => self.sort_by(letter),
            _ => {}
        }
        Outcome::Continue
    }

    fn on_prompt_key(&mut self, prompt: Prompt, code: KeyCode, is_ctrl: bool) -> Outcome {
        match prompt {
            Prompt::Confirm(change) => {
                if matches!(code, KeyCode::Char('y' | 'Y')) && !is_ctrl {
                    return Outcome::Change(change);
                }
                self.message = Some("nothing was changed".to_owned());
            }
            Prompt::Command(text) => match (code, edit(text, code, is_ctrl)) {
                (KeyCode::Esc, _) | (_, None) => {}
                (KeyCode::Enter, Some(command)) => return self.run_command(command.trim()),
                (_, Some(text)) => self.prompt = Some(Prompt::Command(text)),
            },
            Prompt::Filter(text) => match (code, edit(text, code, is_ctrl)) {
                (KeyCode::Esc, _) | (_, None) => self.set_filter(String::new()),
                (KeyCode::Enter, Some(_)) => {}
                (_, Some(text)) => {
                    self.set_filter(text.clone());
                    self.prompt = Some(Prompt::Filter(text));
                }
            },
        }
        Outcome::Continue
    }

    /// Runs a command, which may be shortened: `:m` is `:machines`.
    fn run_command(&mut self, command: &str) -> Outcome {
        let command = command.to_lowercase();
        let kind = TableKind::ALL.into_iter().find(|kind| kind.name().starts_with(&command));
        match (command.as_str(), kind) {
            ("", _) => {}
            ("q" | "q!" | "quit" | "exit", _) => return Outcome::Quit,
            ("help" | "?", _) => self.open_help(),
            (_, Some(kind)) => self.switch(kind),
            (_, None) => {
                let known = "write :nodes, :machines, :apps, :requests or :q";
                self.message = Some(format!("there is no table {command:?}: {known}"));
            }
        }
        Outcome::Continue
    }

    fn open_help(&mut self) {
        if !matches!(self.page(), Page::Text(text) if text.subject.is_none()) {
            let lines = help::lines(self.table_kind());
            self.open(Page::Text(TextPage::new("Help".to_owned(), lines)));
        }
    }
}

/// Changes a line that the user types. Returns `None` if Backspace was pressed in an empty line, which closes it.
fn edit(mut text: String, code: KeyCode, is_ctrl: bool) -> Option<String> {
    match (code, is_ctrl) {
        (KeyCode::Char('u'), true) => text.clear(),
        (KeyCode::Char(letter), false) if text.len() < MAX_PROMPT => text.push(letter),
        (KeyCode::Backspace, _) => return text.pop().map(|_| text),
        _ => {}
    }
    Some(text)
}
