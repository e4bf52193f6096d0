//! The pages that can be open one above the other: tables, and texts that scroll.

use super::cluster::Cluster;
use super::details::{Details, Loaded, Subject};
use super::rows::{Scope, TableKind};
use super::table::{Row, RowKey};
use super::text::wrap;
use crate::printable::single_line;

/// A movement through rows or lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Motion {
    Lines(isize),
    Pages(isize),
    First,
    Last,
}

impl Motion {
    /// The position that the motion leads to from `position`. The caller bounds it.
    fn apply(self, position: usize, height: usize) -> usize {
        let height = isize::try_from(height.max(1)).unwrap_or(isize::MAX);
        match self {
            Self::Lines(lines) => position.saturating_add_signed(lines),
            Self::Pages(pages) => position.saturating_add_signed(pages.saturating_mul(height)),
            Self::First => 0,
            Self::Last => usize::MAX,
        }
    }
}

/// A table with a selected row.
#[derive(Debug)]
pub(super) struct TablePage {
    /// What the table lists, and the number of its rows: `Machines on iad-1 (3)`.
    pub(super) title: String,
    pub(super) kind: TableKind,
    scope: Scope,
    pub(super) filter: String,
    /// The column by which the rows are sorted, and whether the greatest value is at the top.
    sort: Option<(usize, bool)>,
    /// The rows at the last refresh.
    pub(super) rows: Vec<Row>,
    pub(super) selected: usize,
    /// The row that stays selected when the order changes. Without it, the first row is selected, whichever it is.
    followed: Option<RowKey>,
    /// The first row that is visible.
    pub(super) first: usize,
    /// The number of rows that were visible when the page was last drawn.
    height: usize,
}

impl TablePage {
    pub(super) fn new(kind: TableKind, scope: Scope) -> Self {
        let sort = kind.first_sort().map(|column| (column, true));
        Self {
            title: String::new(),
            kind,
            scope,
            filter: String::new(),
            sort,
            rows: Vec::new(),
            selected: 0,
            followed: None,
            first: 0,
            height: 0,
        }
    }

    /// Takes the rows from the current state of the cluster.
    pub(super) fn refresh(&mut self, cluster: &Cluster) {
        self.rows = self.kind.rows(cluster, &self.scope);
        self.rows.retain(|row| row.matches(&self.filter));
        let scope = match &self.scope {
            Scope::All => String::new(),
            Scope::Node(node) => format!(" on {}", cluster.node_name(*node)),
            Scope::App(app) => format!(" of the app {app}"),
        };
        self.title = format!("{}{scope} ({})", self.kind.title(), self.rows.len());
        if let Some((column, is_descending)) = self.sort {
            // A stable sort: equal rows keep their usual order in both directions.
            self.rows.sort_by(|a, b| if is_descending { b.compare(a, column) } else { a.compare(b, column) });
        }
        let Some(followed) = &self.followed else {
            self.selected = 0;
            return;
        };
        match self.rows.iter().position(|row| row.key == *followed) {
            Some(index) => self.selected = index,
            None => self.select(self.selected),
        }
    }

    fn select(&mut self, index: usize) {
        self.selected = index.min(self.rows.len().saturating_sub(1));
        self.followed = self.selected_row().map(|row| row.key.clone());
    }

    pub(super) fn selected_row(&self) -> Option<&Row> {
        self.rows.get(self.selected)
    }

    pub(super) fn go(&mut self, motion: Motion) {
        self.select(motion.apply(self.selected, self.height));
        if motion == Motion::First {
            self.followed = None;
        }
    }

    /// Sorts by the column with this key, or turns the order around if the rows are already sorted by it. Returns
    /// `false` if there is no such column.
    pub(super) fn sort_by(&mut self, key: char) -> bool {
        let Some(index) = self.kind.columns().iter().position(|column| column.key == key) else {
            return false;
        };
        self.sort = match self.sort {
            Some((sorted, is_descending)) if sorted == index => Some((index, !is_descending)),
            Some(_) | None => Some((index, self.kind.columns()[index].is_number)),
        };
        true
    }

    /// The headings. An arrow shows by which column the rows are sorted.
    pub(super) fn headings(&self) -> Vec<String> {
        let arrow = |index| match self.sort {
            Some((sorted, true)) if sorted == index => "↓",
            Some((sorted, false)) if sorted == index => "↑",
            Some(_) | None => "",
        };
        let columns = self.kind.columns().iter().enumerate();
        columns.map(|(index, column)| format!("{}{}", column.heading, arrow(index))).collect()
    }

    /// Scrolls so that the selected row is among the `height` visible ones.
    pub(super) fn scroll(&mut self, height: usize) {
        self.height = height;
        let lowest = (self.selected + 1).saturating_sub(height);
        let highest = self.selected.min(self.rows.len().saturating_sub(height));
        self.first = self.first.clamp(lowest.min(highest), highest);
    }
}

/// A text that scrolls: the details of a row, or the help.
#[derive(Debug)]
pub(super) struct TextPage {
    pub(super) title: String,
    /// What has to be loaded; `None` for the help.
    pub(super) subject: Option<Subject>,
    pub(super) details: Details,
    pub(super) filter: String,
    /// Why there are no details, or no newer ones.
    pub(super) error: Option<String>,
    pub(super) is_loaded: bool,
    /// The first line that is visible.
    first: usize,
    /// Whether the end of the text stays visible when lines are added.
    shows_end: bool,
    height: usize,
}

impl TextPage {
    pub(super) fn loading(subject: Subject) -> Self {
        let title = subject.title();
        Self { subject: Some(subject), is_loaded: false, ..Self::new(title, Vec::new()) }
    }

    pub(super) fn new(title: String, lines: Vec<String>) -> Self {
        let details = Details { lines, ..Details::default() };
        Self {
            title,
            subject: None,
            details,
            filter: String::new(),
            error: None,
            is_loaded: true,
            first: 0,
            shows_end: false,
            height: 0,
        }
    }

    /// Takes the text, unless it is for another page.
    pub(super) fn load(&mut self, loaded: Loaded) {
        if self.subject.as_ref() != Some(&loaded.subject) {
            return;
        }
        match loaded.result {
            Ok(details) => {
                self.shows_end |= !self.is_loaded && details.grows;
                self.details = details;
                self.error = None;
                self.is_loaded = true;
            }
            Err(error) => self.error = Some(single_line(&error)),
        }
    }

    pub(super) fn go(&mut self, motion: Motion) {
        self.first = motion.apply(self.first, self.height);
        self.shows_end = false;
    }

    /// The lines that are visible in a terminal of this size.
    pub(super) fn visible(&mut self, cells: usize, height: usize) -> Vec<String> {
        let words: Vec<String> = self.filter.to_lowercase().split_whitespace().map(str::to_owned).collect();
        let is_selected = |line: &&String| {
            let line = line.to_lowercase();
            words.iter().all(|word| line.contains(word))
        };
        let lines: Vec<String> =
            self.details.lines.iter().filter(is_selected).flat_map(|line| wrap(line, cells)).collect();
        self.height = height;
        let last = lines.len().saturating_sub(height);
        self.first = if self.shows_end { last } else { self.first.min(last) };
        self.shows_end = self.details.grows && self.first == last;
        lines.into_iter().skip(self.first).take(height).collect()
    }
}
