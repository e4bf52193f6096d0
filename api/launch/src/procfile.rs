//! Reads a `Procfile`. A deploy uses this too, so that it runs the line that `launch` has named.

/// The process types of a `Procfile`.
#[derive(Debug)]
pub struct Procfile<'a> {
    /// In the order of the file. A line without a command is left out.
    pub processes: Vec<ProcessType<'a>>,
}

/// A line `NAME: COMMAND`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessType<'a> {
    pub name: &'a str,
    pub command: &'a str,
}

impl<'a> Procfile<'a> {
    pub fn parse(text: &'a str) -> Self {
        let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
        let processes = lines
            .filter_map(|line| line.split_once(':'))
            .map(|(name, command)| ProcessType { name: name.trim(), command: command.trim() })
            .filter(|process| !process.command.is_empty());
        Self { processes: processes.collect() }
    }

    /// The process type that the app runs: `web`, or the only one besides `release`.
    pub fn serving(&self) -> Option<ProcessType<'a>> {
        match Vec::from_iter(self.lasting())[..] {
            [only] => Some(only),
            _ => self.find("web"),
        }
    }

    /// All process types except `release`, which runs once.
    pub(crate) fn lasting(&self) -> impl Iterator<Item = ProcessType<'a>> {
        self.processes.iter().copied().filter(|process| process.name != "release")
    }

    pub(crate) fn find(&self, name: &str) -> Option<ProcessType<'a>> {
        self.processes.iter().copied().find(|process| process.name == name)
    }
}
