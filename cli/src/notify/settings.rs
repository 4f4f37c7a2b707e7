//! The file that names a server's receiver.
//!
//! Invariant: an error never quotes the file, because the secret may be in any wrong place.

use super::format::Format;
use crate::options::{duration, read_small_file};
use clap::ValueEnum as _;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use toml::{Table, Value};
use url::Url;

pub const DEFAULT_FILE: &str = "/etc/fairlead/notify.toml";
/// Long enough for a host to reboot.
const DEFAULT_DELAY: Duration = Duration::from_secs(120);
const MAX_DELAY: Duration = Duration::from_secs(86_400);
const MAX_URL_BYTES: usize = 4_096;

/// Who gets the messages. It is not `Debug`, so that it cannot be logged.
#[derive(Clone, PartialEq, Eq)]
pub enum Receiver {
    Webhook(Url),
    /// A program and its arguments.
    Program(Vec<String>),
}

impl Receiver {
    /// # Errors
    /// Fails unless `text` is one HTTP or HTTPS URL.
    pub fn webhook(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.len() > MAX_URL_BYTES {
            return Err(format!("the URL is longer than {MAX_URL_BYTES} bytes"));
        }
        // The parser would join the lines of a file with two URLs.
        if text.contains(char::is_whitespace) {
            return Err("the URL contains a space or a line break; give one URL, and write a space as %20".to_owned());
        }
        let has_scheme =
            |scheme: &str| text.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme));
        if !has_scheme("https://") && !has_scheme("http://") {
            return Err("the URL must begin with https:// or http://".to_owned());
        }
        Url::parse(text).map(Self::Webhook).map_err(|error| format!("the URL is not valid: {error}"))
    }

    /// # Errors
    /// Fails unless `words` can be a command line.
    pub fn program(words: Vec<String>) -> Result<Self, String> {
        if words.first().is_none_or(String::is_empty) || words.iter().any(|word| word.contains('\0')) {
            return Err("the program must have a name, and no NUL characters".to_owned());
        }
        Ok(Self::Program(words))
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Webhook(_) => "webhook",
            Self::Program(_) => "program",
        }
    }

    fn default_format(&self) -> Format {
        let Self::Webhook(url) = self else { return Format::Text };
        match url.host_str().unwrap_or_default() {
            "hooks.slack.com" => Format::Slack,
            "discord.com" if url.path().ends_with("/slack") => Format::Slack,
            host if host.starts_with("ntfy.") => Format::Ntfy,
            _ => Format::Json,
        }
    }
}

/// The content of the file.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    pub receiver: Receiver,
    pub format: Option<Format>,
    pub delay: Option<Duration>,
}

impl Settings {
    pub fn effective_format(&self) -> Format {
        self.format.unwrap_or_else(|| self.receiver.default_format())
    }

    pub fn effective_delay(&self) -> Duration {
        self.delay.unwrap_or(DEFAULT_DELAY)
    }

    /// Returns `None` if the file does not exist or has no settings.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not valid.
    pub fn read(path: &Path) -> Result<Option<Self>, String> {
        match read_small_file(path) {
            Ok(text) => Self::parse(&text).map_err(|error| format!("{} is not valid: {error}", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("failed to read {}: {error}", path.display())),
        }
    }

    fn parse(text: &str) -> Result<Option<Self>, String> {
        let mut table: Table = toml::from_str(text).map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or(text);
            format!("line {}: write each setting once, as key = \"value\"", before.matches('\n').count() + 1)
        })?;
        if table.is_empty() {
            return Ok(None);
        }
        let [url, program, format, delay] = ["url", "program", "format", "delay"].map(|key| table.remove(key));
        if !table.is_empty() {
            return Err("it has a key other than url, program, format and delay".to_owned());
        }
        let receiver = match (url, program) {
            (Some(url), None) => Receiver::webhook(url.as_str().ok_or("url must be a string")?)?,
            (None, Some(program)) => {
                let words = program.try_into().ok();
                Receiver::program(words.ok_or("program must be an array, such as [\"/usr/bin/logger\", \"-s\"]")?)?
            }
            _ => return Err("it needs either url or program".to_owned()),
        };
        let format = format.map(|format| {
            let known = format.as_str().and_then(|name| Format::from_str(name.trim(), true).ok());
            known.ok_or("format must be slack, ntfy, json, text or mail")
        });
        let delay = delay.map(|delay| match delay {
            Value::String(text) => parse_delay(text.trim()),
            other => parse_delay(&other.to_string()),
        });
        Ok(Some(Self { receiver, format: format.transpose()?, delay: delay.transpose()? }))
    }

    /// Returns the text of the file.
    pub fn render(&self) -> String {
        let mut table = Table::new();
        match &self.receiver {
            Receiver::Webhook(url) => table.insert("url".into(), url.as_str().into()),
            Receiver::Program(words) => table.insert("program".into(), words.clone().into()),
        };
        table.extend(self.format.map(|format| ("format".to_owned(), format.name().into())));
        table.extend(self.delay.map(|delay| ("delay".to_owned(), format!("{}s", delay.as_secs_f64()).into())));
        format!("# Where this server sends notifications; see `fairlead notify --help`. Keep it secret.\n{table}")
    }
}

/// Parses the value of `--delay`.
///
/// # Errors
/// Fails unless it is a duration of at most a day.
pub fn parse_delay(text: &str) -> Result<Duration, String> {
    let delay = duration::parse_timeout(text).ok().filter(|delay| *delay <= MAX_DELAY);
    delay.ok_or_else(|| "the delay must be from 0s to 24h, such as 30s or 5m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn errors_say_what_is_wrong_and_quote_nothing() {
        for (text, expected) in [
            ("https://a/secret", "line 1: "),
            ("url = 'https://a/secret'\nurl = 'https://a/secret'", "line 2: "),
            ("'https://a/secret' = 1", "it has a key other than"),
            ("url = 'a/secret'", "the URL must begin with"),
            ("url = 'https://a:secret/'", "the URL is not valid"),
            ("url = \"https://a/secret\\nhttps://b/\"", "the URL contains a space"),
            ("url = ['https://a/secret']", "url must be a string"),
            ("program = 'curl secret'", "program must be an array"),
            ("program = []", "the program must have a name"),
            ("url = 'https://a/secret'\nprogram = ['secret']", "it needs either"),
            ("delay = '1m'", "it needs either"),
            ("url = 'https://a'\nformat = 'secret'", "format must be"),
            ("url = 'https://a'\ndelay = 'secret'", "the delay must be"),
            ("url = 'https://a'\ndelay = '25h'", "the delay must be"),
            ("url = 'https://a'\ndelay = -1", "the delay must be"),
        ] {
            let error = Settings::parse(text).err().unwrap();
            assert!(error.starts_with(expected) && !error.contains("secret"), "{text}: {error}");
        }
        assert!(Settings::parse("# url = 'https://a'\n").unwrap().is_none());
    }

    #[test]
    fn format_follows_the_receiver_unless_it_is_set() {
        for (text, expected) in [
            ("url = 'https://hooks.slack.com/services/a'", Format::Slack),
            ("url = 'https://discord.com/api/webhooks/1/a/slack'", Format::Slack),
            ("url = 'HTTPS://NTFY.SH/a'", Format::Ntfy),
            ("url = 'https://ntfy.sh/a'\nformat = 'Text'", Format::Text),
            ("url = 'http://[::1]:8080'\ndelay = 30", Format::Json),
            ("program = ['logger']", Format::Text),
        ] {
            assert_eq!(Settings::parse(text).unwrap().unwrap().effective_format(), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn rendered_file_reads_back(words in prop::collection::vec("[^\\x00]{1,12}", 1..4), seconds in 0..86_400_u64) {
            let delay = Some(Duration::from_secs(seconds));
            let settings = Settings { receiver: Receiver::program(words).unwrap(), format: Some(Format::Mail), delay };
            prop_assert!(Settings::parse(&settings.render()) == Ok(Some(settings)));
        }
    }
}
