//! The option `--faults`, which limits a search to some kinds of faults.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use skein_faults::{Card, Target, deck, place};

/// The two words by which a fault can be asked for: its group and its name.
pub(super) type KindWords = [&'static str; 2];

/// Only the plan has deploys.
pub(super) const DEPLOY: KindWords = ["deploys", "deploy"];

pub(super) fn words_of(Card { target, form }: Card) -> KindWords {
    let group = match target {
        Target::Node => "nodes",
        Target::TwoRegions => "links",
        Target::TestedApp | Target::OtherApp => "machines",
        Target::Dependency | Target::Replicas => "dependencies",
    };
    [group, form.split(' ').next().unwrap_or(form)]
}

/// Groups such as `links`, and faults such as `kill`. The default has all.
#[derive(Debug, Clone, Default)]
pub struct FaultKinds(BTreeSet<String>);

#[derive(Debug, thiserror::Error)]
#[error("{word:?} is none of {known}")]
pub struct UnknownKind {
    word: String,
    known: String,
}

impl FaultKinds {
    pub(super) fn has(&self, words: KindWords) -> bool {
        self.0.is_empty() || words.iter().any(|word| self.0.contains(*word))
    }

    pub fn has_deploys(&self) -> bool {
        self.has(DEPLOY)
    }
}

impl FromStr for FaultKinds {
    type Err = UnknownKind;

    fn from_str(list: &str) -> Result<Self, UnknownKind> {
        let known: BTreeSet<&str> = deck().into_iter().flat_map(words_of).chain(DEPLOY).collect();
        let words: BTreeSet<String> = place::words(list).map(|word| word.trim().to_lowercase()).collect();
        match words.iter().find(|word| !known.contains(word.as_str())) {
            Some(word) => Err(UnknownKind { word: word.clone(), known: Vec::from_iter(known).join(", ") }),
            None => Ok(Self(words)),
        }
    }
}

impl fmt::Display for FaultKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(String::as_str)).join(","))
    }
}
