//! Records users' certificates in the replicated state, for `fairlead user list`.
//!
//! A certificate is recorded when it is issued. Releases up to 0.5.0 did not do that, so a member also records those
//! that its audit log mentions, and those that clients present.
//!
//! Invariant: no access depends on a record, so a failure to write one fails nothing else.

use crate::machine::State;
use crate::machine::access::MAX_RECORDS_PER_KIND;
use crate::machine::internal::{USERS_VERSION, is_news};
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::identity::{self, ADMIN_USER};
use crate::pki::revocation::revocations;
use crate::pki::sightings::{Sighting, Sightings};
use crate::raft::Consensus;
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{AccessRecord, Authority, PutAccess, UserCertificate, access_record, command};
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tls;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The pause after each batch of sightings, which limits the work that clients can cause.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The most files of the audit log that are read, and the most bytes of each. Rotation leaves less.
const MAX_AUDIT_FILES: u32 = 8;
const MAX_AUDIT_FILE_BYTES: u64 = 128 << 20;
/// The audit log's times are rounded down to this.
const AUDIT_RESOLUTION_MS: u64 = 1_000;

/// Records the certificates in `audit_log`, and then those that this member sees.
pub(crate) async fn run(
    consensus: Consensus,
    sightings: Arc<Sightings>,
    audit_log: PathBuf,
    cancel: CancellationToken,
) {
    let work = async {
        let is_ready =
            |state: &State| state.machine_version() >= USERS_VERSION && !authorities(state, Purpose::Client).is_empty();
        if consensus.subscribe().wait_for(|snapshot| is_ready(&snapshot.state)).await.is_err() {
            return;
        }
        let issued = spawn_blocking(move || read_audit_log(&audit_log)).await.unwrap_or_default();
        for line in issued {
            let certificate = line.to_record(&consensus.local_snapshot().state);
            while !store(&consensus, certificate.clone()).await {
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
        }
        loop {
            for sighting in sightings.take().await {
                let certificate = to_record(&consensus.local_snapshot().state, sighting.clone());
                if !store(&consensus, certificate).await {
                    sightings.add(sighting);
                }
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    };
    cancel.run_until_cancelled(work).await;
}

/// Returns the record of a certificate, or `None` if its CA is not trusted.
pub(crate) fn to_record(state: &State, sighting: Sighting) -> Option<UserCertificate> {
    let Sighting { user, groups, issuer, expires_at_ms, revocation_id } = sighting;
    let is_issuer = |authority: &Authority| {
        let chain = tls::parse_certificates(&authority.certificate_pem, "the CA").unwrap_or_default();
        // A CA's certificate is signed by itself.
        chain.first().is_some_and(|own| identity::issuer(own) == issuer)
    };
    let ca_generation = authorities(state, Purpose::Client).into_iter().find(is_issuer)?.generation;
    Some(UserCertificate { user, groups, ca_generation, expires_at_ms, revocation_id, made_by: String::new() })
}

/// Stores a record if it is new. Returns false if that should be tried again.
pub(crate) async fn store(consensus: &Consensus, certificate: Option<UserCertificate>) -> bool {
    // The built-in administrator is listed anyway.
    let Some(certificate) = certificate.filter(|certificate| certificate.user != ADMIN_USER) else { return true };
    if consensus.local_snapshot().state.machine_version() < USERS_VERSION {
        return false;
    }
    if !is_news(&consensus.local_snapshot().state, &certificate) {
        return true;
    }
    let record = Some(AccessRecord { kind: Some(access_record::Kind::UserCertificate(certificate)) });
    let put = command::Kind::PutAccess(PutAccess { record, create: false });
    // A rejection means that the records are full, which the list of users reports.
    consensus.propose(stamp(put, None)).await.is_ok()
}

/// A line of the audit log which says that a certificate was issued.
#[derive(Debug, PartialEq)]
struct Issued {
    user: String,
    groups: Vec<String>,
    at_ms: u64,
    by: String,
}

impl Issued {
    fn parse(text: &str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Line {
            time: String,
            identity: String,
            rpc: String,
            object: String,
            outcome: String,
        }
        // Most lines are about something else, and are not worth parsing.
        if !text.contains("IssueUser") {
            return None;
        }
        let line: Line = serde_json::from_str(text).ok()?;
        if line.rpc != "IssueUser" || line.outcome != "ok" {
            return None;
        }
        let (user, groups) = line.object.strip_prefix("user ")?.split_once(" groups ")?;
        let time: jiff::Timestamp = line.time.parse().ok()?;
        Some(Self {
            user: serde_json::from_str(user).ok()?,
            groups: serde_json::from_str(groups).ok()?,
            at_ms: time.as_millisecond().try_into().ok()?,
            by: line.identity,
        })
    }

    /// Returns a record without an expiry, or `None` if the certificate was revoked or its CA retired.
    fn to_record(&self, state: &State) -> Option<UserCertificate> {
        let subject = format!("user:{}", self.user);
        let revocation = revocations(state).find(|revocation| revocation.subject == subject);
        if revocation.is_some_and(|revocation| revocation.made_at_ms >= self.at_ms) {
            return None;
        }
        let existed = |authority: &Authority| authority.made_at_ms < self.at_ms + AUDIT_RESOLUTION_MS;
        let signer = authorities(state, Purpose::Client).into_iter().rfind(existed)?;
        Some(UserCertificate {
            user: self.user.clone(),
            groups: self.groups.clone(),
            ca_generation: signer.generation,
            expires_at_ms: 0,
            revocation_id: revocation.map(|revocation| revocation.id.clone()).unwrap_or_default(),
            made_by: self.by.clone(),
        })
    }
}

/// Returns the latest line for each user and its groups, from the log and its rotated files.
fn read_audit_log(path: &Path) -> Vec<Issued> {
    let rotated = (1..MAX_AUDIT_FILES).rev().map(|number| path.with_added_extension(number.to_string()));
    let mut latest = BTreeMap::new();
    // The log can also be a pipe or a terminal.
    for path in rotated.chain([path.to_owned()]).filter(|path| path.is_file()) {
        let Ok(file) = File::open(path) else { continue };
        let lines = BufReader::new(file.take(MAX_AUDIT_FILE_BYTES)).split(b'\n').map_while(Result::ok);
        for issued in lines.filter_map(|line| Issued::parse(str::from_utf8(&line).ok()?)) {
            let key = (issued.user.clone(), issued.groups.clone());
            if latest.len() < MAX_RECORDS_PER_KIND || latest.contains_key(&key) {
                latest.insert(key, issued);
            }
        }
    }
    latest.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_issued_certificates_among_other_and_damaged_lines() {
        let line = |second: u32, rpc: &str, user: &str, outcome: &str| {
            let (time, object) = (format!("1970-01-01T00:00:0{second}Z"), format!("user {user:?} groups [\"dev\"]"));
            let line = serde_json::json!({"time": time, "identity": "user:a", "rpc": rpc, "object": object, "outcome": outcome});
            format!("{line}\n").into_bytes()
        };
        let dir = tempfile::tempdir().unwrap();
        let rotated = [line(1, "IssueUser", "ann", "ok"), line(2, "IssueUser", "bob", "ok")];
        std::fs::write(dir.path().join("audit.log.1"), rotated.concat()).unwrap();
        let current = [
            b"{\"rpc\":\"IssueUser\xff\n".to_vec(),
            line(3, "IssueUser", "eve", "PermissionDenied"),
            line(4, "Apply", "IssueUser", "ok"),
            line(5, "IssueUser", "bob", "ok"),
        ];
        std::fs::write(dir.path().join("audit.log"), current.concat()).unwrap();

        let issued =
            |user: &str, at_ms| Issued { user: user.into(), groups: vec!["dev".into()], at_ms, by: "user:a".into() };
        assert_eq!(read_audit_log(&dir.path().join("audit.log")), [issued("ann", 1_000), issued("bob", 5_000)]);
    }
}
