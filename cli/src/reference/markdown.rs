//! Writes Markdown tables, and turns the plain text of the help into Markdown.

/// Renders a table, followed by an empty line. A column that is empty in all rows is left out.
pub fn table<const N: usize>(titles: [&str; N], rows: &[[String; N]]) -> String {
    let columns: Vec<usize> = (0..N).filter(|column| rows.iter().any(|row| !row[*column].is_empty())).collect();
    let render_row = |row: [&str; N]| {
        let cells: Vec<String> = columns.iter().map(|column| row[*column].replace('|', "\\|")).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    let mut text = render_row(titles);
    text += &format!("|{}\n", "---|".repeat(columns.len()));
    for row in rows {
        text += &render_row(row.each_ref().map(String::as_str));
    }
    text + "\n"
}

pub fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Converts plain text, in which only backticks are markup.
pub fn from_plain(text: &str) -> String {
    let mut markdown = String::new();
    for (index, part) in text.split('`').enumerate() {
        let is_code = index % 2 == 1;
        if is_code {
            markdown += &code(part);
        } else {
            markdown.extend(part.split_inclusive([' ', '(']).map(convert_word));
        }
    }
    markdown
}

/// Like [`from_plain`], but restores the full stop that clap removes.
pub fn sentence(text: &str) -> String {
    from_plain(text.trim_end_matches('.')) + "."
}

/// Sets a flag as code, because its hyphens would be rendered as a dash, and escapes all other text.
fn convert_word(word: &str) -> String {
    if !word.starts_with("--") {
        return escape(word);
    }
    let is_part_of_flag = |character: char| character.is_ascii_alphanumeric() || "-=".contains(character);
    let end = word.find(|character| !is_part_of_flag(character)).unwrap_or(word.len());
    let (flag, rest) = word.split_at(end);
    code(flag) + &escape(rest)
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if "\\*<[~".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[test]
fn plain_text_keeps_its_code_and_gains_no_markup() {
    assert_eq!(from_plain("see `a --b *` (--dry-run), or <IP>[:*]"), "see `a --b *` (`--dry-run`), or \\<IP>\\[:\\*]");
}

#[test]
fn table_escapes_bars_and_omits_empty_columns() {
    let rows = [["a|b", "", "c"].map(str::to_owned)];
    assert_eq!(table(["A", "B", "C"], &rows), "| A | C |\n|---|---|\n| a\\|b | c |\n\n");
}
