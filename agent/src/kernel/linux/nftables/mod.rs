//! The nftables backend. All state is read over netlink, and set elements are written over netlink. The fixed rules
//! change rarely and are written with `nft`.
//!
//! A chain is recognized by the kernel's encoding of its rules, recorded when it was written. The text that `nft`
//! prints is used only for a chain that this process did not write. If that text differs from the desired text, even
//! just in formatting, the chain is rewritten in one transaction and no state is lost.

mod listing;
pub(super) mod netlink;
mod text;

use crate::kernel::linux::conntrack::ConntrackCleaner;
use crate::kernel::linux::namespace::in_namespace;
use crate::kernel::linux::{program, starved};
use crate::kernel::{Kernel, KernelError, WatchCallback};
use crate::plan::nftables::set::family_name;
use crate::plan::nftables::structure::{PICKS, TABLE, affinity_map_names, feature_probe_ops};
use crate::plan::nftables::{Bytes, NftablesPlane, Observed, Op, Set, Structure, Table};
use crate::plan::{Desired, DiffStyle, Family, Plane as _};
use fairlead_proto::lock::MutexExt as _;
use netlink::{Edit, NftSocket, Watch};
use nix::errno::Errno;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Maximum passes to delete the session affinity entries of a removed endpoint. An entry added during one pass is found
/// by the next.
const MAX_PURGE_PASSES: usize = 8;

/// Lookups stop after this many have failed, and the remaining elements count as missing.
const MAX_FAILED_LOOKUPS: usize = 1_000;

/// How long a change may wait for a program that reads the rules. It is short, because it can delay a failover.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Pause between reads of the notification socket, whose buffer holds several thousand notifications.
const NOTIFICATION_PAUSE: Duration = Duration::from_millis(100);

/// The errors that a kernel without nftables returns.
const UNSUPPORTED: [Errno; 4] = [Errno::EINVAL, Errno::EOPNOTSUPP, Errno::EPROTONOSUPPORT, Errno::EAFNOSUPPORT];

/// The nftables [`Kernel`] of the host or of a network namespace.
pub struct Nftables {
    namespace: Option<PathBuf>,
    /// The socket for writes.
    writer: Mutex<Option<NftSocket>>,
    /// The netlink port ID of the write socket, which identifies our own changes in notifications.
    writer_port: Arc<AtomicU32>,
    /// A separate socket for reads, so that a long dump does not delay writes.
    reader: Mutex<Option<NftSocket>>,
    /// The text of each chain's rules, with the corresponding kernel encoding.
    known_chains: Mutex<BTreeMap<(Family, String), KnownChain>>,
    conntrack: ConntrackCleaner,
}

/// The ports of the endpoints that left their pools, by pool ID and address.
type RemovedEndpoints = BTreeMap<(u32, IpAddr), Vec<u16>>;

struct KnownChain {
    encoded: listing::Rules,
    rules: Vec<String>,
}

impl Nftables {
    /// Creates a backend for the network namespace whose file is at `namespace`, or for the process's own if `None`.
    #[must_use]
    pub fn new(namespace: Option<PathBuf>) -> Self {
        Self {
            namespace,
            writer: Mutex::default(),
            writer_port: Arc::default(),
            reader: Mutex::default(),
            known_chains: Mutex::default(),
            conntrack: ConntrackCleaner::default(),
        }
    }

    /// Checks that the kernel and `nft` accept Fairlead's rules. Changes nothing.
    ///
    /// # Errors
    /// Returns [`KernelError`] if `nft` is missing or rejects the rules.
    pub fn check(&self) -> Result<(), KernelError> {
        // Replace any existing table in the trial run: it may number its classes differently, which would conflict with
        // the feature probe's rules.
        let replace = |family| std::iter::once(Op::DropTable { family }).chain(feature_probe_ops(family));
        let ops: Vec<Op> = Family::ALL.into_iter().flat_map(replace).collect();
        self.nft(&["--check", "--file", "-"], &text::render_create_script(&ops)).map(|_| ())
    }

    /// Returns the families in which Fairlead's table exists.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the tables cannot be listed.
    pub fn families(&self) -> Result<Vec<Family>, KernelError> {
        self.families_with(TABLE)
    }

    /// Returns the families that have a table named `table`. A kernel without nftables has none.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the tables cannot be listed.
    pub fn families_with(&self, table: &str) -> Result<Vec<Family>, KernelError> {
        let mut families = Vec::new();
        for family in Family::ALL {
            match self.with_socket(&self.reader, None, |socket| listing::tables(socket, family)) {
                Ok(tables) => families.extend(tables.iter().any(|name| name == table).then_some(family)),
                Err(error) if UNSUPPORTED.iter().any(|errno| error.raw_os_error() == Some(*errno as i32)) => {}
                Err(source) => return Err(KernelError::Netlink { what: "listing tables".to_owned(), source }),
            }
        }
        Ok(families)
    }

    /// Returns the number of rules in a chain of any table; 0 if the chain does not exist.
    pub(crate) fn count_rules(&self, family: Family, table: &str, chain: &str) -> Result<usize, KernelError> {
        self.with_reader("listing rules", |socket| socket.count_rules(family, table, chain))
    }

    /// Returns whether the kernel supports nftables.
    #[must_use]
    pub fn is_supported(&self) -> bool {
        self.with_reader("listing tables", |socket| listing::tables(socket, Family::V4)).is_ok()
    }

    fn with_reader<T>(
        &self,
        operation: &str,
        work: impl FnOnce(&mut NftSocket) -> io::Result<T>,
    ) -> Result<T, KernelError> {
        self.with_socket(&self.reader, None, work)
            .map_err(|source| KernelError::Netlink { what: operation.to_owned(), source })
    }

    fn nft(&self, arguments: &[&str], input: &str) -> Result<String, KernelError> {
        program::run(self.namespace.as_deref(), "nft", arguments, input)
    }

    /// Runs a script as one transaction. In an unprivileged container, `nft` cannot send a large one, and the script
    /// runs in parts.
    fn run_script(&self, script: &str) -> Result<(), KernelError> {
        match self.nft(&["-f", "-"], script) {
            Err(error) if program::is_too_large(&error) => {
                let (first, second) = text::halve_script(script).ok_or(error)?;
                self.run_script(first)?;
                self.run_script(second)
            }
            result => result.map(drop),
        }
    }

    /// Lists the whole ruleset without elements.
    ///
    /// Listing a single table is slower: `nft` 1.0.6 then reads every element without printing it, and takes 2.4 s
    /// instead of 22 ms for 50,000 elements. One call covers both families, because every exit of `nft` blocks changes
    /// for about 20 ms while the kernel waits for earlier deletions.
    fn list_ruleset(&self) -> Result<String, KernelError> {
        self.nft(&["--terse", "list", "ruleset"], "")
    }

    /// Runs `work` with the write socket.
    fn with_writer<T>(&self, work: impl FnOnce(&mut NftSocket) -> io::Result<T>) -> io::Result<T> {
        self.with_socket(&self.writer, Some(&self.writer_port), work)
    }

    /// Runs `work` with the socket in `slot`, opening it if needed. If `work` fails, the socket is closed and the next
    /// call reopens it.
    fn with_socket<T>(
        &self,
        slot: &Mutex<Option<NftSocket>>,
        port: Option<&AtomicU32>,
        work: impl FnOnce(&mut NftSocket) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut slot = slot.locked();
        let mut socket = match slot.take() {
            Some(socket) => socket,
            None => {
                let opened = in_namespace(self.namespace.as_deref(), NftSocket::open);
                let socket = opened.map_err(io::Error::other)??;
                if let Some(port) = port {
                    port.store(socket.port()?, Ordering::Release);
                }
                socket
            }
        };
        let result = work(&mut socket)?;
        *slot = Some(socket);
        Ok(result)
    }

    fn commit(&self, family: Family, edits: &[Edit<'_>]) -> Result<(), KernelError> {
        self.with_writer(|socket| socket.commit_in_batches(family, edits))
            .map_err(|source| commit_error(family, edits, source))
    }

    fn write_elements(&self, family: Family, ops: &[Op]) -> Result<(), KernelError> {
        let names: BTreeMap<Set, String> = ops.iter().filter_map(set_of).map(|set| (set, set.name())).collect();
        let mut edits = Vec::new();
        let mut removals = Vec::new();
        let mut deferred_removals = Vec::new();
        for op in ops {
            match op {
                Op::Put { family: op_family, set, key, data, replaces } if *op_family == family => {
                    let edit = Edit { set: &names[set], key: key.as_slice(), data: data.as_slice(), remove: false };
                    if *replaces {
                        edits.push(Edit { remove: true, ..edit });
                    }
                    edits.push(edit);
                }
                Op::Remove { family: op_family, set, key } if *op_family == family => {
                    let edit = Edit { set: &names[set], key: key.as_slice(), data: &[], remove: true };
                    if set.is_removed_last() { deferred_removals.push(edit) } else { removals.push(edit) }
                }
                _ => {}
            }
        }
        edits.append(&mut removals);
        self.commit(family, &edits)?;
        self.commit(family, &deferred_removals)
    }

    /// Deletes the session affinity entries that point to removed endpoints, repeating until none is found or
    /// [`MAX_PURGE_PASSES`] is reached.
    fn purge_affinity(&self, ops: &[Op]) -> Result<(), KernelError> {
        let mut removed_endpoints: BTreeMap<(Family, u32), RemovedEndpoints> = BTreeMap::new();
        for op in ops {
            if let Op::Purge { family, seconds, pool, endpoint } = op {
                let endpoints = removed_endpoints.entry((*family, *seconds)).or_default();
                endpoints.entry((*pool, endpoint.ip())).or_default().push(endpoint.port());
            }
        }
        for ((family, seconds), removed_endpoints) in removed_endpoints {
            let mut left = 0;
            for _ in 0..MAX_PURGE_PASSES {
                left = self.purge_affinity_once(family, seconds, &removed_endpoints)?;
                if left == 0 {
                    break;
                }
            }
            if left > 0 {
                tracing::warn!(
                    left,
                    seconds,
                    "session affinity entries for a removed endpoint keep appearing; affected clients stay on \
                         it until their entries expire"
                );
            }
        }
        Ok(())
    }

    fn purge_affinity_once(
        &self,
        family: Family,
        seconds: u32,
        removed_endpoints: &RemovedEndpoints,
    ) -> Result<usize, KernelError> {
        let [addresses, ports] = affinity_map_names(seconds);
        let dumped = self.with_writer(|socket| Ok((socket.dump(family, &addresses)?, socket.dump(family, &ports)?)));
        let (clients, client_ports) =
            dumped.map_err(|source| KernelError::Netlink { what: addresses.clone(), source })?;
        let port_by_client: BTreeMap<&[u8], &[u8]> =
            client_ports.iter().map(|element| (element.key.as_slice(), element.data.as_slice())).collect();
        let stale = clients.iter().filter(|client| {
            let (key, data) = (Bytes::from_kernel(&client.key), Bytes::from_kernel(&client.data));
            let ports = key.number_at(0).zip(data.to_address(family, 0)).and_then(|key| removed_endpoints.get(&key));
            let recorded = port_by_client.get(client.key.as_slice());
            ports.into_iter().flatten().any(|port| recorded.is_none_or(|bytes| bytes.starts_with(&port.to_be_bytes())))
        });
        let mut count = 0;
        for client in stale {
            count += 1;
            for set in [&addresses, &ports] {
                let edit = Edit { set, key: &client.key, data: &[], remove: true };
                match self.with_writer(|socket| socket.commit(family, &[edit])) {
                    // The entry has expired in the meantime.
                    Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => {}
                    result => result.map_err(|source| commit_error(family, &[edit], source))?,
                }
            }
        }
        Ok(count)
    }

    /// Records the kernel's encoding of the chains that were just written.
    fn record_chains(&self, ops: &[Op]) -> Result<(), KernelError> {
        let mut listed = BTreeMap::new();
        for op in ops {
            let Op::Chain { family, name, lines } = op else {
                continue;
            };
            if !listed.contains_key(family) {
                let chains = self.with_writer(|socket| listing::chains(socket, *family));
                let operation = "listing chains".to_owned();
                listed.insert(*family, chains.map_err(|source| KernelError::Netlink { what: operation, source })?);
            }
            let rules = text::rules(lines);
            let chain = listed.get_mut(family).and_then(|chains| chains.remove(name));
            if let Some(chain) = chain.filter(|chain| chain.rules.len() == rules.len()) {
                let known = KnownChain { encoded: chain.rules, rules: rules.to_vec() };
                self.known_chains.locked().insert((*family, name.clone()), known);
            }
        }
        Ok(())
    }

    /// Reads sets and chains. `printed` is called only if a chain's encoding is not recognized.
    fn observe_structure(
        &self,
        family: Family,
        printed: impl FnOnce() -> Option<Structure>,
    ) -> Result<Structure, KernelError> {
        let printed = LazyCell::new(|| printed().unwrap_or_default());
        let sets = self.with_reader("listing sets", |socket| listing::sets(socket, family))?;
        let mut structure = Structure { sets, ..Structure::default() };
        for (name, chain) in self.with_reader("listing chains", |socket| listing::chains(socket, family))? {
            let key = (family, name.clone());
            let is_same = |known: &&KnownChain| known.encoded == chain.rules;
            let known = self.known_chains.locked().get(&key).filter(is_same).map(|known| known.rules.clone());
            let rules = known.unwrap_or_else(|| match printed.chains.get(&name) {
                Some(lines) => {
                    let rules = text::rules(lines).to_vec();
                    let known = KnownChain { encoded: chain.rules, rules: rules.clone() };
                    self.known_chains.locked().entry(key).or_insert(known);
                    rules
                }
                None => vec!["# a rule that nft cannot list".to_owned(); chain.rules.len()],
            });
            structure.chains.insert(name, chain.hook.into_iter().chain(rules).collect());
        }
        self.known_chains
            .locked()
            .retain(|(chain_family, name), _| *chain_family != family || structure.chains.contains_key(name));
        Ok(structure)
    }

    /// Executes `ops` in three steps: creates tables, sets and chains, updates elements, and deletes sets and chains.
    fn execute_ops(&self, ops: &[Op]) -> Result<(), KernelError> {
        let create_script = text::render_create_script(ops);
        if !create_script.is_empty() {
            self.run_script(&create_script)?;
            self.record_chains(ops)?;
        }
        // The script has filled a rebuilt table in the same transaction, so that no packet sees its sets empty.
        for family in Family::ALL.into_iter().filter(|family| !text::is_rebuilt(ops, *family)) {
            self.write_elements(family, ops)?;
        }
        let delete_script = text::render_delete_script(ops);
        if !delete_script.is_empty() {
            self.run_script(&delete_script)?;
        }
        Ok(())
    }

    /// Reads the elements of a table whose structure was listed.
    fn observe_table(&self, family: Family, mut structure: Structure) -> Result<Table, KernelError> {
        let dump = |name: &str| match self.with_socket(&self.reader, None, |socket| socket.dump(family, name)) {
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(Vec::new()),
            result => result.map_err(|source| KernelError::Netlink { what: name.to_owned(), source }),
        };
        let mut table = Table::default();
        for set in structure.sets.keys().filter_map(|name| Set::from_name(name)) {
            let dumped = dump(&set.name())?;
            table.elements.extend(
                dumped
                    .iter()
                    .map(|element| ((set, Bytes::from_kernel(&element.key)), Bytes::from_kernel(&element.data))),
            );
        }
        for pick in dump(PICKS)? {
            let class = Bytes::from_kernel(&pick.key).number_at(0).unwrap_or_default()
                >> crate::plan::nftables::set::CLASS_SHIFT;
            structure.picks.insert(u16::try_from(class).unwrap_or_default(), pick.chain);
        }
        table.structure = structure;
        Ok(table)
    }

    /// Looks up the elements that `repairs` would add. Returns the operations that stand for those that exist.
    fn look_up_missing(&self, repairs: &[Op]) -> Vec<Op> {
        let (mut existing, mut failed) = (Vec::new(), 0);
        for op in repairs {
            let Op::Put { family, set, key, replaces: false, .. } = op else { continue };
            match self.with_socket(&self.reader, None, |socket| socket.look_up(*family, &set.name(), key.as_slice())) {
                Ok(Some(data)) => {
                    let data = Bytes::from_kernel(&data);
                    existing.push(Op::Put { family: *family, set: *set, key: key.clone(), data, replaces: false });
                }
                Ok(None) | Err(_) => failed += 1,
            }
            if failed == MAX_FAILED_LOOKUPS {
                break;
            }
        }
        existing
    }
}

impl Kernel<NftablesPlane> for Nftables {
    fn mode(&self) -> &'static str {
        "nftables"
    }

    fn observe(&self) -> Result<Observed, KernelError> {
        let mut observed = Observed::default();
        let ruleset = LazyCell::new(|| {
            self.list_ruleset()
                .inspect_err(|error| tracing::warn!(%error, "nft cannot list the rules"))
                .unwrap_or_default()
        });
        for family in self.families()? {
            let structure = self.observe_structure(family, || text::parse_table(&ruleset, family))?;
            observed.tables.insert(family, self.observe_table(family, structure)?);
        }
        Ok(observed)
    }

    fn find_drift(&self, observed: &mut Observed, desired: &Desired<NftablesPlane>) -> Vec<Op> {
        let repairs = NftablesPlane::diff(observed, desired, DiffStyle::Edit);
        // A table that is to be created or replaced needs all its elements.
        let creates_table = repairs.iter().any(|op| matches!(op, Op::Table { .. }));
        let skipped = if creates_table { Vec::new() } else { self.look_up_missing(&repairs) };
        if skipped.is_empty() {
            return repairs;
        }
        observed.replay(&skipped);
        NftablesPlane::diff(observed, desired, DiffStyle::Edit)
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        self.conntrack.protect_endpoints(ops.iter().filter_map(served_endpoint));
        if ops.iter().any(|op| !matches!(op, Op::Forget(_))) {
            starved::wait_before_change(MAX_PAUSE);
        }
        let result = self.execute_ops(ops);
        // Purge even after a failure: the next diff will not report these clients and flows again for the operations
        // that succeeded.
        let purged = self.purge_affinity(ops);
        let flows: Vec<_> =
            ops.iter().filter_map(|op| if let Op::Forget(flows) = op { Some(flows.clone()) } else { None }).collect();
        self.conntrack.schedule_deletion(self.namespace.as_deref(), flows);
        result.and(purged)
    }

    fn watch(&self, mut callback: WatchCallback) -> Result<bool, KernelError> {
        let watch_error = |source| KernelError::Netlink { what: "subscribing to nftables changes".to_owned(), source };
        let watch = in_namespace(self.namespace.as_deref(), Watch::open)?.map_err(watch_error)?;
        let port = self.writer_port.clone();
        let listen = move || {
            let (mut keep_watching, mut filtered_port) = (true, 0);
            while keep_watching {
                let own_port = port.load(Ordering::Acquire);
                if own_port != filtered_port {
                    filtered_port = own_port;
                    if let Err(error) = watch.ignore_port(own_port) {
                        tracing::debug!(%error, "failed to filter out nftables notifications for the agent's own changes");
                    }
                }
                let started = Instant::now();
                match watch.wait_for_drift(|sender| sender == port.load(Ordering::Acquire)) {
                    Ok(changed) => keep_watching = callback(changed),
                    Err(error) => {
                        tracing::error!(%error, "failed to receive nftables notifications; relying on periodic drift checks");
                        return;
                    }
                }
                // Handle a burst of notifications in one wakeup.
                std::thread::sleep(NOTIFICATION_PAUSE.saturating_sub(started.elapsed()));
            }
        };
        std::thread::Builder::new().name("nftables-watch".into()).spawn(listen).map_err(watch_error)?;
        Ok(true)
    }
}

/// Returns the endpoint that may receive new flows once `op` is applied.
fn served_endpoint(op: &Op) -> Option<SocketAddr> {
    match op {
        Op::Put { family, set: Set::Endpoints(_), data, .. } => data.to_endpoint(*family),
        _ => None,
    }
}

fn set_of(op: &Op) -> Option<Set> {
    match op {
        Op::Put { set, .. } | Op::Remove { set, .. } => Some(*set),
        _ => None,
    }
}

fn commit_error(family: Family, edits: &[Edit<'_>], source: io::Error) -> KernelError {
    let sets: std::collections::BTreeSet<&str> = edits.iter().map(|edit| edit.set).collect();
    let operation = format!("{} {TABLE}: {}", family_name(family), sets.into_iter().collect::<Vec<_>>().join(", "));
    KernelError::Netlink { what: operation, source }
}
