//! Column alignment that matches kubectl's tables and `describe` output.
//!
//! Table columns are at least six characters wide, including three spaces of padding. The last cell of a row is not
//! padded.

pub mod rows;

/// Minimum width of a column, including its padding.
const MIN_COLUMN_WIDTH: usize = 6;
/// Spaces after the widest cell of a column.
const COLUMN_PADDING: usize = 3;

/// Aligns rows into columns. Widths carry over between calls, so later batches of rows line up with earlier ones.
#[derive(Debug, Default)]
pub struct Aligner {
    widths: Vec<usize>,
}

impl Aligner {
    /// Renders `rows` as aligned lines. All rows must have the same number of cells.
    pub fn render(&mut self, rows: &[Vec<String>]) -> String {
        let rows: Vec<Vec<String>> =
            rows.iter().map(|row| row.iter().map(|cell| sanitize_cell(cell)).collect()).collect();
        for row in &rows {
            let padded_columns = row.len().saturating_sub(1);
            if self.widths.len() < padded_columns {
                self.widths.resize(padded_columns, MIN_COLUMN_WIDTH);
            }
            for (width, cell) in self.widths.iter_mut().zip(&row[..padded_columns]) {
                *width = (*width).max(cell.chars().count() + COLUMN_PADDING);
            }
        }
        let mut text = String::new();
        for row in &rows {
            for (index, cell) in row.iter().enumerate() {
                text.push_str(cell);
                if index + 1 < row.len() {
                    let width = self.widths.get(index).copied().unwrap_or(MIN_COLUMN_WIDTH);
                    text.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.chars().count())));
                }
            }
            text.push('\n');
        }
        text
    }
}

/// Truncates a cell at its first line break and replaces control characters, so that it cannot affect the terminal.
fn sanitize_cell(cell: &str) -> String {
    let (line, ellipsis) = match cell.find(['\n', '\r', '\u{c}']) {
        Some(end) => (&cell[..end], "..."),
        None => (cell, ""),
    };
    let mut text: String = line.replace('\u{1b}', "^[").chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text.push_str(ellipsis);
    // Escape what is left here, so that it counts towards the width.
    crate::console::escape_line(&text).into_owned()
}

/// Builds output in the style of `kubectl describe`. Each block of adjacent lines with tabs is aligned separately.
#[derive(Debug, Default)]
pub struct Description {
    lines: Vec<Vec<String>>,
}

impl Description {
    /// Adds a line whose cells are separated by tabs. Leading spaces are part of the first cell.
    pub fn line(&mut self, text: impl AsRef<str>) {
        self.lines.push(text.as_ref().split('\t').map(sanitize_cell).collect());
    }

    /// Adds a `label: text` line.
    pub fn field(&mut self, label: &str, text: impl AsRef<str>) {
        self.line(format!("{label}:\t{}", text.as_ref()));
    }

    /// Adds a map with one `key=value` pair per line, or `<none>` if it is empty.
    pub fn pairs(&mut self, label: &str, pairs: &[(&str, &str)]) {
        if pairs.is_empty() {
            self.field(label, "<none>");
        }
        for (index, (key, value)) in pairs.iter().enumerate() {
            let prefix = if index == 0 { format!("{label}:") } else { String::new() };
            self.line(format!("{prefix}\t{key}={value}"));
        }
    }

    /// Renders the lines, with a trailing newline.
    ///
    /// A column is two spaces wider than its widest cell within a block of adjacent lines that all have a further cell.
    pub fn render(&self) -> String {
        let mut padded = self.lines.clone();
        let columns = self.lines.iter().map(Vec::len).max().unwrap_or(0);
        for column in 0..columns {
            let mut start = 0;
            while start < padded.len() {
                let has_next_cell = |line: &Vec<String>| line.len() > column + 1;
                let Some(offset) = padded[start..].iter().position(has_next_cell) else { break };
                start += offset;
                let length =
                    padded[start..].iter().position(|line| !has_next_cell(line)).unwrap_or(padded.len() - start);
                let block = &mut padded[start..start + length];
                let width = block.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
                for line in block {
                    let padding = width - line[column].chars().count() + 2;
                    line[column].extend(std::iter::repeat_n(' ', padding));
                }
                start += length;
            }
        }
        padded.iter().map(|line| line.concat() + "\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(cells: &[&str]) -> Vec<String> {
        cells.iter().map(|&cell| cell.to_owned()).collect()
    }

    #[test]
    fn pads_columns_to_widest_cell_plus_three() {
        let mut aligner = Aligner::default();
        let text =
            aligner.render(&[row(&["A", "B", "C"]), row(&["web", "80,53", "<none>"]), row(&["plain", "80", "<none>"])]);
        assert_eq!(text, "A       B       C\nweb     80,53   <none>\nplain   80      <none>\n");
        assert_eq!(aligner.render(&[row(&["x", "1", "y"])]), "x       1       y\n", "later rows keep the widths");
        assert_eq!(Aligner::default().render(&[row(&["a", "b"])]), "a     b\n", "the minimum width is six");
        assert_eq!(Aligner::default().render(&[row(&["endpoints", ""])]), "endpoints   \n");
        assert_eq!(Aligner::default().render(&[row(&["é", "b"])]), "é     b\n", "characters, not bytes");
    }

    #[test]
    fn sanitizes_line_breaks_and_control_characters() {
        assert_eq!(sanitize_cell("a\nb"), "a...");
        assert_eq!(sanitize_cell("\u{1b}[31mred\u{7}"), "^[[31mred ");
    }

    #[test]
    fn description_aligns_each_block_separately() {
        let mut text = Description::default();
        text.field("Name", "web");
        text.pairs("Labels", &[("a", "b"), ("c", "d")]);
        text.pairs("Annotations", &[]);
        text.line("Port:\thttp\t80/TCP");
        text.line("TargetPort:\t8080/TCP");
        text.line("Port:\tdns\t53/UDP");
        text.line("Conditions:");
        text.line("  Type\tStatus");
        text.line("  Ready\tTrue");
        assert_eq!(
            text.render(),
            "Name:         web\nLabels:       a=b\n              c=d\nAnnotations:  <none>\nPort:         http  80/TCP\nTargetPort:   8080/TCP\nPort:         dns  53/UDP\nConditions:\n  Type   Status\n  Ready  True\n"
        );
    }
}
