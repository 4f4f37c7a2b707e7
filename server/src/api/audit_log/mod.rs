//! The audit log: one JSON object per line for each change, rejected change and denied read, written before the
//! response is sent. `AuditLayer` waits for that, unless the disk hangs.
//!
//! The file is append-only. It is rotated at a size limit, and the oldest rotated file is deleted. If an external tool
//! moves the file, a new one is created. A failed write is counted and raises an alarm, but does not fail the request.

mod layer;
mod line;
mod objects;
mod rate_limit;
mod writer;

pub(crate) use layer::AuditLayer;

use crate::pki::Identity;
use crate::runtime::alarms::Alarms;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::lock::MutexExt as _;
use line::OptionalFields;
use rate_limit::{Category, Omitted, RateLimit};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use writer::LogWriter;

/// How often the number of requests that were left out is recorded.
const OMITTED_INTERVAL: Duration = Duration::from_secs(10);

/// The audit log of one server.
pub struct Audit {
    writer: LogWriter,
    rate_limit: Mutex<RateLimit>,
}

/// One line of the audit log.
#[derive(Clone, Debug, Default)]
pub struct Record<'a> {
    /// Time of the request, in RFC 3339 format.
    pub time: String,
    /// The caller's identity.
    pub identity: Identity,
    /// The RPC's method name, such as `Apply`.
    pub rpc: &'a str,
    /// The object that the request targets, such as `services/default/web`.
    pub object: &'a str,
    /// `ok`, or the gRPC code with which the request was rejected.
    pub outcome: &'a str,
    /// The cluster revision after the change, or 0 if there is none.
    pub revision: u64,
    /// The error message, if the request was rejected.
    pub message: &'a str,
}

impl Audit {
    /// Opens the audit log at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Returns the I/O error, prefixed with the path.
    pub fn open(path: &Path) -> io::Result<Self> {
        let writer = LogWriter::open(path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        Ok(Self { writer, rate_limit: Mutex::default() })
    }

    /// Registers the [`Alarms`] in which `member` raises the `audit` alarm while the log cannot be written.
    pub fn set_alarms(&self, member: &str, alarms: Arc<Alarms>) {
        let _ = self.writer.log.alarms.set((member.to_owned(), alarms));
    }

    /// Appends `record` to the log.
    pub fn write(&self, record: &Record<'_>) {
        self.writer.append(line::format(record, OptionalFields::default()));
    }

    /// Records the outcome of a request: the revision of its change, or the reason it was rejected.
    ///
    /// Successful updates of Leases are left out. Each holder renews every few seconds, which would rotate the other
    /// records away. For the same reason, rejections beyond a rate limit are only counted.
    pub fn record_outcome(&self, identity: &Identity, rpc: &str, object: &str, outcome: Result<u64, &Status>) {
        self.record(identity, rpc, object, false, outcome);
    }

    fn record(&self, identity: &Identity, rpc: &str, object: &str, dry_run: bool, outcome: Result<u64, &Status>) {
        if outcome.is_ok() && rpc == "Update" && object.starts_with("leases/") {
            return;
        }
        let (now, code) = (now_ms(), outcome.err().map(Status::code));
        let code_name = code.map(|code| format!("{code:?}"));
        let record = Record {
            time: rfc3339(now),
            identity: identity.clone(),
            rpc,
            object,
            outcome: code_name.as_deref().unwrap_or("ok"),
            // The revision of a dry run never existed, and a later change will get it.
            revision: if dry_run { 0 } else { outcome.unwrap_or_default() },
            message: outcome.err().map_or("", Status::message),
        };
        let text = line::format(&record, OptionalFields { dry_run, omitted: None });
        let category = match code {
            Some(Code::PermissionDenied) => Some(Category::Denied),
            // A write with an unknown outcome may be a change.
            None | Some(Code::Unknown) if !dry_run => None,
            _ => Some(Category::Other),
        };
        if category
            .is_none_or(|category| self.rate_limit.locked().admit(identity, category, text.len() as u64, now / 1_000))
        {
            self.writer.append(text);
        }
    }

    /// Moves the writing to a thread. Periodically checks that it does not hang and records how many requests the rate
    /// limit left out, and does so once more when `cancel` is cancelled.
    pub(crate) async fn report_omitted(self: Arc<Self>, cancel: CancellationToken) {
        self.writer.start_thread();
        while !cancel.is_cancelled() {
            let _ = tokio::time::timeout(OMITTED_INTERVAL, cancel.cancelled()).await;
            self.write_omitted();
            self.writer.log.update_alarm();
        }
        self.writer.flush().await;
    }

    fn write_omitted(&self) {
        let now = now_ms();
        let Omitted { total, by_caller } = self.rate_limit.locked().take_omitted(now / 1_000);
        if total == 0 {
            return;
        }
        let counts: Vec<String> = by_caller.iter().map(|(caller, count)| format!("{count} from {caller}")).collect();
        let message = format!("left out {total} rejected requests or dry runs: {}", counts.join(", "));
        let record = Record { time: rfc3339(now), outcome: "Omitted", message: &message, ..Record::default() };
        self.writer.append(line::format(&record, OptionalFields { dry_run: false, omitted: Some(total) }));
    }
}

#[cfg(test)]
mod tests {
    use super::writer::{MAX_FILE_BYTES, MAX_ROTATED_FILES};
    use super::*;
    use crate::pki::identity::AuthMethod;

    #[test]
    fn writes_json_lines_and_rotates() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let audit = Audit::open(&path).unwrap();
        let identity = Identity::User {
            name: "ann".into(),
            groups: vec!["ops".into()],
            proof: AuthMethod::Token("0123456789".into()),
        };
        // A newline in caller-supplied text must not forge a second record.
        audit.write(&Record { identity, rpc: "Objects/Apply", object: "services/a/\"\nb", ..Record::default() });
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), 1);
        let line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!((line["identity"].as_str(), line["groups"][0].as_str()), (Some("user:ann"), Some("ops")));
        assert_eq!(line["authentication"], "token 0123456789");
        for _ in 0..MAX_ROTATED_FILES + 3 {
            audit.writer.log.file.lock().unwrap().bytes = MAX_FILE_BYTES;
            audit.write(&Record::default());
        }
        let mut names: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["audit.log", "audit.log.1", "audit.log.2", "audit.log.3", "audit.log.4"]);
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 1);
        // Move the file away, as logrotate does.
        std::fs::rename(&path, dir.path().join("aside")).unwrap();
        audit.write(&Record::default());
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 1);
    }

    fn read_lines(path: &Path) -> Vec<serde_json::Value> {
        std::fs::read_to_string(path).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn flood_of_denials_is_counted_and_keeps_no_change_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (audit, eve) = (Audit::open(&path).unwrap(), Identity::user("eve", Vec::new()));
        let (long, attempts) = ("n".repeat(5_000), 1_000);
        for _ in 0..attempts {
            audit.record_outcome(&eve, "Apply", &long, Err(&Status::permission_denied(&long)));
        }
        audit.record_outcome(&eve, "Apply", &long, Ok(7));
        audit.record_outcome(&eve, "Apply", &long, Err(&Status::unknown(&long)));
        audit.write_omitted();
        audit.write_omitted();
        assert!(path.metadata().unwrap().len() < 1 << 20);
        let lines = read_lines(&path);
        let [denials @ .., change, unknown, summary] = lines.as_slice() else { panic!("{lines:?}") };
        assert!(!denials.is_empty() && denials.iter().all(|line| line["outcome"] == "PermissionDenied"));
        assert!(change["revision"] == 7 && unknown["outcome"] == "Unknown");
        assert_eq!(summary["omitted"], attempts - denials.len());
        assert!(summary["message"].as_str().unwrap().contains("from user:eve"), "{summary}");
    }

    #[test]
    fn write_failure_raises_alarm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (audit, alarms) = (Audit::open(&path).unwrap(), Arc::<Alarms>::default());
        audit.set_alarms("n1", alarms.clone());
        audit.write(&Record::default());
        assert!(alarms.list().is_empty());
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        audit.write(&Record::default());
        assert!(alarms.list()[0].starts_with("n1 cannot write its audit log"), "{:?}", alarms.list());
        std::fs::remove_dir(&path).unwrap();
        audit.write(&Record::default());
        assert!(alarms.list().is_empty());
    }
}
