//! Divides the limit on open files, so that clients cannot take those that storage needs.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The soft limit is raised to the hard one, but not beyond this. Every port has reached its own maximum by then.
const HIGHEST_LIMIT: u64 = 1 << 17;
const MAX_STORAGE_FILES: usize = 512;

/// A port that accepts connections.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Grpc,
    Rest,
    Peer,
    Metrics,
}

/// Raises the soft limit. Its usual value of 1,024 only protects programs that call `select`.
pub(crate) fn raise_limit() {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return };
    if let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard.min(HIGHEST_LIMIT).max(soft), hard) {
        tracing::warn!(%error, soft, "cannot raise the limit on open files");
    }
}

fn limit() -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(HIGHEST_LIMIT, |(soft, _)| soft);
    usize::try_from(soft.min(HIGHEST_LIMIT)).unwrap_or(usize::MAX)
}

/// Returns how many files RocksDB may keep open.
pub(crate) fn for_storage() -> usize {
    MAX_STORAGE_FILES.min(limit() / 4)
}

impl Port {
    /// Returns how many sockets this port may have. The ports share half of the limit. The rest is for storage, for DNS
    /// and for the connections that this member opens.
    pub(crate) fn sockets(self) -> usize {
        let percent = match self {
            Self::Grpc => 25,
            Self::Rest => 15,
            Self::Peer => 7,
            Self::Metrics => 3,
        };
        limit() * percent / 100
    }

    /// Returns how many connections it serves, at most `wanted`. The other sockets are for new connections, which make
    /// idle ones close.
    pub(crate) fn connections(self, wanted: usize) -> usize {
        wanted.min(self.sockets() * 3 / 4).max(1)
    }
}
