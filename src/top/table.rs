//! Tables: their cells, and the columns that fit in a terminal.

use std::cmp::Ordering;

use skein_model::{AppName, MachineId, NodeNumber, RequestId};

use super::text::width;

/// The number of empty cells between two columns.
pub(super) const GAP: usize = 2;

#[derive(Debug)]
pub(super) struct Column {
    pub(super) heading: &'static str,
    pub(super) key: char,
    /// Whether the column has numbers. They are aligned to the right, and the greatest is sorted to the top.
    pub(super) is_number: bool,
    /// What happens when the terminal is too narrow.
    pub(super) fit: Fit,
}

/// What happens to a column in a narrow terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// It is always complete.
    Fixed,
    /// It is shortened, but not below this width.
    Shorten(usize),
    /// It is hidden. Columns with lower numbers are hidden first.
    Hide(u8),
}

/// What a row is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RowKey {
    Node(NodeNumber),
    Machine(MachineId),
    App(AppName),
    Request(RequestId),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    pub(super) key: RowKey,
    pub(super) cells: Vec<Cell>,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Cell {
    pub(super) text: String,
    /// The value by which a number is sorted.
    pub(super) number: Option<f64>,
    pub(super) tone: Tone,
}

/// What the colour of a text stands for. The text itself says the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Tone {
    #[default]
    Plain,
    Good,
    Warning,
    Bad,
}

impl Cell {
    pub(super) fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    pub(super) fn number(number: impl Into<f64>, text: impl Into<String>) -> Self {
        Self { text: text.into(), number: Some(number.into()), tone: Tone::Plain }
    }

    /// A whole number.
    pub(super) fn count(number: u32) -> Self {
        Self::number(number, number.to_string())
    }

    pub(super) fn with_tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }
}

impl Row {
    /// Whether the row contains every word of a filter, in upper or lower case.
    pub(super) fn matches(&self, filter: &str) -> bool {
        let contains = |word: &str| self.cells.iter().any(|cell| cell.text.to_lowercase().contains(word));
        filter.to_lowercase().split_whitespace().all(contains)
    }

    /// Compares two rows of a table by a column.
    pub(super) fn compare(&self, other: &Self, column: usize) -> Ordering {
        let (Some(own), Some(other)) = (self.cells.get(column), other.cells.get(column)) else {
            return Ordering::Equal;
        };
        let number = |cell: &Cell| cell.number.unwrap_or(f64::MIN);
        number(own).total_cmp(&number(other)).then_with(|| own.text.cmp(&other.text))
    }
}

/// The width of each column, so that all of them fit in `cells`. A hidden column has the width 0.
pub(super) fn fit(columns: &[Column], headings: &[String], rows: &[Row], cells: usize) -> Vec<usize> {
    let widest = |(index, heading): (usize, &String)| {
        let texts = rows.iter().filter_map(|row| row.cells.get(index)).map(|cell| width(&cell.text));
        texts.max().unwrap_or_default().max(width(heading))
    };
    let mut widths: Vec<usize> = headings.iter().enumerate().map(widest).collect();
    let mut least = widths.clone();
    let mut can_hide = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        match column.fit {
            Fit::Fixed => {}
            Fit::Shorten(cells) => least[index] = cells.min(widths[index]),
            Fit::Hide(order) => can_hide.push((order, index)),
        }
    }
    can_hide.sort_unstable();
    for (_, index) in can_hide {
        if excess(&least, cells) > 0 {
            (widths[index], least[index]) = (0, 0);
        }
    }
    for index in 0..widths.len() {
        widths[index] -= excess(&widths, cells).min(widths[index] - least[index]);
    }
    widths
}

/// The number of cells by which columns are too wide for a terminal.
fn excess(widths: &[usize], cells: usize) -> usize {
    let used: usize = widths.iter().filter(|width| **width > 0).map(|width| width + GAP).sum();
    used.saturating_sub(GAP).saturating_sub(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 4] = [
        Column { heading: "NAME", key: 'N', is_number: false, fit: Fit::Shorten(6) },
        Column { heading: "ORG", key: 'O', is_number: false, fit: Fit::Hide(1) },
        Column { heading: "MS", key: 'L', is_number: true, fit: Fit::Fixed },
        Column { heading: "ID", key: 'I', is_number: false, fit: Fit::Hide(0) },
    ];

    fn row(name: &str, ms: f64) -> Row {
        let cells =
            [Cell::text(name), Cell::text("acme"), Cell::number(ms, format!("{ms}")), Cell::text("0123")];
        Row { key: RowKey::Node(NodeNumber(1)), cells: cells.into() }
    }

    #[test]
    fn columns_are_hidden_only_if_shortening_does_not_suffice() {
        let rows = [row("a-long-name", 1.0)];
        let headings = COLUMNS.map(|column| column.heading.to_owned());
        let widths = |cells| fit(&COLUMNS, &headings, &rows, cells);
        assert_eq!(widths(80), [11, 4, 2, 4]);
        assert_eq!(widths(23), [7, 4, 2, 4]);
        assert_eq!(widths(21), [11, 4, 2, 0]);
        assert_eq!(widths(11), [7, 0, 2, 0]);
        assert_eq!(widths(3), [6, 0, 2, 0]);
    }

    #[test]
    fn numbers_are_compared_as_numbers_and_come_after_missing_ones() {
        let column = 2;
        assert_eq!(row("a", 9.0).compare(&row("a", 10.0), column), Ordering::Less);
        let mut missing = row("a", 0.0);
        missing.cells[column] = Cell::text("-");
        assert_eq!(missing.compare(&row("a", 0.0), column), Ordering::Less);
    }

    #[test]
    fn filter_finds_rows_with_all_its_words() {
        let row = row("Shop", 12.0);
        assert!(row.matches("") && row.matches("sho ACM") && row.matches(" 12"));
        assert!(!row.matches("shop lhr"));
    }
}
