//! The forms in which faults are written, and the words that the parser of a family gets.

use std::collections::BTreeMap;

/// How one fault is written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Form {
    pub(crate) topic: Topic,
    /// Begins with the name of the fault. An option with a value is declared here, as in `[--jitter 20ms]`.
    pub(crate) usage: &'static str,
}

/// Groups the forms in the list that users see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Nodes,
    Recovery,
    Network,
    Machines,
    Environment,
    Gossip,
}

impl Form {
    pub(crate) const fn new(topic: Topic, usage: &'static str) -> Self {
        Self { topic, usage }
    }

    pub(crate) fn name(self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn options_with_values(self) -> impl Iterator<Item = &'static str> {
        let optional = self.usage.split(' ').filter_map(|word| word.strip_prefix('['));
        optional.filter(|word| word.starts_with("--") && !word.ends_with(']'))
    }
}

/// The text of a fault, split up.
#[derive(Debug, Default)]
pub(crate) struct Arguments<'a> {
    pub(crate) name: &'a str,
    /// The words after the name, without the options.
    pub(crate) words: Vec<&'a str>,
    pub(crate) one_way: bool,
    /// The values of options such as `--jitter`.
    pub(crate) options: BTreeMap<&'a str, &'a str>,
}

impl Arguments<'_> {
    /// The message for words that do not match the form.
    pub(crate) fn mismatch(&self) -> String {
        let Self { name, words, .. } = self;
        if words.is_empty() {
            return format!("{name} needs an argument");
        }
        format!("{name} does not accept {:?}", words.join(" ").chars().take(80).collect::<String>())
    }
}
