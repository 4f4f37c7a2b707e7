//! The `events` command: prints the servers' recent change history as human-readable events.

use crate::client::failure::Failure;
use crate::client::fetch::event_manifest;
use crate::client::kinds::EVENTS;
use crate::client::output::{DisplayObject, Format, print};
use crate::client::table::Aligner;
use crate::client::targets::Targets;
use crate::options::GlobalOptions;
use crate::options::duration::age;
use clap::Args;
use fairlead_proto::model::Key;
use fairlead_proto::v1::HistoryEvent;
use fairlead_server::machine::history::MAX_HISTORY_EVENTS;
use jiff::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// How often `--watch` polls for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `events`.
#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Show only the events of this object
    #[arg(long = "for", value_name = "KIND/NAME")]
    object: Option<String>,
    /// Show only these event types, comma-separated: Normal, Warning
    #[arg(long, value_delimiter = ',')]
    types: Vec<String>,
    /// Show events in all namespaces; those of cluster-scoped objects are in default
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// After listing the events, keep printing new ones
    #[arg(short, long)]
    watch: bool,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Output format: json, yaml, name, jsonpath=TEMPLATE or custom-columns=SPEC
    #[arg(short, long)]
    output: Option<String>,
}

/// Runs `events`.
///
/// # Errors
/// Fails if a flag is invalid, no server responds or the request is rejected.
pub async fn run(global: &GlobalOptions, args: &EventsArgs) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    let session = global.session()?;
    let key = args.object.as_deref().map(|text| parse_object_key(text, &session.namespace)).transpose()?;
    let namespace = match &key {
        Some(key) => key.namespace.clone(),
        None if args.all_namespaces => String::new(),
        None => session.namespace.clone(),
    };
    let mut last_revision = 0_u64;
    let mut seen_drift = SeenDriftEvents::default();
    let mut printer = Printer { args, format, aligner: Aligner::default(), started: false };
    loop {
        let mut events = session.events(&namespace, key.as_ref()).await?;
        let newest = events.iter().map(|event| event.revision).max().unwrap_or(0);
        // No history reaches that far back, so the cluster was restored and its revisions are lower now.
        if newest > 0 && last_revision.saturating_sub(newest) > MAX_HISTORY_EVENTS {
            last_revision = 0;
        }
        // Servers return only the newest events. Warn if some were missed between two polls.
        if let Some(oldest) = events
            .iter()
            .map(|event| event.revision)
            .min()
            .filter(|&oldest| last_revision > 0 && oldest > last_revision + 1 && events.len() >= 1000)
        {
            eprintln!("Warning: too many events; some before revision {oldest} are not shown");
        }
        events.retain(|event| {
            (event.revision > last_revision || seen_drift.is_new(event))
                && (args.types.is_empty() || args.types.iter().any(|kind| kind.eq_ignore_ascii_case(&event.r#type)))
        });
        last_revision = last_revision.max(newest);
        seen_drift.record(&events);
        if events.is_empty() && !args.watch {
            let namespace_suffix =
                if args.all_namespaces { String::new() } else { format!(" in {} namespace", session.namespace) };
            eprintln!("No events found{namespace_suffix}.");
        } else {
            printer.print_events(&events)?;
        }
        if !args.watch {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Maximum size of [`SeenDriftEvents`]. It exceeds the number of drift events that servers retain.
const MAX_SEEN_DRIFT_EVENTS: usize = 4_096;

/// The reasons of the events that servers keep in memory.
const IN_MEMORY_REASONS: [&str; 3] = ["DriftRepaired", "EndpointEjected", "EndpointReadmitted"];

/// The events with [`IN_MEMORY_REASONS`] that were already printed.
///
/// These events change no object and so have no revision of their own. Several can arrive at the latest revision, so
/// the revision does not show whether one is new.
#[derive(Default)]
struct SeenDriftEvents {
    /// The time, object and message of each event.
    seen: BTreeSet<[String; 3]>,
}

impl SeenDriftEvents {
    fn id(event: &HistoryEvent) -> Option<[String; 3]> {
        let object = event.key.as_ref().map(|key| Key::from_wire(key).path()).unwrap_or_default();
        IN_MEMORY_REASONS.contains(&event.reason.as_str()).then(|| [event.time.clone(), object, event.message.clone()])
    }

    fn record(&mut self, events: &[HistoryEvent]) {
        self.seen.extend(events.iter().filter_map(Self::id));
        while self.seen.len() > MAX_SEEN_DRIFT_EVENTS {
            self.seen.pop_first();
        }
    }

    fn is_new(&self, event: &HistoryEvent) -> bool {
        Self::id(event).is_some_and(|id| !self.seen.contains(&id))
    }
}

/// Parses the `KIND/NAME` value of `--for`.
fn parse_object_key(text: &str, namespace: &str) -> Result<Key, Failure> {
    let invalid = || Failure::local("--for must be in resource/name form");
    let targets =
        Targets::parse(&[text.to_owned()]).map_err(|failure| if text.contains('/') { failure } else { invalid() })?;
    let (resource, name) = targets.named.into_iter().next().ok_or_else(invalid)?;
    Ok(Key::new(resource.must_be_stored()?.kind, namespace, name))
}

struct Printer<'a> {
    args: &'a EventsArgs,
    format: Format,
    aligner: Aligner,
    started: bool,
}

impl Printer<'_> {
    fn print_events(&mut self, events: &[HistoryEvent]) -> Result<(), Failure> {
        if events.is_empty() {
            return Ok(());
        }
        if !matches!(self.format, Format::Table { .. }) {
            let objects: Vec<DisplayObject> =
                events.iter().map(|event| DisplayObject { resource: &EVENTS, value: event_manifest(event) }).collect();
            if !self.args.watch {
                return self.format.print(&self.format.render(&objects, false)?);
            }
            for object in objects {
                self.format.print(&self.format.render(&[object], true)?)?;
            }
            return Ok(());
        }
        let mut rows = Vec::new();
        if !self.started && !self.args.no_headers {
            rows.push(header_row(self.args.all_namespaces));
        }
        self.started = true;
        let now = Timestamp::now();
        rows.extend(events.iter().map(|event| event_row(event, self.args.all_namespaces, now)));
        print(&self.aligner.render(&rows))
    }
}

fn header_row(with_namespace: bool) -> Vec<String> {
    let headers: &[&str] = &["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
    headers[usize::from(!with_namespace)..].iter().map(|&header| header.to_owned()).collect()
}

fn event_row(event: &HistoryEvent, with_namespace: bool, now: Timestamp) -> Vec<String> {
    let key = event.key.as_ref().map(Key::from_wire);
    let object = key.as_ref().map_or_else(String::new, |key| format!("{}/{}", key.kind.title(), key.name));
    let mut row =
        vec![age(&event.time, now), event.r#type.clone(), event.reason.clone(), object, event.message.clone()];
    if with_namespace {
        row.insert(0, key.map(|key| key.namespace).unwrap_or_default());
    }
    row
}

/// Formats an object's events as the `Events` section of `describe`.
pub fn describe_lines(events: &[HistoryEvent], now: Timestamp) -> Vec<String> {
    if events.is_empty() {
        return vec!["Events:\t<none>".to_owned()];
    }
    let mut lines = vec![
        "Events:".to_owned(),
        "  Type\tReason\tAge\tFrom\tMessage".to_owned(),
        "  ----\t------\t----\t----\t-------".to_owned(),
    ];
    lines.extend(events.iter().map(|event| {
        format!("  {}\t{}\t{}\tfairlead\t{}", event.r#type, event.reason, age(&event.time, now), event.message)
    }));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::Kind;

    fn event() -> HistoryEvent {
        HistoryEvent {
            revision: 7,
            time: "2026-01-01T00:00:00Z".into(),
            r#type: "Normal".into(),
            reason: "Created".into(),
            key: Some(Key::new(Kind::Service, "team", "web").to_wire()),
            message: "Service created".into(),
        }
    }

    #[test]
    fn renders_rows_and_describe_lines() {
        let now = "2026-01-01T00:00:09Z".parse().unwrap();
        let mut rows = vec![header_row(true)];
        rows.push(event_row(&event(), true, now));
        assert_eq!(
            Aligner::default().render(&rows),
            "NAMESPACE   LAST SEEN   TYPE     REASON    OBJECT        MESSAGE\nteam        9s          Normal   Created   Service/web   Service created\n"
        );
        assert_eq!(describe_lines(&[], now), ["Events:\t<none>"]);
        assert_eq!(describe_lines(&[event()], now)[3], "  Normal\tCreated\t9s\tfairlead\tService created");
    }

    #[test]
    fn for_flag_requires_kind_and_name() {
        assert_eq!(parse_object_key("svc/web", "team").unwrap(), Key::new(Kind::Service, "team", "web"));
        for text in ["web", "svc", "nope/x"] {
            assert!(parse_object_key(text, "team").is_err(), "{text}");
        }
    }
    #[test]
    fn drift_events_are_deduplicated_by_content() {
        let drift = HistoryEvent { reason: "DriftRepaired".into(), ..event() };
        let mut seen_drift = SeenDriftEvents::default();
        assert!(seen_drift.is_new(&drift) && !seen_drift.is_new(&event()));
        seen_drift.record(std::slice::from_ref(&drift));
        assert!(!seen_drift.is_new(&drift));
        assert!(seen_drift.is_new(&HistoryEvent { time: "2026-01-01T00:00:01Z".into(), ..drift }));
    }
}
