//! Standard output and standard error of every command: printing that survives a closed pipe, and the status line.
//!
//! Invariant: only [`write_exact`] passes on control characters other than line feeds and tabs, and never to a terminal.
//! [`write_styled`] adds its own, but passes on none.
//!
//! The macros below replace the standard ones in the whole crate, because those panic when the reader has gone.

pub mod styled;

use fairlead_proto::lock::MutexExt as _;
use std::borrow::Cow;
use std::fmt::Arguments;
use std::io::{IsTerminal, Write};
use std::sync::Mutex;

macro_rules! println {
    ($($text:tt)+) => {
        $crate::console::write_line(std::io::stdout(), format_args!($($text)+))
    };
}

macro_rules! eprintln {
    ($($text:tt)+) => {
        $crate::console::write_line(std::io::stderr(), format_args!($($text)+))
    };
}

/// Moves to the first column and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

/// The status line that the terminal shows below all output. Empty if there is none.
static STATUS: Mutex<String> = Mutex::new(String::new());

/// Returns true if `character` can drive a terminal, break a line or reorder the text around it.
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters other than line feeds and tabs. The notation is JSON's, so serialized JSON keeps its value.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_if(text, |character| is_control(character) && !matches!(character, '\n' | '\t'))
}

/// Escapes all control characters, so that `text` stays on one line.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_if(text, is_control)
}

fn escape_if(text: &str, needs_escape: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !needs_escape(character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(escaped)
}

/// Like [`write_lines`], but writes exactly one line, whatever the values in it contain.
pub fn write_line(stream: impl Write + IsTerminal, line: Arguments<'_>) {
    write_lines(stream, &escape_line(&line.to_string()));
}

/// Writes lines and ignores errors, because a message that nobody reads must not change what a command does.
pub fn write_lines(stream: impl Write + IsTerminal, lines: &str) {
    let _ = write(stream, &format!("{lines}\n"));
}

/// Escapes, writes and flushes `text`, above the status line if there is one.
///
/// # Errors
/// Fails if the stream cannot be written.
pub fn write(stream: impl Write + IsTerminal, text: &str) -> std::io::Result<()> {
    write_unescaped(stream, &escape(text))
}

/// Like [`write()`], but a file or pipe receives `text` unchanged. Use it for values that scripts extract.
///
/// # Errors
/// Fails if the stream cannot be written.
pub fn write_exact(stream: impl Write + IsTerminal, text: &str) -> std::io::Result<()> {
    if stream.is_terminal() { write(stream, text) } else { write_unescaped(stream, text) }
}

/// Writes `lines`, in colour if the stream is a terminal that has it and `NO_COLOR` is unset or empty.
///
/// # Errors
/// Fails if the stream cannot be written.
pub fn write_styled(stream: impl Write + IsTerminal, lines: &[styled::Line]) -> std::io::Result<()> {
    let is_declined = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let has_color = stream.is_terminal() && !is_declined && !is_dumb_terminal();
    write_unescaped(stream, &styled::render(lines, has_color))
}

fn is_dumb_terminal() -> bool {
    std::env::var_os("TERM").is_some_and(|name| name == "dumb")
}

fn write_unescaped(mut stream: impl Write + IsTerminal, text: &str) -> std::io::Result<()> {
    let status = STATUS.locked().clone();
    if !status.is_empty() {
        draw_status("");
    }
    stream.write_all(text.as_bytes())?;
    stream.flush()?;
    // A pipe's reader may copy the text to the same terminal later, so the next update redraws the line in that case.
    if !status.is_empty() && text.ends_with('\n') && stream.is_terminal() {
        draw_status(&status);
    }
    Ok(())
}

/// Returns true if standard error is a terminal that can redraw a line.
pub fn can_show_status() -> bool {
    std::io::stderr().is_terminal() && !is_dumb_terminal()
}

/// Replaces the status line, or erases it if `text` is empty. Call it only if [`can_show_status`].
pub fn set_status(text: &str) {
    let mut status = STATUS.locked();
    if !(status.is_empty() && text.is_empty()) {
        *status = escape_line(text).into_owned();
        draw_status(&status);
    }
}

fn draw_status(text: &str) {
    // Wrapping is off while the line is drawn, because only the last row of a wrapped line could be erased.
    let line = if text.is_empty() { ERASE_LINE.to_owned() } else { format!("{ERASE_LINE}\x1b[?7l{text}\x1b[?7h") };
    let _ = std::io::stderr().write_all(line.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters_and_keeps_other_text() {
        let text = "é\\\u{1b}[2J\r\u{7f}\u{9b}\u{202e}\t\n";
        assert_eq!(escape(text), "é\\\\u001b[2J\\r\\u007f\\u009b\\u202e\t\n");
        assert_eq!(escape_line(text), "é\\\\u001b[2J\\r\\u007f\\u009b\\u202e\\t\\n");
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let text: String = ('\0'..='\u{2100}').flat_map(|character| ['\\', character]).collect();
        let json = serde_json::to_string(&text).unwrap();
        assert!(!escape(&json).contains(is_control));
        assert_eq!(serde_json::from_str::<String>(&escape(&json)).unwrap(), text);
    }
}
