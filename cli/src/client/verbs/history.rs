//! The `history`, `diff` and `rollback` commands, which work on the past revisions of an object that servers retain.

use crate::client::Session;
use crate::client::changes::{FieldChange, diff_manifests, mask_secret};
use crate::client::failure::Failure;
use crate::client::output::{DisplayObject, Format, print};
use crate::client::revisions::{Revision, describe_revisions, split_baseline};
use crate::client::table::Aligner;
use crate::client::targets::Targets;
use crate::client::verbs::{DryRun, print_result, print_write_warnings};
use crate::console::escape_line;
use crate::options::GlobalOptions;
use crate::options::duration::age;
use clap::Args;
use fairlead_proto::convert::needs::needs_cluster_ip;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    CreateRequest, GetRequest, Input, Object, ObjectRevision, RevisionsRequest, Service, UpdateRequest, WriteOptions,
    input, object,
};
use jiff::Timestamp;

/// Maximum number of changes listed for one revision.
const MAX_CHANGES_PER_ROW: usize = 4;
/// Maximum value of `--limit`. Servers return up to 1,000 revisions, and one is needed as the baseline for the first
/// row.
const MAX_REVISIONS: i64 = 999;

/// Flags of `history`.
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Object to show, as KIND NAME or KIND/NAME
    #[arg(required = true, value_name = "KIND NAME")]
    object: Vec<String>,
    /// Number of most recent revisions to show, from 1 to 999
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=MAX_REVISIONS))]
    limit: u32,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Print the object at each revision in this format: json, yaml, name, jsonpath=TEMPLATE or custom-columns=SPEC
    #[arg(short, long)]
    output: Option<String>,
}

/// Flags of `diff`.
#[derive(Args, Debug)]
pub struct DiffArgs {
    /// Object to compare, as KIND NAME or KIND/NAME
    #[arg(required = true, value_name = "KIND NAME")]
    object: Vec<String>,
    /// Revisions to compare: A..B, or A alone to compare with the current object
    #[arg(long, value_name = "A[..B]", value_parser = parse_revision_range)]
    revision: (u64, u64),
}

/// Flags of `rollback`.
#[derive(Args, Debug)]
pub struct RollbackArgs {
    /// Object to roll back, as KIND NAME or KIND/NAME
    #[arg(required = true, value_name = "KIND NAME")]
    object: Vec<String>,
    /// Revision to restore; see `fairlead history`
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    to_revision: u64,
    /// Preview the rollback without saving it; --dry-run alone means server
    #[arg(long, value_enum, default_value_t, num_args = 0..=1, default_missing_value = "server")]
    dry_run: DryRun,
    /// Print the resulting object in this format: json, yaml, name or jsonpath=TEMPLATE
    #[arg(short, long)]
    output: Option<String>,
}

/// Parses a range such as `7..9`. In `7` and `7..` the end is the current state, which is returned as 0.
fn parse_revision_range(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").unwrap_or((text, ""));
    let number = |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0);
    let from =
        number(from).ok_or_else(|| format!("invalid revision range {text:?}; expected A or A..B, such as 7..9"))?;
    let to = if to.is_empty() { Some(0) } else { number(to) };
    Ok((from, to.ok_or_else(|| format!("invalid revision range {text:?}; expected A or A..B, such as 7..9"))?))
}

/// Runs `history`.
///
/// # Errors
/// Fails if the arguments are invalid, no server responds or the request is rejected.
pub async fn run(global: &GlobalOptions, args: &HistoryArgs) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    let session = global.session()?;
    let (resource, key) = session.parse_single_object(&args.object)?;
    // Fetch one extra revision as the baseline for the first row's changes.
    let request = RevisionsRequest { key: Some(key.to_wire()), limit: args.limit + 1 };
    let response = session.servers.revisions(request).await?;
    let (baseline, revisions) = split_baseline(&response, args.limit);
    if !matches!(format, Format::Table { .. }) {
        let objects = revisions.iter().filter_map(|entry| entry.object.as_ref());
        let mut rendered: Vec<DisplayObject> =
            objects.map(|object| DisplayObject { resource, value: manifest::render(object) }).collect();
        rendered.iter_mut().for_each(|object| mask_secret(&mut object.value));
        return format.print(&format.render(&rendered, false)?);
    }
    let mut rows = Vec::new();
    if !args.no_headers {
        rows.push(["REVISION", "AGE", "BY", "CHANGE"].map(str::to_owned).to_vec());
    }
    rows.extend(revision_rows(baseline, revisions, Timestamp::now()));
    print(&Aligner::default().render(&rows))
}

/// Returns one row per revision. `baseline` is the revision before the first, if it is known.
fn revision_rows(baseline: Option<&ObjectRevision>, revisions: &[ObjectRevision], now: Timestamp) -> Vec<Vec<String>> {
    let to_row = |revision: Revision| {
        let age = if revision.time.is_empty() { "<unknown>".to_owned() } else { age(&revision.time, now) };
        let summary = match revision.summary {
            "" => summarize_changes(revision.changes.iter().map(FieldChange::to_string).collect()),
            summary => summary.to_owned(),
        };
        vec![revision.number.to_string(), age, revision.author, summary]
    };
    describe_revisions(baseline, revisions).into_iter().map(to_row).collect()
}

fn summarize_changes(mut changes: Vec<String>) -> String {
    let omitted = changes.len().saturating_sub(MAX_CHANGES_PER_ROW);
    changes.truncate(MAX_CHANGES_PER_ROW);
    if omitted > 0 {
        changes.push(format!("and {omitted} more"));
    }
    changes.join("; ")
}

/// Runs `diff`.
///
/// # Errors
/// Returns [`Failure::Silent`] (exit code 1) if the revisions differ, and [`Failure::NotRun`] (exit code 2) if they
/// could not be compared.
pub async fn diff(global: &GlobalOptions, args: &DiffArgs) -> Result<(), Failure> {
    let lines = compare_revisions(global, args).await.map_err(|failure| Failure::NotRun(Box::new(failure)))?;
    if lines.is_empty() {
        return Ok(());
    }
    print(&lines.iter().map(|line| format!("{}\n", escape_line(line))).collect::<String>())?;
    Err(Failure::Silent)
}

async fn compare_revisions(global: &GlobalOptions, args: &DiffArgs) -> Result<Vec<String>, Failure> {
    let session = global.session()?;
    let (_, key) = session.parse_single_object(&args.object)?;
    let (from, to) = args.revision;
    let (old, new) = (session.object_at(&key, from).await?, session.object_at(&key, to).await?);
    Ok(diff_manifests(&manifest::render(&old), &manifest::render(&new)))
}

/// Runs `rollback`.
///
/// # Errors
/// Fails if the object cannot be read at that revision, it changes concurrently, or the write is rejected.
pub async fn rollback(global: &GlobalOptions, args: &RollbackArgs) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    let session = global.session()?;
    let (resource, key) = session.parse_single_object(&args.object)?;
    let mut object = session.object_at(&key, args.to_revision).await?;
    let live = match session.get_object(&key).await {
        Ok(live) => Some(live),
        Err(failure) if failure.is_not_found() => None,
        Err(failure) => return Err(failure),
    };
    if let Some(live) = &live {
        preserve_live_addresses(&mut object, live);
    }
    // Use the live revision and UID as preconditions, so that a concurrent change is not overwritten.
    let live = live.as_ref().map(|live| live.metadata());
    if let Some(metadata) = object.metadata_mut() {
        metadata.revision = live.map_or(0, |live| live.revision);
        metadata.uid = live.map(|live| live.uid.clone()).unwrap_or_default();
    }
    let action = format!("rolled back to revision {}{}", args.to_revision, args.dry_run.suffix());
    let written = match args.dry_run {
        DryRun::Client => object,
        dry_run => {
            let options = Some(WriteOptions { dry_run: dry_run == DryRun::Server, ..WriteOptions::default() });
            let input = Some(Input { form: Some(input::Form::Object(object)) });
            let response = match live {
                Some(_) => session.servers.update(UpdateRequest { input, options }).await?,
                None => session.servers.create(CreateRequest { input, options }).await?,
            };
            print_write_warnings(&response.warnings, &response.kind_warning);
            response.object.unwrap_or_default()
        }
    };
    print_result(DisplayObject { resource, value: manifest::render(&written) }, &action, &format)
}

/// Copies the live ClusterIPs into `object` if the Service has been recreated since. The new Service may have different
/// ClusterIPs, and they are immutable.
fn preserve_live_addresses(object: &mut Object, live: &Object) {
    let was_recreated = object.metadata().uid != live.metadata().uid;
    let live = live.as_service().and_then(|service| service.spec.as_ref()).filter(|_| was_recreated);
    if let (Some(object::Kind::Service(Service { spec: Some(spec), .. })), Some(live)) = (&mut object.kind, live)
        && needs_cluster_ip(spec)
        && needs_cluster_ip(live)
    {
        spec.cluster_ip.clone_from(&live.cluster_ip);
        spec.cluster_ips.clone_from(&live.cluster_ips);
        spec.ip_families.clone_from(&live.ip_families);
        spec.ip_family_policy.clone_from(&live.ip_family_policy);
    }
}

impl Session {
    /// Parses arguments that must name exactly one object.
    fn parse_single_object(
        &self,
        arguments: &[String],
    ) -> Result<(&'static crate::client::kinds::Resource, Key), Failure> {
        let targets = Targets::parse(arguments)?;
        match targets.named.as_slice() {
            [(resource, name)] => {
                let resource = resource.must_be_stored()?;
                Ok((resource, Key::new(resource.kind, self.namespace.as_str(), name)))
            }
            _ => Err(Failure::local("specify exactly one object, as KIND NAME or KIND/NAME")),
        }
    }

    /// Fetches an object as it was at `revision`, or the current object if `revision` is 0.
    pub async fn object_at(&self, key: &Key, revision: u64) -> Result<Object, Failure> {
        let request = GetRequest { key: Some(key.to_wire()), at_revision: revision, ..GetRequest::default() };
        let response = self.servers.get(request).await?;
        response.object.ok_or_else(|| Failure::local("the server's response contains no object"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Service, ServicePort, ServiceSpec};

    #[test]
    fn parses_revision_ranges() {
        assert_eq!(
            (parse_revision_range("7..9"), parse_revision_range("7.."), parse_revision_range("7")),
            (Ok((7, 9)), Ok((7, 0)), Ok((7, 0)))
        );
        for invalid in ["", "..", "0", "a..b", "7..x", "7..0", "-1"] {
            assert!(parse_revision_range(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn renders_one_row_per_revision() {
        let service = |port| {
            let ports = vec![ServicePort { port, protocol: "TCP".into(), ..ServicePort::default() }];
            Some(Service { spec: Some(ServiceSpec { ports, ..ServiceSpec::default() }), ..Service::default() }.into())
        };
        let entry = |revision, object| {
            let by = if revision == 5 { "user:anna" } else { "" };
            ObjectRevision { revision, time: "2026-01-01T00:00:00Z".into(), object, by: by.into() }
        };
        let revisions = [entry(3, service(80)), entry(5, service(81)), entry(6, None), entry(9, service(81))];
        let now = "2026-01-01T00:00:09Z".parse().unwrap();
        let rows: Vec<String> = revision_rows(None, &revisions, now).iter().map(|row| row.join(" ")).collect();
        assert_eq!(
            rows,
            [
                "3 9s servers created",
                "5 9s user:anna spec.ports[0].port: 80 → 81",
                "6 9s servers deleted",
                "9 9s servers created"
            ]
        );
        let before_history = ObjectRevision { time: String::new(), ..entry(2, service(80)) };
        assert_eq!(
            revision_rows(None, std::slice::from_ref(&before_history), now)[0].join(" "),
            "2 <unknown> <unknown> state before the retained history"
        );
        assert_eq!(revision_rows(Some(&before_history), &revisions[1..2], now)[0][3], "spec.ports[0].port: 80 → 81");
        assert_eq!(summarize_changes((0..6).map(|n| n.to_string()).collect()), "0; 1; 2; 3; and 2 more");
    }
}
