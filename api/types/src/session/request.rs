//! What a client asks of a session.

use serde::{Deserialize, Serialize};

/// The first word of a request. No file can have this path.
const MARK: &str = "/dev/null/session";
/// The first bytes that a client gets, and that the node gets from the helper.
pub const GREETING: &[u8] = b"skein-session/1\n";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub action: Action,
    /// `USER[:GROUP]` in the Machine, instead of the user of its commands.
    pub user: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Runs a command, or a shell if it is empty.
    Run {
        command: Vec<String>,
        has_terminal: bool,
        /// Standard error goes to the output too, which keeps their order, and the session does not wait for processes
        /// that the command leaves running. Earlier versions ignore this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_unattended: bool,
    },
    /// Writes a file to the output.
    Get { path: String },
    /// Makes a new file of the input.
    Put { path: String, mode: u32 },
}

impl Request {
    pub fn to_words(&self) -> Vec<String> {
        vec![MARK.to_owned(), serde_json::json!(self).to_string()]
    }

    /// `None` if the words are a command.
    pub fn from_words(words: &[String]) -> Option<serde_json::Result<Self>> {
        match words {
            [mark, request] if mark == MARK => Some(serde_json::from_str(request)),
            _ => None,
        }
    }

    /// The command, if it runs without the helper. The machine-init of any version can start that.
    pub fn plain_command(&self) -> Option<(&String, &[String])> {
        match (&self.action, &self.user) {
            (Action::Run { command, has_terminal: false, is_unattended: false }, None) => {
                command.split_first()
            }
            _ => None,
        }
    }

    /// Whether the helper reads frames instead of bytes: for the sizes of a terminal, and to tell the end of a file from
    /// the end of its node.
    pub fn takes_frames(&self) -> bool {
        matches!(self.action, Action::Run { has_terminal: true, .. } | Action::Put { .. })
    }
}
