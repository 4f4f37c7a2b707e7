//! Escapes control characters in logs, so that a logged value can neither drive a terminal nor forge a line.

use crate::console;
use crate::telemetry::log_queue::QueuedStderr;
use std::io::{self, Write};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Formats the fields of the text format on one line. The time and level keep their colours.
pub struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&console::escape_line(&text))
    }
}

/// Standard error for the JSON format, whose serializer escapes only C0 characters. Each write is a whole event.
pub struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        QueuedStderr.write_all(console::escape(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn logged_values_stay_on_their_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).fmt_fields(EscapedFields);
        let subscriber = subscriber.with_writer(Arc::new(file.reopen().unwrap())).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!(reason = %"\u{1b}[2J\nb", "a\u{202e}"));
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.ends_with("a\\u202e reason=\\u001b[2J\\nb\n"), "{log}");
    }
}
