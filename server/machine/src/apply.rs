//! The entry point of the state machine: deduplicates an entry and dispatches its command.

use crate::applied::Applied;
use crate::delete::BUILTIN_NAMESPACES;
use crate::outcome::CommandResult;
use crate::state::State;
use crate::transaction::Transaction;
use crate::{
    access_commands, address_reports, dedupe, delete, host_reports, members, nodes, outages, outcome,
    pod_network_commands, put, version,
};
use fairlead_proto::internal::v1::{Entry, InitCluster, Rejection, command};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Namespace, NamespaceStatus, ObjectMeta, WriteEffect};

/// Applies one log entry to `state`.
///
/// This never fails. A command that cannot be executed yields an outcome with a rejection, and changes only the entry
/// count and the clock.
pub fn apply(state: &mut State, entry: Entry) -> Applied {
    apply_partial(state, entry).into_complete()
}

/// Like [`apply`], but the returned changes can be partial, so that its cost does not depend on the size of a Service.
/// See [`crate::Change`].
pub fn apply_partial(state: &mut State, entry: Entry) -> Applied {
    let Entry { at_ms, request_id, by, command, .. } = entry;
    state.count_entry(at_ms);
    if let Some((outcome, object)) = dedupe::check_request_id(state, request_id.as_ref()) {
        return Applied { outcome, object, ..Applied::default() };
    }
    let command = command.and_then(|command| command.kind);
    // Keep a copy for rollback. Cloning is cheap, but makes later writes copy the tree nodes that they change. A Put
    // needs no copy because it is rejected before it writes anything.
    let before = (!matches!(command, Some(command::Kind::Put(_)))).then(|| state.clone());
    let (old_version, old_rules) = (state.machine_version(), state.rules());
    let mut txn = Transaction::new(state);
    let mut applied = match execute(&mut txn, &by, command) {
        Ok(result) => {
            txn.upgrade_from(old_version, old_rules);
            txn.reconcile();
            let object = result.object.clone().map(|object| txn.with_addresses(object));
            let applied = txn.finish(&by.into());
            Applied { outcome: result.to_outcome(state.revision()), object, ..applied }
        }
        Err(rejection) => {
            debug_assert!(before.is_some() || txn.is_empty(), "a put wrote before it was rejected");
            if let Some(before) = before {
                *state = before;
            }
            Applied { outcome: outcome::rejected(state.revision(), rejection), ..Applied::default() }
        }
    };
    dedupe::cache_outcome(state, request_id.as_ref(), &applied.outcome, &mut applied.touched);
    applied
}

fn execute(txn: &mut Transaction<'_>, by: &str, command: Option<command::Kind>) -> Result<CommandResult, Rejection> {
    let (active_version, required_version) =
        (txn.state.machine_version(), command.as_ref().map_or(1, version::required_version));
    if required_version > active_version {
        let message = format!(
            "this request requires machine version {required_version}, but the cluster is at version {active_version}; \
                 upgrade fairlead on every member, and the version is raised automatically"
        );
        return Err(outcome::unsupported(&message));
    }
    let Some(command) = command else {
        return Err(outcome::unsupported("the command is empty or requires a newer version of fairlead"));
    };
    match command {
        command::Kind::Put(put) => put::put(txn, by, put),
        command::Kind::Delete(delete) => delete::delete(txn, &delete),
        command::Kind::ReportPods(report) => nodes::report_pods(txn, &report),
        command::Kind::ReportHost(report) => host_reports::report_host(txn, &report),
        command::Kind::ReportAddresses(report) => address_reports::report_addresses(txn, &report),
        command::Kind::ConfigurePodNetwork(request) => pod_network_commands::configure(txn, &request),
        command::Kind::ReleasePodRanges(request) => pod_network_commands::release(txn, &request.node),
        command::Kind::NodeUp(node_up) => nodes::node_up(txn, &node_up),
        command::Kind::ExpireNode(expire) => Ok(outages::expire_node(txn, &expire)),
        command::Kind::SetMember(set) => members::set(txn, &set),
        command::Kind::RemoveMember(remove) => members::remove(txn, &remove),
        command::Kind::SetDrained(set) => members::set_drained(txn, &set),
        command::Kind::SetMemberOverlaps(set) => members::set_overlaps(txn, &set),
        command::Kind::SetMachineVersion(set) => {
            Ok(CommandResult::configured(txn.state.raise_machine_version(set.version)))
        }
        command::Kind::InitCluster(init) => init_cluster(txn, &init),
        command::Kind::PutAccess(put) => access_commands::put(txn, &put),
        command::Kind::DeleteAccess(delete) => access_commands::delete(txn, &delete),
        command::Kind::DeleteUser(revocation) => access_commands::users::delete(txn, revocation),
        command::Kind::UseToken(use_token) => access_commands::use_token(txn, &use_token),
    }
}

/// Initializes the cluster. Only the first successful call has an effect: the cluster ID and ranges never change.
fn init_cluster(txn: &mut Transaction<'_>, init: &InitCluster) -> Result<CommandResult, Rejection> {
    if !txn.state.settings().cluster_id.is_empty() {
        return Ok(CommandResult::effect(WriteEffect::Unchanged));
    }
    txn.state.init(init).map_err(|causes| outcome::invalid_command(&causes))?;
    for (index, name) in BUILTIN_NAMESPACES.iter().enumerate() {
        if txn.state.has(&Key::new(Kind::Namespace, "", *name)) {
            continue;
        }
        let metadata = ObjectMeta {
            name: (*name).to_owned(),
            uid: init.uids.get(index).cloned().unwrap_or_default(),
            creation_timestamp: txn.now(),
            ..ObjectMeta::default()
        };
        let status = NamespaceStatus { phase: "Active".to_owned() };
        txn.write(Namespace { metadata: Some(metadata), status: Some(status), extra_json: String::new() }.into());
    }
    Ok(CommandResult::effect(WriteEffect::Created))
}
