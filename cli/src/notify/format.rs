//! Writes a message in the form that a receiver expects. Users' text stays text in each. Pure.

use super::message::{Entry, Event, Message};
use data_encoding::BASE64;
use jiff::Timestamp;
use serde_json::{Value, json};

const JSON_TYPE: &str = "application/json";
const TEXT_TYPE: &str = "text/plain; charset=utf-8";
/// The most bytes in an encoded word of RFC 2047, so that its line has at most 76 characters.
const MAX_WORD_BYTES: usize = 39;

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// For Slack, and for webhooks that are compatible with it, such as Mattermost's
    Slack,
    /// For a topic of ntfy
    Ntfy,
    /// An object with the event, a title, a text and the problems
    Json,
    /// The title, an empty line and the text
    Text,
    /// A mail with a Subject header, for a program such as msmtp
    Mail,
}

/// A message as it is sent. A program gets only the body.
pub struct Payload {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Json => "json",
            Self::Text => "text",
            Self::Mail => "mail",
        }
    }

    pub fn render(self, message: &Message) -> Payload {
        let (content_type, body) = match self {
            Self::Slack => (JSON_TYPE, to_slack(message).to_string()),
            Self::Ntfy => (TEXT_TYPE, message.text()),
            Self::Json => (JSON_TYPE, format!("{}\n", to_json(message))),
            Self::Text => (TEXT_TYPE, format!("{}\n\n{}\n", message.title(), message.text())),
            Self::Mail => ("message/rfc822", to_mail(message)),
        };
        let mut headers = vec![("content-type", content_type.to_owned())];
        if self == Self::Ntfy {
            headers.extend(ntfy_headers(message));
        }
        Payload { headers, body }
    }
}

fn to_json(message: &Message) -> Value {
    let time = |seconds: i64| Timestamp::from_second(seconds).unwrap_or_default().to_string();
    let problems = message.entries.iter().map(|Entry { problem, ended }| {
        json!({
            "key": problem.key,
            "level": if problem.is_failure { "wrong" } else { "warn" },
            "text": problem.text,
            "next": problem.next,
            "began": time(problem.began),
            "ended": ended.map(time),
        })
    });
    json!({
        "event": message.event.name(),
        "server": message.server,
        "title": message.title(),
        "text": message.text(),
        "problems": problems.collect::<Vec<_>>(),
    })
}

/// Puts the text into a code block. Mattermost and Discord have no other way to turn Markdown off.
fn to_slack(message: &Message) -> Value {
    let text = message.text().replace('`', "'");
    // Slack reads these three even in a code block.
    let mut text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    for group in ["all", "channel", "everyone", "here"] {
        // The zero-width space keeps it from being a mention. Other uses of @, as in a unit's name, can still be copied.
        text = text.replace(&format!("@{group}"), &format!("@\u{200b}{group}"));
    }
    json!({"text": format!("{}\n```\n{text}\n```", message.headline())})
}

fn ntfy_headers(message: &Message) -> Vec<(&'static str, String)> {
    let mut headers = vec![("x-title", encode_header(&message.title(), " "))];
    let has_failure = message.entries.iter().any(|entry| entry.problem.is_failure);
    // The apps show these tags as emojis.
    match message.event {
        Event::Began if has_failure => {
            headers.extend([("x-tags", "rotating_light".into()), ("x-priority", "high".into())]);
        }
        Event::Began => headers.push(("x-tags", "warning".into())),
        Event::Ended => headers.push(("x-tags", "white_check_mark".into())),
        Event::Test => {}
    }
    headers
}

/// Leaves the sender, the recipients and the date to the mail program.
fn to_mail(message: &Message) -> String {
    let headers = [
        &format!("Subject: {}", encode_header(&message.title(), "\n ")),
        "Auto-Submitted: auto-generated",
        "MIME-Version: 1.0",
        &format!("Content-Type: {TEXT_TYPE}"),
        "Content-Transfer-Encoding: 8bit",
    ];
    format!("{}\n\n{}\n", headers.join("\n"), message.text())
}

/// Encodes a header's value as RFC 2047 says, unless it is plain ASCII that a reader would not decode.
fn encode_header(text: &str, separator: &str) -> String {
    if text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) && !text.contains("=?") {
        return text.to_owned();
    }
    let mut words: Vec<String> = Vec::new();
    for character in text.chars() {
        match words.last_mut() {
            Some(word) if word.len() + character.len_utf8() <= MAX_WORD_BYTES => word.push(character),
            _ => words.push(character.to_string()),
        }
    }
    let encoded = words.iter().map(|word| format!("=?UTF-8?B?{}?=", BASE64.encode(word.as_bytes())));
    encoded.collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::Problem;
    use proptest::prelude::*;

    fn message(event: Event, texts: &[&str]) -> Message {
        let entry = |text: &&str| {
            let next = Some("fairlead why shop".to_owned());
            let problem = Problem { key: "k".into(), is_failure: true, text: (*text).into(), next, began: 86_400 };
            Entry { problem, ended: (event == Event::Ended).then_some(86_700) }
        };
        Message::new(event, "host1", texts.iter().map(entry).collect())
    }

    fn decode_header(value: &str) -> String {
        if !value.starts_with("=?") {
            return value.to_owned();
        }
        let decode = |word: &str| BASE64.decode(&word.as_bytes()["=?UTF-8?B?".len()..word.len() - 2]).unwrap();
        value.split_whitespace().map(|word| String::from_utf8(decode(word)).unwrap()).collect()
    }

    #[test]
    fn says_what_began_and_what_to_do() {
        assert_eq!(
            Format::Text.render(&message(Event::Began, &["shop is down"])).body,
            "Fairlead problem: shop is down\n\n- shop is down\n  Began 1970-01-02 00:00 UTC. Next: fairlead why shop\n\n\
             Sent by host1. `fairlead status` shows the current state.\n"
        );
        let json: Value = Format::Json.render(&message(Event::Ended, &["shop is down"])).body.parse().unwrap();
        assert_eq!((&json["event"], &json["title"]), (&json!("ended"), &json!("Fairlead resolved: shop is down")));
        assert!(json["text"].as_str().unwrap().contains("and ended after 5m."), "{json}");
        let expected = json!([{
            "key": "k", "level": "wrong", "text": "shop is down", "next": "fairlead why shop",
            "began": "1970-01-02T00:00:00Z", "ended": "1970-01-02T00:05:00Z",
        }]);
        assert_eq!(json["problems"], expected);
    }

    #[test]
    fn long_list_is_cut_except_in_json() {
        let message = message(Event::Began, &["a Service has no ready endpoint"; 300]);
        let text = Format::Ntfy.render(&message).body;
        let listed = text.matches("- a Service").count();
        assert!(text.len() < 2_000 && text.contains(&format!("- and {} more\n", 300 - listed)), "{text}");
        assert_eq!(to_json(&message)["problems"].as_array().unwrap().len(), 300);
    }

    proptest! {
        #[test]
        fn users_text_stays_text(
            text in "(<!channel>|@here|@everyone|```|\r\nBcc: a@b|\n\\.\n|\n~!id|=\\?UTF-8\\?Q\\?a\\?=|&lt;|é|🔥|\u{0}| |a){0,60}"
        ) {
            let message = message(Event::Began, &[&text]);

            let slack = to_slack(&message)["text"].as_str().unwrap().to_owned();
            prop_assert_eq!(slack.matches('`').count(), 6);
            prop_assert!(!["<", ">", "@here", "@everyone"].iter().any(|markup| slack.contains(markup)), "{}", slack);

            let ntfy = Format::Ntfy.render(&message);
            prop_assert!(ntfy.body.len() < 4_096);
            prop_assert!(ntfy.headers.iter().all(|(_, value)| value.is_ascii() && !value.contains(char::is_control)));
            prop_assert_eq!(decode_header(&ntfy.headers[1].1), message.title());

            let mail = to_mail(&message).replacen("Subject: ", "", 1);
            let (subject, rest) = mail.split_once("\nAuto-Submitted:").unwrap();
            prop_assert!(subject.lines().skip(1).all(|line| line.starts_with(" =?") && line.len() <= 76));
            prop_assert_eq!(decode_header(subject), message.title());
            prop_assert!(!rest.lines().any(|line| line.starts_with(['.', '~']) || line.starts_with("Bcc")));

            prop_assert_eq!(&to_json(&message)["problems"][0]["text"], &json!(text));
        }
    }
}
