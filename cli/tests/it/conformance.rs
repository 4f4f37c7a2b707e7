//! Records the results of running Kubernetes clients against Fairlead, and generates the compatibility table in
//! `docs/reference/kubernetes.md` from them.
//!
//! Each client's results are stored in `cli/tests/conformance/CLIENT.txt`. A run with different results fails, unless
//! `FAIRLEAD_WRITE_DOCS=1` is set, in which case it updates its file and the table.

use fairlead_testkit::generated;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Each client's file stem and column title.
pub const CLIENTS: [(&str, &str); 4] = [
    ("kubectl-1.34", "kubectl 1.34"),
    ("kubectl-1.20", "kubectl 1.20"),
    ("kube-rs", "kube-rs 5.0"),
    ("python", "Python 37.0"),
];

/// Each row's key in the result files and its title in the table.
pub const ROWS: [(&str, &str); 36] = [
    ("version", "`version`, `cluster-info`, `get --raw /readyz`"),
    ("discovery", "`api-resources`, `api-versions`; discovery, dynamic clients"),
    ("get", "`get` for one, several or all objects"),
    ("get -o", "`get -o wide`, `yaml`, `json`, `jsonpath`, `--sort-by`, `-L`; metadata-only responses"),
    ("get -l", "`get -l`, `--field-selector`"),
    ("get --chunk-size", "`get --chunk-size`; pagination at a consistent revision"),
    ("get -w", "`get -w`; watches and informers"),
    ("streaming list", "Streaming lists (`sendInitialEvents`)"),
    ("resume", "Resuming watches after a server restart"),
    ("relist", "Relisting after compaction"),
    ("slices", "`get endpointslices`; watching slices as kube-proxy does"),
    ("events", "`get events`, `events`; events written by clients"),
    ("leases", "`get leases`; Leases held by clients"),
    ("describe", "`describe`"),
    ("create", "`create`, including generated names and validation errors"),
    ("apply", "`apply`"),
    ("apply --prune", "`apply --prune`"),
    ("apply --server-side", "`apply --server-side`, conflicts, `--force-conflicts`"),
    ("--dry-run=server", "`--dry-run=server`"),
    ("diff", "`diff`"),
    ("replace", "`replace`, stale revisions"),
    ("edit", "`edit`"),
    ("patch", "`patch` (strategic merge)"),
    ("patch --type=merge", "`patch --type=merge`"),
    ("patch --type=json", "`patch --type=json`"),
    ("patch --subresource=status", "`patch --subresource=status`"),
    ("label", "`label`, `annotate`"),
    ("expose", "`expose`"),
    ("set", "`set selector`, `set image`"),
    ("wait", "`wait` for conditions, creation and deletion"),
    ("explain", "`explain`"),
    ("auth", "`auth can-i`; self-subject reviews"),
    ("scale", "`scale`"),
    ("rollout", "`rollout status`, `rollout restart`"),
    ("cordon", "`cordon`, `uncordon`"),
    ("delete", "`delete`, including by selector; preconditions and finalizers"),
];

const DOCUMENT: &str = "docs/reference/kubernetes.md";
const TABLE_START: &str =
    "<!-- The runs of cli/tests/it/{kubectl,kube_rs,python}.rs write this table: FAIRLEAD_WRITE_DOCS=1 -->\n";
const TABLE_END: &str = "<!-- end of the table -->\n";

/// One client's results: for each row that was tested, its differences from Kubernetes. An empty set means that the row
/// works.
#[derive(Default, Debug, PartialEq)]
pub struct ConformanceResults(BTreeMap<String, BTreeSet<String>>);

impl ConformanceResults {
    /// Records that `row` was tested. It counts as working unless a difference is recorded too.
    pub fn record_works(&mut self, row: &str) {
        assert!(
            ROWS.iter().any(|(name, _)| *name == row),
            "docs/reference/kubernetes.md has no row {row:?} (cli/tests/conformance)"
        );
        self.0.entry(row.to_owned()).or_default();
    }

    /// Records that `row` behaves differently from Kubernetes.
    pub fn record_difference(&mut self, row: &str, difference: &str) {
        self.record_works(row);
        self.0.get_mut(row).unwrap().insert(difference.to_owned());
    }

    /// Compares these results with those recorded for `client`, or overwrites them if `FAIRLEAD_WRITE_DOCS=1`.
    pub fn check_or_update(&self, client: &str) {
        assert!(CLIENTS.iter().any(|(file, _)| *file == client), "{client}");
        if !generated::should_write() {
            assert_eq!(
                self,
                &load_recorded(client),
                "results differ from the recorded run; set FAIRLEAD_WRITE_DOCS=1 to record this one"
            );
            return;
        }
        let mut text = String::new();
        for (name, _) in ROWS {
            let Some(differences) = self.0.get(name) else { continue };
            if differences.is_empty() {
                writeln!(text, "{name}: works").unwrap();
            }
            for difference in differences {
                writeln!(text, "{name}: differs: {difference}").unwrap();
            }
        }
        std::fs::write(results_path(client), text).unwrap();
        check_document();
    }
}

fn results_path(client: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/conformance/{client}.txt"))
}

fn load_recorded(client: &str) -> ConformanceResults {
    let mut results = ConformanceResults::default();
    let text = std::fs::read_to_string(results_path(client)).unwrap_or_default();
    for line in text.lines() {
        let (row, outcome) = line.split_once(": ").unwrap_or_else(|| panic!("{client}.txt: {line}"));
        match outcome.strip_prefix("differs: ") {
            Some(difference) => results.record_difference(row, difference),
            None => results.record_works(row),
        }
    }
    results
}

/// Renders the Markdown table, followed by the numbered differences that it refers to.
fn render_table(runs: &[(&str, ConformanceResults)]) -> String {
    let mut notes = Vec::<String>::new();
    let mut text = String::from("| |");
    for (title, _) in runs {
        write!(text, " {title} |").unwrap();
    }
    writeln!(text, "\n|---|{}", "---|".repeat(runs.len())).unwrap();
    for (name, title) in ROWS {
        write!(text, "| {title} |").unwrap();
        for (_, results) in runs {
            let cell = match results.0.get(name) {
                None => String::new(),
                Some(differences) if differences.is_empty() => "works".to_owned(),
                Some(differences) => {
                    let numbers = differences.iter().map(|difference| note_number(&mut notes, difference).to_string());
                    format!("differs: {}", numbers.collect::<Vec<_>>().join(", "))
                }
            };
            write!(text, " {cell} |").unwrap();
        }
        text.push('\n');
    }
    text.push('\n');
    for (index, note) in notes.iter().enumerate() {
        writeln!(text, "{}. {note}", index + 1).unwrap();
    }
    text
}

/// Returns the 1-based number of `difference` in `notes`, adding it if it is new.
fn note_number(notes: &mut Vec<String>, difference: &str) -> usize {
    if let Some(index) = notes.iter().position(|note| note == difference) {
        return index + 1;
    }
    notes.push(difference.to_owned());
    notes.len()
}

/// Checks that the table in `docs/reference/kubernetes.md` matches the recorded results, or rewrites it if
/// `FAIRLEAD_WRITE_DOCS=1`.
pub fn check_document() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(DOCUMENT);
    // Lock the file, because several clients' tests may finish concurrently.
    let lock = std::fs::File::open(&path).unwrap();
    lock.lock().unwrap();
    let document = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = document.split_once(TABLE_START).expect("the document has the table's start marker");
    let (_, after) = rest.split_once(TABLE_END).expect("the document has the table's end marker");
    let rendered = render_table(&CLIENTS.map(|(file, title)| (title, load_recorded(file))));
    generated::check_or_write(DOCUMENT, &format!("{before}{TABLE_START}{rendered}{TABLE_END}{after}"));
}
