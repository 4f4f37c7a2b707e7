//! Standard output and standard error of every command: printing that survives a closed pipe, and the status line.
//!
//! The macros below replace the standard ones in the whole crate, because those panic when the reader has gone.

use std::fmt::Arguments;
use std::io::{IsTerminal, Write};
use std::sync::{Mutex, PoisonError};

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

/// Writes a line and ignores errors, because a message that nobody reads must not change what a command does.
pub fn write_line(stream: impl Write + IsTerminal, line: Arguments<'_>) {
    let _ = write(stream, &format!("{line}\n"));
}

/// Writes and flushes `text`, above the status line if there is one.
///
/// # Errors
/// Fails if the stream cannot be written.
pub fn write(mut stream: impl Write + IsTerminal, text: &str) -> std::io::Result<()> {
    let status = STATUS.lock().unwrap_or_else(PoisonError::into_inner).clone();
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
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Replaces the status line, or erases it if `text` is empty. Call it only if [`can_show_status`].
pub fn set_status(text: &str) {
    let mut status = STATUS.lock().unwrap_or_else(PoisonError::into_inner);
    if !(status.is_empty() && text.is_empty()) {
        *status = text.chars().filter(|character| !character.is_control()).collect();
        draw_status(&status);
    }
}

fn draw_status(text: &str) {
    // Wrapping is off while the line is drawn, because only the last row of a wrapped line could be erased.
    let line = if text.is_empty() { ERASE_LINE.to_owned() } else { format!("{ERASE_LINE}\x1b[?7l{text}\x1b[?7h") };
    let _ = std::io::stderr().write_all(line.as_bytes());
}
