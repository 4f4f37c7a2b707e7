//! Lays an [`Overview`] out for one screen: the verdict, the problems, the hosts and the Services. Pure.
//!
//! Invariant: unless everything is shown, no line is wider than the screen, and what does not fit its height is left out,
//! the healthy first. If everything is shown, no name is cut, so that it can be copied and searched for.

use crate::client::overview::{Level, Overview, Problem, State};
use crate::client::plural::counted;
use crate::console::styled::{Line, Style};

/// A narrower screen gets lines of this width all the same.
const MIN_COLUMNS: usize = 40;
/// The spaces between two columns.
const GAP: usize = 3;
/// The rows that the command and the next prompt take.
const PROMPT_ROWS: usize = 2;
/// The rows that a shortened table takes at least: a blank one, the header, one entry, and the count of the rest.
const MIN_TABLE_ROWS: usize = 4;
/// Maximum number of lines for one problem, unless everything is shown.
const MAX_PROBLEM_LINES: usize = 3;
/// Maximum number of lines for the notes, unless everything is shown.
const MAX_NOTE_LINES: usize = 3;
const SHOW_ALL: &str = "fairlead status --all";

/// The size of the terminal.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    pub columns: usize,
    /// `None` to show everything.
    pub rows: Option<usize>,
}

/// A table whose last column is a state.
struct Table<'a> {
    headers: &'a [&'a str],
    noun: &'a str,
    rows: Vec<Row<'a>>,
}

struct Row<'a> {
    cells: Vec<String>,
    state: &'a State,
    /// Among healthy rows, those with a higher one are kept.
    weight: f64,
}

pub fn render(overview: &Overview, screen: Screen) -> Vec<Line> {
    let screen = Screen { columns: screen.columns.max(MIN_COLUMNS), ..screen };
    let rows = screen.rows.map_or(usize::MAX, |rows| rows.saturating_sub(PROMPT_ROWS));
    let mut lines = render_problems(overview, screen, rows / 2);
    let note_rows = if screen.rows.is_some() { MAX_NOTE_LINES } else { usize::MAX };
    lines.extend(render_list(&overview.notes, "note", screen, note_rows));

    let (hosts, services) = (host_table(overview), service_table(overview));
    let mut first_step = Vec::new();
    if overview.services.is_empty() && overview.is_complete {
        first_step.push(Line::default());
        first_step.extend(wrap("There is no Service yet", Some("fairlead expose --help"), "", screen));
    }
    let left = rows.saturating_sub(lines.len() + first_step.len());
    // Each table gets half, and what the other one does not need.
    let host_rows = hosts.height().min((left / 2).max(left.saturating_sub(services.height())));
    let table_columns = if screen.rows.is_some() { screen.columns } else { usize::MAX };
    lines.extend(hosts.render(table_columns, host_rows));
    lines.extend(services.render(table_columns, left.saturating_sub(host_rows)));
    lines.extend(first_step);
    lines
}

fn render_problems(overview: &Overview, screen: Screen, rows: usize) -> Vec<Line> {
    let headline = overview.headline();
    let style = Style::bold(overview.problems.first().map_or(Level::Ok, |worst| worst.level).into());
    let sizes = [(overview.hosts.len(), "host"), (overview.services.len(), "Service")];
    let sizes: Vec<String> =
        sizes.iter().filter(|(size, _)| *size > 0).map(|(size, noun)| counted(size, noun)).collect();
    let mut lines = match overview.problems.as_slice() {
        [] if sizes.is_empty() => wrap(&headline, None, "", screen),
        [] => wrap(&format!("{headline}: {}", sizes.join(", ")), None, "", screen),
        [only] => wrap(&overview.verdict(), only.next.as_deref(), "  ", screen),
        problems => {
            let mut lines = wrap(&format!("{headline}:"), None, "", screen);
            lines.extend(render_list(problems, "problem", screen, rows.saturating_sub(lines.len())));
            lines
        }
    };
    if let Some(first) = lines.first_mut() {
        first.style_start(headline.chars().count(), style);
    }
    lines
}

/// Renders as many problems or notes as fit `rows`, and counts the rest.
fn render_list(items: &[Problem], noun: &str, screen: Screen, rows: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let marker = if item.level == Level::Note { "Note:" } else { "*" };
        let mut rendered = wrap(&format!("{marker} {}", item.describe()), item.next.as_deref(), "  ", screen);
        let rows_for_count = usize::from(index + 1 < items.len());
        if lines.len() + rendered.len() + rows_for_count > rows {
            let rest = counted(items.len() - index, &format!("more {noun}"));
            lines.extend(wrap(&format!("and {rest}"), Some(SHOW_ALL), "", screen));
            break;
        }
        if let Some(first) = rendered.first_mut() {
            first.style_start(marker.len(), Style::plain(item.level.into()));
        }
        lines.extend(rendered);
    }
    lines
}

/// Breaks `text` into lines at spaces, and adds the `next` command in brackets, on one line if it fits.
fn wrap(text: &str, next: Option<&str>, indent: &str, screen: Screen) -> Vec<Line> {
    let mut lines = break_words(&Line::escape(text), indent, screen);
    if screen.rows.is_some() && lines.len() > MAX_PROBLEM_LINES {
        let rest = lines.split_off(MAX_PROBLEM_LINES - 1).concat();
        lines.push(shorten(&rest, screen.columns));
    }
    let mut lines: Vec<Line> = lines.iter().map(|line| Line::default().with(line, Style::NONE)).collect();
    let Some(command) = next.map(|command| format!("({})", Line::escape(command))) else { return lines };
    match lines.pop() {
        Some(last) if last.width() + 1 + width(&command) <= screen.columns => {
            lines.push(last.with(" ", Style::NONE).with(&command, Style::DIM));
        }
        last => {
            let parts = break_words(&command, "", Screen { columns: screen.columns - indent.len(), ..screen });
            lines.extend(last);
            lines.extend(parts.iter().map(|part| Line::default().with(indent, Style::NONE).with(part, Style::DIM)));
        }
    }
    lines
}

fn break_words(text: &str, indent: &str, Screen { columns, rows }: Screen) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        let word = if rows.is_some() { shorten(word, columns - indent.len()) } else { word.to_owned() };
        match lines.last_mut() {
            Some(line) if width(line) + 1 + width(&word) <= columns => *line = format!("{line} {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word),
        }
    }
    lines
}

fn width(text: &str) -> usize {
    text.chars().count()
}

fn shorten(text: &str, columns: usize) -> String {
    if width(text) <= columns {
        return text.to_owned();
    }
    text.chars().take(columns.saturating_sub(1)).chain(['…']).collect()
}

fn host_table(overview: &Overview) -> Table<'_> {
    let rows = overview.hosts.iter().map(|host| Row {
        cells: vec![host.name.clone(), host.address.clone(), host.role.to_owned()],
        state: &host.state,
        weight: if host.is_server { 1.0 } else { 0.0 },
    });
    Table { headers: &["HOST", "ADDRESS", "ROLE", "STATE"], noun: "host", rows: rows.collect() }
}

fn service_table(overview: &Overview) -> Table<'_> {
    let rows = overview.services.iter().map(|service| {
        let copies = service.copies.map_or("-".to_owned(), |(ready, total)| format!("{ready}/{total}"));
        let rate = match service.connections_per_second {
            None => "-".to_owned(),
            Some(rate) if rate > 0.0 && rate < 1.0 => "<1".to_owned(),
            Some(rate) => format!("{rate:.0}"),
        };
        Row {
            cells: vec![service.name.clone(), service.address.clone(), copies, rate],
            state: &service.state,
            weight: service.connections_per_second.unwrap_or(0.0),
        }
    });
    Table { headers: &["SERVICE", "ADDRESS", "READY", "CONNECTIONS/S", "STATE"], noun: "Service", rows: rows.collect() }
}

impl Table<'_> {
    /// Returns the rows that the whole table takes, with the blank one above it.
    fn height(&self) -> usize {
        if self.rows.is_empty() { 0 } else { self.rows.len() + 2 }
    }

    fn render(mut self, columns: usize, rows: usize) -> Vec<Line> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let rows = rows.max(MIN_TABLE_ROWS);
        let mut omitted = Vec::new();
        if self.height() > rows {
            self.rows.sort_by(|a, b| rank(a.state).cmp(&rank(b.state)).then(b.weight.total_cmp(&a.weight)));
            omitted = self.rows.split_off(rows - (MIN_TABLE_ROWS - 1));
        }
        let mut texts = vec![self.headers.iter().map(|header| (*header).to_owned()).collect::<Vec<_>>()];
        for row in &self.rows {
            texts.push(row.cells.iter().chain([&row.state.text]).map(|cell| Line::escape(cell)).collect());
        }
        let widths = fit_columns(&texts, columns);
        let state_styles = self.rows.iter().map(|row| (Style::NONE, Style::plain(row.state.level.into())));
        let styles = std::iter::once((Style::DIM, Style::DIM)).chain(state_styles);

        let mut lines = vec![Line::default()];
        for (cells, (style, state_style)) in texts.iter().zip(styles) {
            let mut cells: Vec<String> = cells.iter().zip(&widths).map(|(cell, width)| shorten(cell, *width)).collect();
            let state = cells.pop().unwrap_or_default();
            let padded = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:0$}", width + GAP));
            lines.push(Line::default().with(&padded.collect::<Vec<_>>().concat(), style).with(&state, state_style));
        }
        lines.extend(self.count_omitted(&omitted, columns));
        lines
    }

    fn count_omitted(&self, omitted: &[Row<'_>], columns: usize) -> Option<Line> {
        let worst = omitted.first()?.state;
        let unwell = omitted.iter().filter(|row| row.state.level != Level::Ok).count();
        let detail = match unwell {
            0 => "all well".to_owned(),
            _ if omitted.iter().all(|row| row.state == worst) => format!("all {}", worst.text),
            _ => format!("{unwell} not well"),
        };
        let text = format!("and {}, {detail} ({SHOW_ALL})", counted(omitted.len(), &format!("more {}", self.noun)));
        Some(Line::default().with(&shorten(&text, columns), Style::DIM))
    }
}

/// Orders states from the worst to the best.
fn rank(state: &State) -> u8 {
    match state.level {
        Level::Wrong => 0,
        Level::Warn => 1,
        Level::Note => 2,
        Level::Ok => 3,
    }
}

/// Returns the width of each column. While they do not fit, the widest one gives way.
fn fit_columns(texts: &[Vec<String>], columns: usize) -> Vec<usize> {
    let count = texts.first().map_or(0, Vec::len);
    let widest = |index: usize| texts.iter().map(|cells| width(&cells[index])).max().unwrap_or(0);
    let mut widths: Vec<usize> = (0..count).map(widest).collect();
    while widths.iter().sum::<usize>() + GAP * (count - 1) > columns {
        let Some(widest) = widths.iter_mut().max() else { break };
        *widest -= 1;
    }
    widths
}

impl From<Level> for crate::console::styled::Color {
    fn from(level: Level) -> Self {
        match level {
            Level::Ok => Self::Green,
            Level::Note => Self::Cyan,
            Level::Warn => Self::Yellow,
            Level::Wrong => Self::Red,
        }
    }
}
