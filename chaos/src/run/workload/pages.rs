//! Walks through the pages of a list, and joins them.
//!
//! Writes shift items from one page to the next, so an item on two pages is a duplicate only under two ids.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use skein_consistency::{Action, Value};
use url::Url;

use super::items::{Item, Items};
use super::values::DIGITS;
use crate::record::ListSize;
use crate::workloads::Paging;

/// The most pages of a list.
pub(super) const MAX_PAGES: usize = 1_000;
/// Numbered pages end after so many in a row that bring nothing new: many apps repeat the last page for ever.
const MAX_IDLE_NUMBERED: usize = 2;
/// The same for empty pages that name a further one.
const MAX_EMPTY_LINKED: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) items: Items,
    /// What it shows, by [`words`]. Only numbered pages need this.
    pub(super) words: BTreeSet<u64>,
    pub(super) link: Option<Url>,
    pub(super) cursor: Option<String>,
}

/// How to get the next page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Next {
    Link(Url),
    /// By the template of `list`, with this variable.
    Variable(&'static str, String),
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum WalkError {
    #[error("the list has more than {MAX_PAGES} pages")]
    TooManyPages,
    #[error("the items of this page can't be counted, so {{offset}} needs `page_size`")]
    NoPageSize,
}

pub(super) struct Walk {
    paging: Paging,
    /// Later values were written during the walk, and do not show that a page is new.
    last_value: Value,
    listing: Listing,
    ids: BTreeMap<Value, BTreeSet<String>>,
    words: BTreeSet<u64>,
    /// The links and cursors that were used.
    visited: BTreeSet<String>,
    requests: usize,
    offset: usize,
    idle_pages: usize,
}

/// What all pages have shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listing {
    /// How many items have each value.
    times: BTreeMap<Value, usize>,
    /// The values that are on several pages, without an id that would tell a shift from a duplicate.
    repeated: BTreeSet<Value>,
    /// Whether one id is on several pages.
    has_shifted: bool,
    pub(super) size: ListSize,
}

/// The hashes of the words of a page. Outside JSON, short numbers are page numbers and times as often as data.
pub(super) fn words(text: &str, is_json: bool, position: Option<usize>) -> BTreeSet<u64> {
    let is_position =
        |word: &str| word.parse().ok().zip(position).is_some_and(|(n, at): (usize, _)| n.abs_diff(at) <= 1);
    let is_data = |word: &&str| match is_json {
        true => !is_position(word),
        false => word.len() >= DIGITS || !word.contains(|char: char| char.is_ascii_digit()),
    };
    let hash = |word: &str| {
        let mut hasher = DefaultHasher::new();
        word.hash(&mut hasher);
        hasher.finish()
    };
    text.split(|char: char| !char.is_alphanumeric()).filter(is_data).map(hash).collect()
}

impl Paging {
    /// The variable of the first page.
    pub(super) fn first(&self) -> Option<(&'static str, String)> {
        match self {
            Self::Number { first } => Some(("page", first.to_string())),
            Self::Offset { .. } => Some(("offset", "0".to_owned())),
            Self::Links(_) | Self::Cursor(_) => None,
        }
    }

    /// Whether only the app's response tells that there is no further page.
    pub(super) fn is_numbered(&self) -> bool {
        self.first().is_some()
    }
}

impl Walk {
    pub(super) fn new(paging: Paging, last_value: Value) -> Self {
        let size = ListSize { pages: 0, items: 0 };
        Self {
            paging,
            last_value,
            listing: Listing { times: BTreeMap::new(), repeated: BTreeSet::new(), has_shifted: false, size },
            ids: BTreeMap::new(),
            words: BTreeSet::new(),
            visited: BTreeSet::new(),
            requests: 0,
            offset: 0,
            idle_pages: 0,
        }
    }

    pub(super) fn on_page(&mut self, page: Page) -> Result<Next, WalkError> {
        self.requests += 1;
        let is_empty = page.items.is_json && page.items.length == 0;
        let is_idle =
            if self.paging.is_numbered() { self.requests > 1 && !self.is_new(&page) } else { is_empty };
        self.idle_pages = if is_idle { self.idle_pages + 1 } else { 0 };
        if !is_idle || self.requests == 1 {
            self.add(&page.items);
        }
        self.words.extend(&page.words);

        let next = match &self.paging {
            Paging::Number { .. } | Paging::Offset { .. }
                if is_empty || self.idle_pages >= MAX_IDLE_NUMBERED =>
            {
                Next::End
            }
            Paging::Number { first } => Next::Variable("page", (*first as usize + self.requests).to_string()),
            Paging::Offset { page_size } => {
                let counted = page.items.is_json.then_some(page.items.length);
                self.offset +=
                    page_size.map(|size| size as usize).or(counted).ok_or(WalkError::NoPageSize)?;
                Next::Variable("offset", self.offset.to_string())
            }
            Paging::Links(_) | Paging::Cursor(_) if self.idle_pages >= MAX_EMPTY_LINKED => Next::End,
            Paging::Links(_) => {
                page.link.filter(|link| self.visited.insert(link.to_string())).map_or(Next::End, Next::Link)
            }
            Paging::Cursor(_) => {
                let cursor =
                    page.cursor.filter(|cursor| !cursor.is_empty() && self.visited.insert(cursor.clone()));
                cursor.map_or(Next::End, |cursor| Next::Variable("cursor", cursor))
            }
        };
        if next != Next::End && self.requests >= MAX_PAGES { Err(WalkError::TooManyPages) } else { Ok(next) }
    }

    pub(super) fn finish(self) -> Listing {
        self.listing
    }

    /// Whether a numbered page is more than a repetition of an earlier one.
    fn is_new(&self, page: &Page) -> bool {
        let mut earlier_items = page.items.own.iter().filter(|item| item.value <= self.last_value).peekable();
        if earlier_items.peek().is_none() {
            let is_empty = page.items.is_json && page.items.length == 0;
            return !is_empty && !page.words.is_subset(&self.words);
        }
        earlier_items.any(|Item { value, id }| match (self.ids.get(value), id) {
            (None, _) => true,
            (Some(ids), Some(id)) => !ids.is_empty() && !ids.contains(id),
            (Some(_), None) => false,
        })
    }

    fn add(&mut self, items: &Items) {
        let Listing { times, repeated, has_shifted, size } = &mut self.listing;
        size.pages += 1;
        size.items += items.length;

        let mut on_page: BTreeMap<Value, Vec<Option<&String>>> = BTreeMap::new();
        for item in &items.own {
            on_page.entry(item.value).or_default().push(item.id.as_ref());
        }
        for (value, page_ids) in on_page {
            if let Some(earlier) = self.ids.get(&value) {
                *has_shifted |= page_ids.iter().flatten().any(|id| earlier.contains(*id));
                if earlier.is_empty() || page_ids.contains(&None) {
                    repeated.insert(value);
                }
            }
            let ids = self.ids.entry(value).or_default();
            ids.extend(page_ids.iter().flatten().map(|id| (*id).clone()));
            let times = times.entry(value).or_default();
            *times = page_ids.len().max(ids.len()).max(*times);
        }
    }
}

impl Listing {
    fn lacks_any(&self, expected: &BTreeSet<Value>) -> bool {
        expected.iter().any(|value| !self.times.contains_key(value))
    }

    /// Whether a shift between pages could explain what is wrong with it. `expected` has the acknowledged writes.
    pub(super) fn needs_second_walk(&self, expected: &BTreeSet<Value>, is_quiet: bool) -> bool {
        self.size.pages > 1 && (self.lacks_any(expected) || (is_quiet && !self.repeated.is_empty()))
    }

    /// Keeps only what two walks agree on being wrong.
    pub(super) fn confirmed_by(mut self, second: Self) -> Self {
        for (value, times) in second.times {
            let known = self.times.entry(value).or_default();
            *known = times.max(*known);
        }
        Self {
            times: self.times,
            repeated: &self.repeated & &second.repeated,
            has_shifted: self.has_shifted && second.has_shifted,
            size: second.size,
        }
    }

    /// While nothing is written, pages that repeat some items and lack others have no stable order. Pages that only
    /// repeat a value have it twice.
    pub(super) fn into_action(self, expected: &BTreeSet<Value>, is_quiet: bool) -> Action {
        let is_unstable = (self.has_shifted || !self.repeated.is_empty()) && self.lacks_any(expected);
        let has_twice = |value: &Value| is_quiet && !is_unstable && self.repeated.contains(value);
        let values =
            self.times.iter().flat_map(|(value, times)| vec![*value; *times + usize::from(has_twice(value))]);

        let mut action = Action::list(values.collect());
        if let Action::List { partial, .. } = &mut action {
            *partial = is_unstable;
        }
        action
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an item: its value, and any id after a colon.
    fn page(text: &str) -> Page {
        let item = |word: &str| {
            let (value, id) =
                word.split_once(':').map_or((word, None), |(value, id)| (value, Some(id.to_owned())));
            Some(Item { value: value.parse().ok()?, id })
        };
        let own = text.split_whitespace().filter_map(item).collect();
        let items = Items { own, length: text.split_whitespace().count(), is_json: true };
        Page { items, words: words(text, true, None), ..Page::default() }
    }

    /// Walks through numbered pages, of which the last is repeated for ever. Returns the number of requests too.
    fn walked(pages: &[&str]) -> (Listing, usize) {
        let mut walk = Walk::new(Paging::Number { first: 1 }, 9);
        let mut requests = 1;
        while walk.on_page(page(pages[requests.min(pages.len()) - 1])).unwrap() != Next::End {
            requests += 1;
        }
        (walk.finish(), requests)
    }

    fn list(pages: &[&str], expected: &[Value], is_quiet: bool) -> Action {
        walked(pages).0.into_action(&expected.iter().copied().collect(), is_quiet)
    }

    #[test]
    fn numbered_pages_end_with_an_empty_or_a_repeated_one() {
        assert_eq!(walked(&["1 2", "3", ""]).1, 3);
        let (listing, requests) = walked(&["old older", "oldest 1", "2"]);
        assert_eq!((listing.size, requests), (ListSize { pages: 3, items: 5 }, 5));
    }

    #[test]
    fn write_during_the_walk_does_not_make_a_repeated_page_new() {
        assert_eq!(walked(&["2 1", "10 2 1", "11 10 2 1", "12"]).1, 3);
    }

    #[test]
    fn item_that_shifts_is_not_doubled_and_one_value_under_two_ids_is() {
        assert_eq!(list(&["3:c 2:b", "2:b 1:a", ""], &[1, 2, 3], true), Action::list(vec![1, 2, 3]));
        assert_eq!(list(&["1:a 2:b", "2:c", ""], &[1, 2], false), Action::list(vec![1, 2, 2]));
        assert_eq!(list(&["1:a 1:a", ""], &[1], false), Action::list(vec![1, 1]));
    }

    #[test]
    fn value_on_two_pages_without_ids_is_doubled_only_while_nothing_is_written() {
        assert_eq!(list(&["3 2", "2 1", ""], &[1, 2, 3], false), Action::list(vec![1, 2, 3]));
        assert_eq!(list(&["3 2", "2 1", ""], &[1, 2, 3], true), Action::list(vec![1, 2, 2, 3]));
    }

    #[test]
    fn item_is_missing_only_if_two_walks_miss_it() {
        let expected = BTreeSet::from([1, 2, 3, 4]);
        let (first, _) = walked(&["4 3", "1", ""]);
        assert!(
            first.needs_second_walk(&expected, false)
                && !walked(&["4 3", ""]).0.needs_second_walk(&expected, false)
        );

        let both =
            |second: &[&str]| first.clone().confirmed_by(walked(second).0).into_action(&expected, false);
        assert_eq!(both(&["4 3", "2 1", ""]), Action::list(vec![1, 2, 3, 4]));
        assert_eq!(both(&["4 3", "1", ""]), Action::list(vec![1, 3, 4]));
    }

    #[test]
    fn pages_that_repeat_one_item_and_skip_another_prove_no_loss() {
        let action = list(&["1:a 2:b", "2:b 4:d", ""], &[1, 2, 3, 4], true);
        assert!(matches!(action, Action::List { partial: true, .. }), "{action:?}");
    }

    #[test]
    fn offset_counts_all_items_and_needs_a_page_size_outside_json() {
        let mut walk = Walk::new(Paging::Offset { page_size: None }, 9);
        assert_eq!(walk.on_page(page("old 1 2")), Ok(Next::Variable("offset", "3".into())));
        assert_eq!(walk.on_page(Page::default()), Err(WalkError::NoPageSize));
    }

    #[test]
    fn links_and_cursors_end_in_a_circle_and_at_the_limit() {
        let mut walk = Walk::new(Paging::Links(None), 9);
        let linked =
            |target: usize| Page { link: format!("http://app/{target}").parse().ok(), ..page("old") };
        assert!(matches!(walk.on_page(linked(0)), Ok(Next::Link(_))));
        assert_eq!(walk.on_page(linked(0)), Ok(Next::End));

        let error = (1..=MAX_PAGES).find_map(|target| walk.on_page(linked(target)).err());
        assert_eq!(error, Some(WalkError::TooManyPages));
    }
}
