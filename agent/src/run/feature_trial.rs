//! Finds out which features this host's `nft` and kernel cannot run, by checking the features' own rules.

use crate::kernel::keeper::{Table, TableFamily, TableId};
use crate::kernel::linux::run;
use crate::pods::network;
use crate::pods::policy;
use crate::services::shared_table;

/// Returns each feature whose rules this host refuses, with the error. It changes nothing, needs `CAP_NET_ADMIN`, and
/// blocks.
#[must_use]
pub fn unsupported_features() -> Vec<(&'static str, String)> {
    let counters = vec![(TableFamily::Ip, shared_table::sample_table())];
    let features = [
        ("traffic figures or fast ejection", counters),
        ("pod network", network::sample_tables()),
        ("network policies", policy::sample_tables()),
    ];
    let refused = |(feature, tables): (_, Vec<_>)| Some((feature, tables.iter().find_map(error_of)?));
    features.into_iter().filter_map(refused).collect()
}

fn error_of((family, table): &(TableFamily, Table)) -> Option<String> {
    let script = table.script(TableId { family: *family, name: "fairlead-check" });
    let error = run(None, "nft", &["--check", "--file", "-"], &script).err()?.to_string();
    // The further lines quote the rules.
    error.lines().next().map(str::to_owned)
}
