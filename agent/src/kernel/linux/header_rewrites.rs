//! Finds out whether nftables rules may change a packet's headers. Some kernels forbid that in a user namespace, and
//! reject the whole table of such a rule. NAT is not affected.

use super::{program, socket_buffers};
use crate::kernel::KernelError;
use std::sync::OnceLock;

const TRIAL: &str = "table ip fairlead-trial {\nchain trial {\nip ttl set 64\n}\n}\n";

/// Returns `false` if the kernel is known to forbid it. The first call in a user namespace runs `nft`, and blocks.
pub(crate) fn may_rewrite_headers() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    if let Some(answer) = ANSWER.get() {
        return *answer;
    }
    // Forcing a buffer's size takes the host's own privileges.
    let is_privileged = socket_buffers::unforced_send_buffer().is_none();
    if is_privileged {
        return *ANSWER.get_or_init(|| true);
    }
    match program::run(None, "nft", &["--check", "--file", "-"], TRIAL) {
        Ok(_) => *ANSWER.get_or_init(|| true),
        Err(KernelError::Failed { .. }) => *ANSWER.get_or_init(|| false),
        // `nft` is missing or hung, which says nothing about the kernel.
        Err(_) => true,
    }
}
