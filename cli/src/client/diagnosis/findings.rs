//! The findings that `check` and `why` print: a severity, a message and a hint on what to do.

use crate::client::failure::Failure;
use crate::client::output::to_json_string;
use crate::console::escape_line;
use serde_json::{Value, json};

/// The severity of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The check passed.
    Ok,
    /// Information only.
    Note,
    /// It works, but needs attention.
    Warn,
    /// The check failed.
    Wrong,
}

impl Level {
    /// Returns the label used in text and JSON output.
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warn => "warn",
            Self::Wrong => "wrong",
        }
    }
}

/// What a [`Finding`] means to clients and operators, where its level does not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impact {
    /// The level tells.
    ByLevel,
    /// A warning about something that is broken, such as a failed copy. `status` counts it as a problem.
    Problem,
    /// A warning that a Service is down. It may be intended, so it fails no script.
    Outage,
    /// A failure that concerns only hosts that are off. They have no clients, so no Service is degraded by it.
    HostsOff,
    /// A host is down, but it was drained for that. It still fails scripts, which must not take another one down.
    Maintenance,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// The severity.
    pub level: Level,
    /// The message, without a trailing period.
    pub text: String,
    /// Supporting details, printed one per line.
    pub details: Vec<String>,
    /// What the user should do. Empty if there is no advice.
    pub hint: String,
    /// The anchor of the CHECKS.md section that explains the finding. Empty if there is none.
    pub topic: &'static str,
    /// True if the check could not be completed, so the summary must not be "All is well".
    pub incomplete: bool,
    /// True for a note that only a part of a Service works.
    pub is_partial: bool,
    /// True for a note that asks the user to change something, and is therefore part of a short report too.
    pub is_advice: bool,
    /// What it means beyond its level.
    pub impact: Impact,
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub fn ok(text: impl Into<String>) -> Self {
        Self {
            level: Level::Ok,
            text: text.into(),
            details: Vec::new(),
            hint: String::new(),
            topic: "",
            incomplete: false,
            is_partial: false,
            is_advice: false,
            impact: Impact::ByLevel,
        }
    }

    /// Creates an informational finding.
    pub fn note(text: impl Into<String>) -> Self {
        Self { level: Level::Note, ..Self::ok(text) }
    }

    /// Creates a note that only a part of a Service works. It does not fail `why`, but the Service counts as degraded.
    pub fn partial(text: impl Into<String>) -> Self {
        Self { is_partial: true, ..Self::note(text) }
    }

    /// Creates a note that asks the user to change something.
    pub fn advice(text: impl Into<String>) -> Self {
        Self { is_advice: true, ..Self::note(text) }
    }

    /// Creates a warning.
    pub fn warn(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { level: Level::Warn, hint: hint.into(), ..Self::ok(text) }
    }

    /// Creates a warning about something that is broken.
    pub fn problem(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { impact: Impact::Problem, ..Self::warn(text, hint) }
    }

    /// Creates a warning that something could not be examined.
    pub fn unexamined(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { incomplete: true, ..Self::warn(text, hint) }
    }

    /// Creates a finding for a check that failed.
    pub fn wrong(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { level: Level::Wrong, hint: hint.into(), ..Self::ok(text) }
    }

    /// Sets the detail lines.
    #[must_use]
    pub fn with_details(mut self, details: Vec<String>) -> Self {
        self.details = details;
        self
    }

    /// Sets the CHECKS.md section that explains the finding.
    #[must_use]
    pub fn with_topic(mut self, anchor: &'static str) -> Self {
        self.topic = anchor;
        self
    }

    /// Returns whether the answer to "is everything all right?" is no because of this finding.
    pub fn is_problem(&self) -> bool {
        match self.impact {
            Impact::Problem | Impact::Outage => true,
            Impact::Maintenance => false,
            Impact::ByLevel | Impact::HostsOff => self.level == Level::Wrong,
        }
    }

    /// Renders the finding as indented lines, including the hint if `with_hint` is true.
    pub fn render(&self, with_hint: bool) -> String {
        let mut text = format!("  {:7} {}\n", format!("[{}]", self.level.label()), escape_line(&self.text));
        for detail in &self.details {
            text.push_str(&format!("            {}\n", escape_line(detail)));
        }
        if with_hint && !self.hint.is_empty() {
            text.push_str(&format!("          hint: {}\n", escape_line(&self.hint)));
            if !self.topic.is_empty() {
                text.push_str(&format!("          more: fairlead check --explain {}\n", self.topic));
            }
        }
        text
    }

    /// Returns the finding as `-o json` prints it.
    pub fn to_json(&self) -> Value {
        let mut value =
            json!({"level": self.level.label(), "text": self.text, "details": self.details, "hint": self.hint});
        if !self.topic.is_empty() {
            value["see"] = format!("CHECKS.md#{}", self.topic).into();
        }
        value
    }
}

/// Returns true if any finding is [`Level::Wrong`].
pub fn any_wrong<'a>(mut findings: impl Iterator<Item = &'a Finding>) -> bool {
    findings.any(|finding| finding.level == Level::Wrong)
}

/// The `-o` values of a command that prints either text or JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TextOrJson {
    /// Human-readable text
    Text,
    /// Machine-readable JSON
    Json,
}

impl TextOrJson {
    /// Renders the output in this format, calling only the closure that it needs.
    ///
    /// # Errors
    /// Fails if the JSON cannot be serialized.
    pub fn render_with(self, text: impl FnOnce() -> String, value: impl FnOnce() -> Value) -> Result<String, Failure> {
        match self {
            Self::Text => Ok(text()),
            Self::Json => to_json_string(&value()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_message_details_and_hint() {
        let finding = Finding::wrong("no pod is ready", "look").with_details(vec!["pod a: refused".into()]);
        assert_eq!(
            finding.render(true),
            "  [wrong] no pod is ready\n            pod a: refused\n          hint: look\n"
        );
        let warning = Finding::warn("slow", "look").with_topic("disk");
        assert_eq!(
            warning.render(true),
            "  [warn]  slow\n          hint: look\n          more: fairlead check --explain disk\n"
        );
        assert_eq!(warning.to_json()["see"], "CHECKS.md#disk");
        assert_eq!(Finding::ok("served").render(true), "  [ok]    served\n");
        assert!(any_wrong([Finding::note("x"), finding].iter()));
        assert!(!any_wrong([Finding::note("x"), warning].iter()));
    }
}
