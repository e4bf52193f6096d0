//! The list of the families of faults.

use crate::card::Card;
use crate::fault::Fault;
use crate::form::{Arguments, Form};
use crate::kinds::{certificate, connection, inside, link, machine, node};

type Parser = fn(&Arguments<'_>) -> Result<Fault, String>;

struct Entry {
    forms: &'static [Form],
    cards: &'static [Card],
    parse: Parser,
}

const FAMILIES: &[Entry] = &[
    Entry { forms: node::FORMS, cards: node::CARDS, parse: |text| node::parse(text).map(Fault::Node) },
    Entry { forms: link::FORMS, cards: link::CARDS, parse: |text| link::parse(text).map(Fault::Link) },
    Entry {
        forms: connection::FORMS,
        cards: connection::CARDS,
        parse: |text| connection::parse(text).map(Fault::Connections),
    },
    Entry {
        forms: machine::FORMS,
        cards: machine::CARDS,
        parse: |text| machine::parse(text).map(Fault::Machine),
    },
    Entry {
        forms: inside::FORMS,
        cards: inside::CARDS,
        parse: |text| inside::parse(text).map(Fault::Inside),
    },
    Entry {
        forms: certificate::FORMS,
        cards: certificate::CARDS,
        parse: |text| certificate::parse(text).map(Fault::Expire),
    },
];

/// Returns the form of the fault with this name, and the parser of its family.
pub(crate) fn find(name: &str) -> Option<(Form, Parser)> {
    FAMILIES.iter().find_map(|family| {
        let form = family.forms.iter().find(|form| form.name() == name)?;
        Some((*form, family.parse))
    })
}

fn forms() -> impl Iterator<Item = Form> {
    FAMILIES.iter().flat_map(|family| family.forms).copied()
}

/// The usage of each fault, for the API and for error messages.
pub(crate) fn usages() -> Vec<&'static str> {
    let mut forms: Vec<Form> = forms().collect();
    forms.sort_by_key(|form| form.topic);
    forms.into_iter().map(|form| form.usage).collect()
}

/// The options of all faults that take a value.
pub(crate) fn options_with_values() -> impl Iterator<Item = &'static str> {
    forms().flat_map(Form::options_with_values)
}

/// Returns the cards of all families, ordered by their targets.
pub fn deck() -> Vec<Card> {
    let mut cards: Vec<Card> = FAMILIES.iter().flat_map(|family| family.cards).copied().collect();
    cards.sort_by_key(|card| card.target);
    cards
}
