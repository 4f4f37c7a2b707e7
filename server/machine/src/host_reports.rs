//! The command that stores a node's host report.

use crate::hosts::{reporting_node, with_report};
use crate::outcome::CommandResult;
use crate::transaction::Transaction;
use fairlead_proto::internal::v1::{Rejection, ReportHost};
use fairlead_proto::model::host;

/// Stores a report, unless a newer stream of the node has replaced the one that carried it.
pub(super) fn report_host(txn: &mut Transaction<'_>, command: &ReportHost) -> Result<CommandResult, Rejection> {
    let node = reporting_node(txn.state, &command.node, &command.stream, "host")?;
    let report = command.report.as_ref().map(host::normalize).unwrap_or_default();
    let node = with_report(txn.state, node, report, &txn.now());
    Ok(CommandResult::configured(txn.write(node.into()).is_some()))
}
