//! The words of a message. Pure.

use super::Problem;
use crate::console::escape_line;
use crate::options::duration::format_millis;
use jiff::Timestamp;

/// The longest title, in bytes.
const MAX_TITLE_BYTES: usize = 150;
/// The longest list of problems, in bytes. Discord takes 2,000 characters, and ntfy makes an attachment of over 4,096 bytes.
const MAX_LIST_BYTES: usize = 1_400;

/// The reason for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Began,
    Ended,
    Test,
}

impl Event {
    pub fn name(self) -> &'static str {
        match self {
            Self::Began => "began",
            Self::Ended => "ended",
            Self::Test => "test",
        }
    }
}

/// A problem in a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub problem: Problem,
    /// When it ended, in seconds since the Unix epoch. A beginning that is delivered late can have this too.
    pub ended: Option<i64>,
}

/// One notification.
#[derive(Clone, Debug)]
pub struct Message {
    pub event: Event,
    /// The name of the server that sends it.
    pub server: String,
    pub entries: Vec<Entry>,
}

impl Message {
    pub fn new(event: Event, server: &str, mut entries: Vec<Entry>) -> Self {
        // A long list is cut at its end.
        entries.sort_by_key(|entry| !entry.problem.is_failure);
        Self { event, server: server.to_owned(), entries }
    }

    /// Returns a title that has none of the users' text.
    pub fn headline(&self) -> String {
        let count = self.entries.len();
        let problems = if count == 1 { "problem" } else { "problems" };
        match self.event {
            Event::Began => format!("Fairlead: {count} new {problems}"),
            Event::Ended => format!("Fairlead: {count} {problems} resolved"),
            Event::Test => "Fairlead: test message".to_owned(),
        }
    }

    /// Returns one line that names the problem, or counts them if there are several.
    pub fn title(&self) -> String {
        let [entry] = &self.entries[..] else { return self.headline() };
        let state = if self.event == Event::Ended { "resolved" } else { "problem" };
        let first_sentence = entry.problem.text.split(". ").next().unwrap_or_default();
        shorten(&format!("Fairlead {state}: {}", escape_line(first_sentence)), MAX_TITLE_BYTES)
    }

    /// Returns the body. No line starts with users' text, which a mail program could take for a command.
    pub fn text(&self) -> String {
        let server = escape_line(&self.server);
        if self.event == Event::Test {
            return format!("The server {server} can send notifications to this receiver.");
        }
        let mut list = String::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let item = shorten(&describe(entry), MAX_LIST_BYTES);
            if list.len() + item.len() > MAX_LIST_BYTES {
                list += &format!("- and {} more\n", self.entries.len() - index);
                break;
            }
            list += &item;
            list.push('\n');
        }
        format!("{list}\nSent by {server}. `fairlead status` shows the current state.")
    }
}

fn describe(Entry { problem, ended }: &Entry) -> String {
    let began = Timestamp::from_second(problem.began).unwrap_or_default().strftime("%F %R UTC");
    let detail = match (ended, &problem.next) {
        (Some(ended), _) => {
            let duration = format_millis(ended.saturating_sub(problem.began).saturating_mul(1_000));
            format!("Began {began}, and ended after {duration}.")
        }
        (None, Some(next)) => format!("Began {began}. Next: {}", escape_line(next)),
        (None, None) => format!("Began {began}."),
    };
    format!("- {}\n  {detail}", escape_line(&problem.text))
}

/// Cuts `text` to at most `max_bytes`, and marks the cut.
pub fn shorten(text: &str, max_bytes: usize) -> String {
    const MARK: char = '…';
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let kept =
        text.char_indices().take_while(|(at, character)| at + character.len_utf8() + MARK.len_utf8() <= max_bytes);
    kept.map(|(_, character)| character).chain([MARK]).collect()
}
