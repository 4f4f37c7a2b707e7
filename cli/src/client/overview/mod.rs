//! Answers "is everything all right?", for `status`, the UI and notifications.
//!
//! It rests on the findings of `check` and `why`, as the UI's model has them, and groups them by their cause.
//!
//! Invariants:
//! - One cause is one problem: a dead host is not also a problem of each Service that had a copy there.
//! - What an operator does on purpose, such as a deployment, a stop or a drain, is a note, unless it leaves a Service
//!   down for good.
//! - A problem keeps its key for as long as it lasts.

mod fetch;
mod hosts;
mod servers;
mod services;
#[cfg(test)]
pub mod tests;

pub use fetch::{Scope, fetch, find_degraded, try_fetch};
pub use services::{describe_address, describe_failure, display_name};

pub use crate::client::diagnosis::findings::Level;
use crate::client::model::Model;
use crate::client::model::nodes::NodeReport;
use crate::client::model::services::ServiceRow;
use crate::client::plural::{counted, format_age};

/// The key of the problem that the servers have no quorum.
pub const QUORUM_KEY: &str = "quorum";

/// The state of a cluster at one look.
#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// What needs attention, the worst first.
    pub problems: Vec<Problem>,
    /// What is worth knowing, but is no problem.
    pub notes: Vec<Problem>,
    /// The servers and nodes, by name.
    pub hosts: Vec<Host>,
    /// The Services, by name.
    pub services: Vec<ServiceLine>,
    /// False if some facts are missing, so that a problem which is not listed may still exist.
    pub is_complete: bool,
    /// Limits the verdict, as in "in namespace shop". Empty for the whole cluster.
    pub scope: String,
}

/// Something that needs attention, or a note.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Identifies it for as long as it lasts.
    pub key: String,
    /// [`Level::Wrong`] if clients or the cluster are affected, and otherwise less.
    pub level: Level,
    /// What has happened, without a period.
    pub text: String,
    /// The command to run next.
    pub next: Option<String>,
    /// How long ago it happened, if that is known.
    pub age_seconds: Option<u64>,
}

/// A host, which is a server, a node or both.
#[derive(Clone, Debug)]
pub struct Host {
    pub name: String,
    pub address: String,
    pub role: &'static str,
    pub is_server: bool,
    pub state: State,
}

/// A Service.
#[derive(Clone, Debug)]
pub struct ServiceLine {
    /// The name, after its namespace unless that is the default one.
    pub name: String,
    /// The address that clients use.
    pub address: String,
    /// The numbers of ready copies and of all, unless it is an alias.
    pub copies: Option<(usize, usize)>,
    /// The average of the last minute, if the nodes have counted.
    pub connections_per_second: Option<f64>,
    pub state: State,
}

/// The state of a host or a Service in a few words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub level: Level,
    pub text: String,
}

impl State {
    pub fn new(level: Level, text: impl Into<String>) -> Self {
        Self { level, text: text.into() }
    }
}

impl Problem {
    pub fn new(key: impl Into<String>, level: Level, text: impl Into<String>, next: impl Into<String>) -> Self {
        let next = Some(next.into()).filter(|command| !command.is_empty());
        Self { key: key.into(), level, text: text.into(), next, age_seconds: None }
    }

    /// Returns the text, followed by when it happened.
    pub fn describe(&self) -> String {
        match self.age_seconds {
            Some(seconds) => format!("{}, {} ago", self.text, format_age(seconds)),
            None => self.text.clone(),
        }
    }
}

impl Overview {
    /// Adds a problem, or a note if its level is no more than that. One with a known key is left out.
    pub fn add(&mut self, problem: Problem) {
        let list = if problem.level == Level::Note { &mut self.notes } else { &mut self.problems };
        if list.iter().all(|known| known.key != problem.key) {
            list.push(problem);
        }
    }

    /// Returns the number of problems in words, or that all is well.
    pub fn headline(&self) -> String {
        let scope = if self.scope.is_empty() { String::new() } else { format!(" {}", self.scope) };
        match self.problems.len() {
            0 => format!("All is well{scope}"),
            count => format!("{}{scope}", counted(count, "problem")),
        }
    }

    /// Returns the headline with the worst problem.
    pub fn verdict(&self) -> String {
        match self.problems.as_slice() {
            [] => self.headline(),
            [only] => format!("{}: {}", self.headline(), only.describe()),
            [worst, ..] => format!("{}. The worst: {}", self.headline(), worst.describe()),
        }
    }

    /// Puts the failures before the lesser problems, and keeps the order otherwise.
    pub fn sort(&mut self) {
        self.problems.sort_by_key(|problem| problem.level != Level::Wrong);
        self.hosts.sort_by(|left, right| left.name.cmp(&right.name));
        self.services.sort_by(|left, right| left.name.cmp(&right.name));
    }
}

/// Judges a cluster that has a quorum. `nodes` and `services` are the model's own reports, which the UI has anyway.
pub fn judge(model: &Model, nodes: &[NodeReport<'_>], services: &[ServiceRow<'_>], now_s: i64) -> Overview {
    let mut overview = Overview { is_complete: true, ..Overview::default() };
    let troubles = hosts::judge(model, nodes, now_s, &mut overview);
    services::judge(model, services, &troubles, &mut overview);
    servers::judge(model, nodes, &mut overview);
    overview.sort();
    overview
}

/// Judges a cluster without a quorum. What the model has of its nodes and Services may be out of date.
pub fn judge_without_quorum(model: &Model) -> Overview {
    let mut overview = Overview::default();
    servers::explain_missing_quorum(model, &mut overview);
    hosts::list_without_quorum(model, &mut overview);
    services::list_without_quorum(model, &mut overview);
    overview.sort();
    overview
}
