//! The commands that store, delete and use access records.

pub(crate) mod users;

use crate::access::{AUTHORITY_PREFIX, MAX_RECORDS_PER_KIND, REVOCATION_PREFIX, access_key, token_key};
use crate::outcome;
use crate::outcome::CommandResult;
use crate::transaction::Transaction;
use crate::version::OPERATIONS_VERSION;
use fairlead_proto::internal::v1::{
    AccessRecord, DeleteAccess, JoinToken, PutAccess, Rejection, UseToken, access_record, rejection::Code,
};
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::WriteEffect;

/// Creates or replaces an access record.
pub(super) fn put(txn: &mut Transaction<'_>, put: &PutAccess) -> Result<CommandResult, Rejection> {
    let mut record = put.record.clone().unwrap_or_default();
    let key = access_key(&record).ok_or_else(|| outcome::invalid_command(&[Invalid::required("record", "")]))?;
    let old = txn.state.access_record(&key).cloned();
    if old.is_some() && put.create {
        return Err(rejection(Code::AlreadyExists, format!("{key} already exists")));
    }
    match &mut record.kind {
        // Replacing the certificates of a CA must not bring it back if it was retired in the meantime.
        Some(access_record::Kind::Authority(_))
            if old.is_none() && !put.create && txn.state.machine_version() >= OPERATIONS_VERSION =>
        {
            return Err(rejection(Code::NotFound, format!("{key} not found")));
        }
        Some(access_record::Kind::Revocation(revocation)) => {
            revocation.ca_generation = client_ca_generations(txn).last().copied().unwrap_or_default();
            if old.is_none() {
                make_space_for_revocation(txn)?;
            }
            users::forget_certificates(txn, &revocation.subject);
        }
        Some(access_record::Kind::UserCertificate(certificate)) => {
            if !users::is_news(txn.state, certificate) {
                return Ok(CommandResult::configured(false));
            }
            users::prepare_record(txn, certificate);
        }
        _ => {}
    }
    if old.as_deref() == Some(&record) {
        return Ok(CommandResult::configured(false));
    }
    let prefix = key.split_inclusive('/').next().unwrap_or_default();
    if old.is_none() && txn.state.access(prefix).count() >= MAX_RECORDS_PER_KIND {
        return Err(rejection(
            Code::Exhausted,
            format!(
                "the limit of {MAX_RECORDS_PER_KIND} access records with prefix {prefix} is reached; delete some first"
            ),
        ));
    }
    txn.put_access(&key, Some(record));
    Ok(CommandResult::effect(if old.is_some() { WriteEffect::Configured } else { WriteEffect::Created }))
}

/// Returns the trusted generations of the client CA, oldest first.
fn client_ca_generations(txn: &Transaction<'_>) -> Vec<u32> {
    let records = txn.state.access(&format!("{AUTHORITY_PREFIX}client/"));
    let generations = records.filter_map(|(_, record)| match &record.kind {
        Some(access_record::Kind::Authority(authority)) => Some(authority.generation),
        _ => None,
    });
    generations.collect()
}

/// At the limit, deletes the revocations whose certificates were all signed by CAs that have since been retired.
fn make_space_for_revocation(txn: &mut Transaction<'_>) -> Result<(), Rejection> {
    if txn.state.access(REVOCATION_PREFIX).count() < MAX_RECORDS_PER_KIND {
        return Ok(());
    }
    let oldest = client_ca_generations(txn).first().copied().unwrap_or_default();
    let is_obsolete = |record: &AccessRecord| match &record.kind {
        Some(access_record::Kind::Revocation(revocation)) => revocation.ca_generation < oldest,
        _ => false,
    };
    let records = txn.state.access(REVOCATION_PREFIX);
    let obsolete: Vec<String> = records.filter(|(_, record)| is_obsolete(record)).map(|(key, _)| key.clone()).collect();
    if obsolete.is_empty() {
        let message = format!(
            "the limit of {MAX_RECORDS_PER_KIND} revoked users and nodes is reached; to free it, run `fairlead cert rotate \
             client` and retire the older generations"
        );
        return Err(rejection(Code::Exhausted, message));
    }
    for key in obsolete {
        txn.put_access(&key, None);
    }
    Ok(())
}

/// Deletes an access record. The newest generation of a CA, which signs certificates, cannot be deleted.
pub(super) fn delete(txn: &mut Transaction<'_>, delete: &DeleteAccess) -> Result<CommandResult, Rejection> {
    if txn.state.access_record(&delete.key).is_none() {
        return Err(rejection(Code::NotFound, format!("{} not found", delete.key)));
    }
    if let Some((purpose, _)) = delete.key.strip_prefix(AUTHORITY_PREFIX).and_then(|rest| rest.split_once('/')) {
        let newest = txn.state.access(&format!("{AUTHORITY_PREFIX}{purpose}/")).last().map(|(key, _)| key.clone());
        if newest.as_deref() == Some(delete.key.as_str()) {
            return Err(rejection(
                Code::Forbidden,
                format!("cannot delete {}: it is the signing CA; run `fairlead cert rotate` first", delete.key),
            ));
        }
    }
    txn.put_access(&delete.key, None);
    Ok(CommandResult::effect(WriteEffect::Deleted))
}

/// Records a use of a join token and deletes the token if it is single-use.
///
/// If two clients use a single-use token concurrently, one is rejected, even if they contact different servers.
pub(super) fn use_token(txn: &mut Transaction<'_>, command: &UseToken) -> Result<CommandResult, Rejection> {
    let key = token_key(&command.id);
    let unknown_token =
        || rejection(Code::NotFound, "unknown join token; it may have been used already or deleted".to_owned());
    let record = txn.state.access_record(&key).ok_or_else(unknown_token)?;
    let Some(access_record::Kind::Token(token)) = &record.kind else {
        return Err(unknown_token());
    };
    if token.secret_hash != command.secret_hash {
        return Err(unknown_token());
    }
    let used = JoinToken { used_by: command.by.clone(), uses: token.uses.saturating_add(1), ..token.clone() };
    let is_reusable = !token.single_use;
    txn.put_access(&key, is_reusable.then_some(AccessRecord { kind: Some(access_record::Kind::Token(used)) }));
    Ok(CommandResult::configured(true))
}

fn rejection(code: Code, message: String) -> Rejection {
    Rejection { code: code as i32, message, causes: Vec::new(), key: None }
}
