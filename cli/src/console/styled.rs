//! Lines with colours, for a terminal. Their text is escaped, so only the styles can drive it. Pure.

use super::escape_line;
use clap::builder::styling;

pub use styling::AnsiColor as Color;

/// How a part of a line looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style(styling::Style);

impl Style {
    pub const NONE: Self = Self(styling::Style::new());
    pub const DIM: Self = Self(styling::Style::new().dimmed());

    pub fn plain(color: Color) -> Self {
        Self(color.on_default())
    }

    pub fn bold(color: Color) -> Self {
        Self(color.on_default().bold())
    }
}

/// One line, without its line feed.
#[derive(Clone, Debug, Default)]
pub struct Line(Vec<(String, Style)>);

impl Line {
    /// Returns `text` as a line would show it, for callers that need its width first.
    pub fn escape(text: &str) -> String {
        escape_line(text).into_owned()
    }

    /// Appends text.
    #[must_use]
    pub fn with(mut self, text: &str, style: Style) -> Self {
        self.0.push((Self::escape(text), style));
        self
    }

    /// Gives the first `length` characters another style.
    pub fn style_start(&mut self, length: usize, style: Style) {
        let Some((text, old_style)) = self.0.first_mut() else { return };
        let end = text.char_indices().nth(length).map_or(text.len(), |(index, _)| index);
        let rest = (text.split_off(end), std::mem::replace(old_style, style));
        self.0.insert(1, rest);
    }

    /// Returns the number of characters.
    pub fn width(&self) -> usize {
        self.0.iter().map(|(text, _)| text.chars().count()).sum()
    }
}

/// Joins lines, with the escape sequences for their styles if `has_color`.
pub fn render(lines: &[Line], has_color: bool) -> String {
    let render_part = |(text, Style(style)): &(String, Style)| {
        if has_color && !text.is_empty() { format!("{style}{text}{style:#}") } else { text.clone() }
    };
    lines.iter().map(|line| line.0.iter().map(render_part).collect::<String>() + "\n").collect()
}
