//! Tracks the virtual servers whose operations failed, and explains the failures.

use crate::kernel::KernelError;
use crate::plan::ipvs::{Element, Op, Set, VirtualServerId};
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::io;

/// The virtual servers that could not be created, and the first error of any server operation.
#[derive(Default)]
pub(super) struct FailedServers {
    pub(super) servers: BTreeSet<VirtualServerId>,
    pub(super) first_error: Option<KernelError>,
}

impl FailedServers {
    /// Returns whether `op` must be skipped because it would admit packets to, or depends on, a virtual server that
    /// could not be created.
    pub(super) fn blocks(&self, op: &Op) -> bool {
        match op {
            Op::Put { set: Set::Served, element, .. } => element
                .frontend()
                .is_some_and(|frontend| self.servers.contains(&VirtualServerId::from_frontend(frontend))),
            Op::Real { at: virtual_server, .. } | Op::Unreal { at: virtual_server, .. } => {
                self.servers.contains(virtual_server)
            }
            _ => false,
        }
    }

    /// Returns the operations that remove the set elements that `ops` added for the failed virtual servers.
    pub(super) fn rollback_ops(&self, ops: &[Op]) -> Vec<Op> {
        let belongs_to_failed = |element: &Element| {
            let frontend = element.frontend().map(VirtualServerId::from_frontend);
            let has_element_ip = |virtual_server: &VirtualServerId| matches!(virtual_server, VirtualServerId::Address(_, address) if *element == Element::Ip(address.ip()));
            frontend.is_some_and(|virtual_server| self.servers.contains(&virtual_server))
                || self.servers.iter().any(has_element_ip)
        };
        let removals = ops.iter().filter_map(|op| match op {
            Op::Put { set, element, .. } if belongs_to_failed(element) => {
                Some(Op::Remove { set: *set, element: *element })
            }
            _ => None,
        });
        if self.servers.is_empty() { Vec::new() } else { removals.collect() }
    }
}

/// Converts the first failure, if any, to an error that names its operation.
pub(super) fn check_failures(
    ops: &[Op],
    mut failures: impl Iterator<Item = (usize, io::Error)>,
) -> Result<(), KernelError> {
    match failures.next() {
        None => Ok(()),
        Some((index, source)) => {
            let operation = ops.get(index).map(ToString::to_string).unwrap_or_default();
            Err(KernelError::Netlink { what: operation, source })
        }
    }
}

pub(super) fn explain_missing_scheduler(op: &Op, error: io::Error) -> io::Error {
    match op {
        Op::Add { balance, .. } | Op::Edit { balance, .. } if error.raw_os_error() == Some(Errno::ENOENT as i32) => {
            let name = &balance.scheduler;
            io::Error::other(format!("this kernel has no scheduler {name} (module ip_vs_{name})"))
        }
        _ => error,
    }
}
