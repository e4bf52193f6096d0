//! Draws the view.

use ratatui::Frame;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};

use super::help;
use super::page::{TablePage, TextPage};
use super::state::{Page, Prompt, Top};
use super::table::{Cell, Column, GAP, Row, Tone, fit};
use super::text::{shorten, width};

/// The number of lines above the content of a page: the summary and the title.
const LINES_ABOVE: usize = 3;
const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const REVERSED: Style = Style::new().add_modifier(Modifier::REVERSED);

/// Draws the view on the whole screen. Without colours, the words say the same.
pub(super) fn draw(top: &mut Top, frame: &mut Frame<'_>, has_colours: bool) {
    let area = frame.area();
    let screen = Screen { cells: area.width.into(), height: area.height.into(), has_colours };
    frame.render_widget(Text::from(screen.lines(top)), area);
    if let Some(Prompt::Command(text) | Prompt::Filter(text)) = &top.prompt {
        let x = u16::try_from(1 + width(text)).unwrap_or(u16::MAX).min(area.width.saturating_sub(1));
        frame.set_cursor_position((x, area.height.saturating_sub(1)));
    }
}

/// The size of the terminal, and whether it shows colours.
struct Screen {
    cells: usize,
    height: usize,
    has_colours: bool,
}

impl Screen {
    fn lines(&self, top: &mut Top) -> Vec<Line<'static>> {
        let mut lines = vec![self.text(&top.summary[0], Tone::Plain)];
        lines.push(match &top.lost {
            Some(reason) => {
                let text = format!("no news since {}, trying again: {reason}", top.last_event_time());
                self.text(&text, Tone::Bad)
            }
            None => self.text(&top.summary[1], Tone::Plain),
        });
        let is_ready = top.is_ready();
        let space = self.height.saturating_sub(LINES_ABOVE + 1);
        let hints = match top.page() {
            Page::Table(table) => {
                lines.extend(self.table(table, space, is_ready));
                help::hints(table.kind)
            }
            Page::Text(text) => {
                lines.extend(self.details(text, space));
                help::TEXT_HINTS
            }
        };
        lines.resize(self.height.saturating_sub(1), Line::default());
        lines.push(match (&top.prompt, &top.message) {
            (Some(Prompt::Command(text)), _) => self.prompt(':', text),
            (Some(Prompt::Filter(text)), _) => self.prompt('/', text),
            (Some(Prompt::Confirm(change)), _) => {
                self.text(&format!("{} y or n", change.question), Tone::Warning)
            }
            (None, Some(message)) => self.text(message, Tone::Warning),
            (None, None) => self.text(hints, Tone::Plain),
        });
        lines
    }

    fn style(&self, tone: Tone) -> Style {
        match tone {
            Tone::Good if self.has_colours => Style::new().fg(Color::Green),
            Tone::Warning if self.has_colours => Style::new().fg(Color::Yellow),
            Tone::Bad if self.has_colours => Style::new().fg(Color::Red),
            Tone::Plain | Tone::Good | Tone::Warning | Tone::Bad => Style::new(),
        }
    }

    fn text(&self, text: &str, tone: Tone) -> Line<'static> {
        Line::styled(shorten(text, self.cells), self.style(tone))
    }

    /// A line that the user types. Of a long one, the end is visible.
    fn prompt(&self, sign: char, text: &str) -> Line<'static> {
        let mut visible = text;
        while width(visible) + 2 > self.cells && !visible.is_empty() {
            visible = visible.split_at(visible.chars().next().map_or(0, char::len_utf8)).1;
        }
        Line::from(format!("{sign}{visible}"))
    }

    /// The line with the title of a page, across the whole screen.
    fn title(&self, title: &str, filter: &str) -> Line<'static> {
        let filter = if filter.is_empty() { String::new() } else { format!(", with \"{filter}\"") };
        let title = shorten(&format!("── {title}{filter} "), self.cells);
        let rest = "─".repeat(self.cells.saturating_sub(width(&title)));
        Line::styled(format!("{title}{rest}"), BOLD)
    }

    fn table(&self, table: &mut TablePage, space: usize, is_ready: bool) -> Vec<Line<'static>> {
        let mut lines = vec![self.title(&table.title, &table.filter)];
        if table.rows.is_empty() {
            let name = table.kind.name();
            lines.push(Line::from(match (is_ready, table.filter.is_empty()) {
                (false, _) => "  waiting for the state of the cluster".to_owned(),
                (true, false) => format!("  the filter matches no {name}; Esc removes it"),
                (true, true) => format!("  no {name} yet"),
            }));
            return lines;
        }
        // One line is for the headings.
        let height = space.saturating_sub(1);
        table.scroll(height);
        let columns = table.kind.columns();
        let headings = table.headings();
        // The selected row has a mark at its left.
        let widths = fit(columns, &headings, &table.rows, self.cells.saturating_sub(GAP));
        let headings = headings.into_iter().map(Cell::text).collect::<Vec<_>>();
        lines.push(self.row(' ', columns, &headings, &widths, BOLD));
        let rows = table.rows.iter().enumerate().skip(table.first).take(height);
        lines.extend(rows.map(|(index, Row { cells, .. })| {
            let (mark, style) = if index == table.selected { ('>', REVERSED) } else { (' ', Style::new()) };
            self.row(mark, columns, cells, &widths, style)
        }));
        lines
    }

    fn row(
        &self,
        mark: char,
        columns: &[Column],
        cells: &[Cell],
        widths: &[usize],
        style: Style,
    ) -> Line<'static> {
        let mut spans = vec![Span::raw(format!("{mark:<GAP$}"))];
        for ((column, cell), &space) in columns.iter().zip(cells).zip(widths).filter(|(_, space)| **space > 0)
        {
            let text = shorten(&cell.text, space);
            let padding = " ".repeat(space - width(&text));
            let text = if column.is_number { format!("{padding}{text}") } else { format!("{text}{padding}") };
            spans.push(Span::styled(text, self.style(cell.tone)));
            spans.push(Span::raw(" ".repeat(GAP)));
        }
        Line::from(spans).patch_style(style)
    }

    fn details(&self, page: &mut TextPage, space: usize) -> Vec<Line<'static>> {
        let mut lines = vec![self.title(&page.title, &page.filter)];
        lines.extend(page.error.as_ref().map(|error| self.text(error, Tone::Bad)));
        if !page.is_loaded && page.error.is_none() {
            lines.push(Line::from("loading"));
        }
        lines.extend(page.details.head.iter().map(|line| self.text(line, Tone::Plain)));
        let height = (space + 1).saturating_sub(lines.len());
        lines.extend(page.visible(self.cells, height).into_iter().map(Line::from));
        lines
    }
}
