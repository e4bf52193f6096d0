//! Finds the items on one page of a list. An item counts once, however often it shows its value.

use std::collections::{BTreeMap, BTreeSet};

use scraper::{ElementRef, Html, Node};
use serde_json::value::RawValue;
use skein_consistency::Value;

use super::values::{self, Values};
use crate::client::html::selector;

/// The fields that identify an item, in the order in which to look.
const ID_FIELDS: [&str; 7] = ["id", "_id", "pk", "uuid", "nodeId", "Id", "url"];
/// Anything that is nested deeper counts as one item.
const MAX_DEPTH: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) value: Value,
    pub(super) id: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Items {
    /// Those of this run.
    pub(super) own: Vec<Item>,
    /// The number of all. It is exact only for JSON.
    pub(super) length: usize,
    pub(super) is_json: bool,
}

impl Items {
    /// `page` is the parsed body, if it is HTML.
    pub(super) fn of(body: &str, page: Option<&Html>, values: &Values) -> Self {
        let plain = || values.in_text(body).into_iter().map(|value| Item { value, id: None }).collect();
        let mut items = match (page, serde_json::from_str::<&RawValue>(body)) {
            (Some(page), _) => in_html(page, values),
            (None, Ok(json)) => {
                let found = in_json(json, values, 0);
                let length = found.length.unwrap_or(found.other_length.unwrap_or(found.items.len()));
                let is_json = found.length.or(found.other_length).is_some();
                Self { own: found.into_items(), length, is_json }
            }
            (None, Err(_)) => Self { own: plain(), ..Self::default() },
        };

        if values.has_pattern() {
            items.own = plain();
        }
        if !items.is_json {
            items.length = items.length.max(values::count_all(body));
        }
        items
    }
}

/// The items in a part of a document.
#[derive(Default)]
struct Found {
    /// The id of each item with a value.
    items: BTreeMap<Value, Vec<Option<String>>>,
    /// The length of the longest list that has a value.
    length: Option<usize>,
    /// The same of the other lists.
    other_length: Option<usize>,
}

impl Found {
    fn once(text: &str, values: &Values) -> Self {
        Self {
            items: values.in_text(text).into_iter().map(|value| (value, vec![None])).collect(),
            ..Self::default()
        }
    }

    /// Adds an element of a list.
    fn append(&mut self, element: Self) {
        for (value, ids) in element.items {
            self.items.entry(value).or_default().extend(ids);
        }
    }

    /// Adds a field, which may show the same items as another one.
    fn overlay(&mut self, field: Self) {
        self.length = self.length.max(field.length);
        self.other_length = self.other_length.max(field.other_length);
        for (value, ids) in field.items {
            let known = self.items.entry(value).or_default();
            if ids.len() > known.len() || (ids.len() == known.len() && known.iter().all(Option::is_none)) {
                *known = ids;
            }
        }
    }

    fn identify(&mut self, id: &str) {
        for ids in self.items.values_mut() {
            if let [only @ None] = &mut ids[..] {
                *only = Some(id.to_owned());
            }
        }
    }

    fn with_length(self, length: usize) -> Self {
        if self.items.is_empty() {
            Self { other_length: Some(length), ..self }
        } else {
            // A list of groups is longer than its number of groups.
            Self { length: Some(length.max(self.items.len())), ..self }
        }
    }

    fn into_items(self) -> Vec<Item> {
        let items = self.items.into_iter();
        items.flat_map(|(value, ids)| ids.into_iter().map(move |id| Item { value, id })).collect()
    }
}

/// Elements without a value are not parsed, so a long list of other items costs little.
fn in_json(json: &RawValue, values: &Values, depth: usize) -> Found {
    let text = json.get();
    if depth < MAX_DEPTH
        && let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(text)
    {
        let mut found = Found::default();
        for element in elements.iter().filter(|element| values.may_be_in(element.get())) {
            let mut inner = in_json(element, values, depth + 1);
            // A list in a list, with one value, is a row and its columns.
            if element.get().starts_with('[') && inner.items.len() == 1 {
                inner = Found::once(element.get(), values);
            }
            found.append(inner);
        }
        return found.with_length(elements.len());
    }
    match serde_json::from_str(text) {
        Ok(fields) if depth < MAX_DEPTH => in_object(&fields, values, depth),
        Ok(_) | Err(_) => Found::once(text, values),
    }
}

fn in_object(fields: &BTreeMap<String, &RawValue>, values: &Values, depth: usize) -> Found {
    let names: Vec<&str> = fields.keys().map(String::as_str).collect();
    let mut found = Found::once(&names.join(" "), values);
    let has_values_as_names = !found.items.is_empty();

    // The names in a map of items are ids, which have digits.
    let has_digit = |name: &&str| name.contains(|char: char| char.is_ascii_digit());
    if !has_values_as_names && !names.is_empty() && names.iter().all(has_digit) {
        for (id, field) in fields.iter().filter(|(_, field)| values.may_be_in(field.get())) {
            let mut inner = in_json(field, values, depth + 1);
            inner.identify(id);
            found.append(inner);
        }
        return found.with_length(fields.len());
    }

    let id = ID_FIELDS.iter().find_map(|name| fields.get(*name)).filter(|id| id.get() != "null");
    for field in fields.values() {
        let mut inner = in_json(field, values, depth + 1);
        // The id beside a list is that of the response, or of the list's owner.
        if let Some(id) = id
            && inner.length.is_none()
        {
            inner.identify(id.get());
        }
        found.overlay(inner);
    }
    if has_values_as_names { found.with_length(fields.len()) } else { found }
}

/// An item is the largest element that has one value only. Items of one list have the same path of tags, so a message
/// or a side bar that repeats a value adds no item.
fn in_html(page: &Html, values: &Values) -> Items {
    let mut by_path: BTreeMap<String, Vec<Item>> = BTreeMap::new();
    let mut lengths: BTreeMap<String, usize> = BTreeMap::new();
    let mut unvisited = vec![(page.root_element(), String::new())];
    let has_one_value = values_in(page.root_element(), values).len() == 1;

    while let Some((parent, path)) = unvisited.pop() {
        let mut item_tags = BTreeSet::new();
        for child in parent.child_elements() {
            let tag = child.value().name();
            let inside = values_in(child, values);
            // With one value on the page, only the tags tell where an item begins.
            let may_hold_rows = has_one_value && !["tr", "li", "article"].contains(&tag);
            let is_too_deep = path.matches('/').count() >= MAX_DEPTH;

            if inside.is_empty() {
                continue;
            } else if is_too_deep || (inside.len() == 1 && !may_hold_rows) {
                let id = link_of(child);
                let items = inside.into_iter().map(|value| Item { value, id: id.clone() });
                by_path.entry(format!("{path}/{tag}")).or_default().extend(items);
                item_tags.insert(tag);
            } else {
                unvisited.push((child, format!("{path}/{tag}")));
            }
        }
        for tag in
            parent.child_elements().map(|child| child.value().name()).filter(|tag| item_tags.contains(tag))
        {
            *lengths.entry(format!("{path}/{tag}")).or_default() += 1;
        }

        let mut loose = values_of(parent, values);
        if has_one_value {
            loose.truncate(1);
        }
        let place = if has_one_value { format!("{path}#{:?}", parent.id()) } else { path };
        by_path.entry(place).or_default().extend(loose.into_iter().map(|value| Item { value, id: None }));
    }

    let mut found = Found::default();
    for items in by_path.into_values() {
        let mut of_path = Found::default();
        for Item { value, id } in items {
            of_path.items.entry(value).or_default().push(id);
        }
        found.overlay(of_path);
    }
    Items { own: found.into_items(), length: lengths.into_values().max().unwrap_or(0), is_json: false }
}

/// The values in the text of an element itself. Those in attributes and scripts count once, since they are no rows.
fn values_of(element: ElementRef<'_>, values: &Values) -> Vec<Value> {
    let texts = element.children().filter_map(|child| child.value().as_text());
    let mut found: Vec<Value> = texts.flat_map(|text| values.in_text(text)).collect();
    if element.value().name() == "script" {
        found = BTreeSet::from_iter(found).into_iter().collect();
    }
    let in_attributes: BTreeSet<Value> =
        element.value().attrs().flat_map(|(_, text)| values.in_text(text)).collect();
    let unseen: Vec<Value> = in_attributes.difference(&found.iter().copied().collect()).copied().collect();
    found.extend(unseen);
    found
}

/// The values anywhere in an element.
fn values_in(element: ElementRef<'_>, values: &Values) -> BTreeSet<Value> {
    let mut found = BTreeSet::new();
    for node in element.descendants() {
        if let Node::Text(text) = node.value() {
            found.extend(values.in_text(text));
        } else if let Node::Element(element) = node.value() {
            found.extend(element.attrs().flat_map(|(_, text)| values.in_text(text)));
        }
    }
    found
}

/// The paths with a number that an item links to. A query may name the current page, so it is left out.
fn link_of(item: ElementRef<'_>) -> Option<String> {
    let links = selector("a[href]");
    let targets =
        item.attr("href").into_iter().chain(item.select(&links).filter_map(|link| link.attr("href")));
    let paths = targets.filter_map(|target| target.split(['?', '#']).next());
    let numbered: Vec<&str> =
        paths.filter(|path| path.contains(|char: char| char.is_ascii_digit())).collect();
    (!numbered.is_empty()).then(|| numbered.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `#` stands for all but the last digit of a value.
    fn items(text: &str, pattern: Option<[&str; 2]>) -> Items {
        let values = Values::new(pattern.map(|pattern| pattern.map(str::to_owned)));
        let text = text.replace('#', &values.text(0)[..values::DIGITS - 1]);
        let page = text.starts_with('<').then(|| Html::parse_document(&text));
        Items::of(&text, page.as_ref(), &values)
    }

    fn listed(text: &str, pattern: Option<[&str; 2]>) -> Vec<Value> {
        items(text, pattern).own.iter().map(|item| item.value).collect()
    }

    fn ids(text: &str) -> Vec<String> {
        items(text, None).own.into_iter().map(|item| item.id.unwrap_or_default()).collect()
    }

    #[test]
    fn item_counts_once_however_often_it_shows_its_value() {
        let json = r##"{"last":#2,"all":[{"a":"#1","url":"/#1"},{"a":"#2"},{"a":"#2"}]}"##;
        assert_eq!(listed(json, None), [1, 2, 2]);
        assert_eq!(listed(r##"{"7":"#1","8":"#1"}"##, None), [1, 1]);
        assert_eq!(listed(r##"{"#1":"#1","#2":true}"##, None), [1, 2]);
        assert_eq!(listed(r##"[[7,"#1","#1"],[8,"#2","#2"],[9,"#2","#2"]]"##, None), [1, 2, 2]);
        assert_eq!(listed("<a href=/#1>#1</a> é#é 100000000000003", Some([">", "<"])), [1]);
        assert_eq!(listed("#2\r\n#1\r\n#2", None), [2, 1, 2]);
    }

    #[test]
    fn row_of_a_page_counts_once_and_a_message_about_it_not_at_all() {
        let row =
            |value| format!("<tr><td><input aria-label=#{value}><td><a href=/7>#{value}</a><td>#{value}");
        let page = |values: &[u32]| {
            format!(
                "<ul><li>#1 was added</ul><table>{}</table>",
                String::from_iter(values.iter().copied().map(row))
            )
        };

        assert_eq!(listed(&page(&[1]), None), [1]);
        assert_eq!(listed(&page(&[1, 2]), None), [1, 2]);
        assert_eq!(listed(&page(&[1, 1]), None), [1, 1]);
        assert_eq!(listed(&page(&[2, 1, 2]), None), [1, 2, 2]);
        assert_eq!(listed("<div><p>#1<p>#1</div>", None), [1]);
        assert_eq!(listed("<pre>#1 #2 #2</pre>", None), [1, 2, 2]);
    }

    #[test]
    fn item_has_its_own_id_and_not_that_of_the_response() {
        assert_eq!(ids(r##"{"id":99,"edges":[{"node":{"id":7,"a":"#1"}},{"a":"#2"}]}"##), ["7", ""]);
        assert_eq!(
            ids("<ul><li><a href='/notes/7?page=2'>#1</a><li><a href=/all>#2</a></ul>"),
            ["/notes/7", ""]
        );
    }

    #[test]
    fn length_counts_the_items_of_others_too() {
        assert_eq!(items(r##"{"columns":[1,2,3,4],"rows":[{"a":"old"},{"a":"#1"}]}"##, None).length, 2);
        assert_eq!(items("<ul><li>old<li>#1<li>#2</ul>", None).length, 3);
        let empty = items(r#"{"page":3,"results":[]}"#, None);
        assert!(empty.is_json && empty.length == 0);
    }

    #[test]
    fn deep_nesting_ends_the_search_and_not_the_process() {
        assert_eq!(listed(&format!("{}#1{}", "[".repeat(20_000), "]".repeat(20_000)), None), [1]);
        assert_eq!(listed(&format!("{}#1 #2", "<span>".repeat(2_000)), None), [1, 2]);
    }
}
