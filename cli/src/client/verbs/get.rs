//! The `get` command: prints objects as tables or in the format chosen with `-o`, once or as they change.

mod workloads;

use super::{sort, watch};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter, Selection};
use crate::client::files::Files;
use crate::client::kinds::{NODES, Resource};
use crate::client::local::{self, LocalNode};
use crate::client::output::{DisplayObject, Format, join_labels, print, sorted_pairs, str_at};
use crate::client::table::Aligner;
use crate::client::table::rows::{TableContext, cells, columns, remove_unknown_columns};
use crate::client::targets::Targets;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::v1::Kind;
use jiff::Timestamp;
use std::io::IsTerminal as _;

/// The wide columns that a terminal shows anyway. Piped output keeps kubectl's columns, because scripts count them.
const TERMINAL_COLUMNS: [(Kind, &str); 2] = [(Kind::Service, "ENDPOINTS"), (Kind::Pod, "NODE")];

/// Flags of `get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// Objects to show: KIND[,KIND] [NAME…] or KIND/NAME…
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(value_name = "KIND [NAME]")]
    targets: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Output format: wide, json, yaml, name, jsonpath=TEMPLATE, jsonpath-file=FILE, custom-columns=SPEC or
    /// custom-columns-file=FILE
    #[arg(short, long)]
    output: Option<String>,
    /// After listing the objects, watch for changes
    #[arg(short, long)]
    pub watch: bool,
    /// Watch for changes without listing the objects first
    #[arg(long)]
    pub watch_only: bool,
    /// When watching, also print the type of each event: ADDED, MODIFIED or DELETED
    #[arg(long)]
    pub output_watch_events: bool,
    /// List objects in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector; supports a=b, a!=b, a in (b,c), a and !a
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Field selector, such as metadata.name=web or spec.type=NodePort
    #[arg(long)]
    field_selector: Option<String>,
    /// Comma-separated label keys to show as extra columns
    #[arg(short = 'L', long, value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Show all labels as the last column
    #[arg(long)]
    show_labels: bool,
    /// Prefix each name with the object's kind
    #[arg(long)]
    show_kind: bool,
    /// Do not print column headers
    #[arg(long)]
    pub no_headers: bool,
    /// Sort by the field at this JSONPath, such as .metadata.name
    #[arg(long, value_name = "PATH")]
    sort_by: Option<String>,
    /// Number of objects to fetch per request; 0 fetches all at once
    #[arg(long, default_value_t = DEFAULT_CHUNK_SIZE)]
    chunk_size: u32,
    /// Show the named objects as they were at this cluster revision; see `fairlead history`
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Read one server's local state, which may be out of date; works without a quorum
    #[arg(long, conflicts_with_all = ["revision", "watch", "watch_only"])]
    stale: bool,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
}

/// Runs `get`.
///
/// # Errors
/// Fails if the flags conflict. Otherwise returns the failures of all objects that could not be read, after printing
/// the others.
pub async fn run(global: &GlobalOptions, args: &GetArgs) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    if let Some(names) = workloads::requested_names(&args.targets) {
        return workloads::run(global, args, &format, &names).await;
    }
    let mut targets = Targets::parse(&args.targets)?;
    if targets.is_empty() && args.files.filename.is_empty() {
        return Err(Failure::local(
            "Required resource not specified: see `fairlead api-resources` for the resource types",
        ));
    }
    let has_selector = args.selector.is_some() || args.field_selector.is_some();
    if !targets.named.is_empty() && has_selector {
        return Err(Failure::local("name cannot be provided when a selector is specified"));
    }
    if !targets.named.is_empty() && args.all_namespaces {
        return Err(Failure::local("a resource cannot be retrieved by name across all namespaces"));
    }
    if args.revision.is_some() && (targets.named.is_empty() || args.watch || args.watch_only) {
        return Err(Failure::local(
            "--revision requires an object name and cannot be combined with --watch or --watch-only",
        ));
    }
    let adds_nodes = args.targets == ["all"] && !has_selector && is_terminal_table(&format);
    if let Some(node) = LocalNode::open(global) {
        targets.types.extend(adds_nodes.then_some(&NODES));
        let needs_server = has_selector || args.watch || args.watch_only || args.revision.is_some();
        if needs_server || !args.files.filename.is_empty() {
            return Err(Failure::local("on a node, `get` only lists; for this, run it on a server or pass --config"));
        }
        eprintln!("This is what node {} knows; a server has all objects and fields.", node.name);
        let namespace = if args.all_namespaces { "" } else { &node.namespace };
        let (selected, context) = local::objects::select(&node, &targets, namespace).await?;
        return finish(args, Source::Node(context), &node.namespace, &format, &targets, selected).await;
    }
    let mut session = global.session()?;
    if args.stale {
        session.servers = session.servers.with_stale_reads();
    }
    if args.watch || args.watch_only {
        return watch::run(global, &session, &targets, args, &format).await;
    }
    let mut selected = if args.files.filename.is_empty() {
        session.select(&targets, &args.filter(&session)).await?
    } else {
        session.select_files(&args.files, "get").await?
    };
    if adds_nodes {
        match session.list(&NODES, &args.filter(&session)).await {
            Err(failure) if failure.is_forbidden() => {}
            nodes => selected.objects.extend(nodes?),
        }
    }
    finish(args, Source::Servers(&session), &session.namespace, &format, &targets, selected).await
}

fn is_terminal_table(format: &Format) -> bool {
    matches!(format, Format::Table { .. }) && std::io::stdout().is_terminal()
}

/// Where the columns come from that are not in the objects.
enum Source<'a> {
    Servers(&'a Session),
    Node(TableContext),
}

/// Prints the selected objects, and returns the failures.
async fn finish(
    args: &GetArgs,
    source: Source<'_>,
    namespace: &str,
    format: &Format,
    targets: &Targets,
    mut selected: Selection,
) -> Result<(), Failure> {
    if args.ignore_not_found {
        selected.failures.retain(|failure| !failure.is_not_found());
    }
    if let Some(path) = &args.sort_by {
        sort::by_path(path, &mut selected.objects)?;
    }
    let print_result = args.print(source, namespace, format, targets, &selected).await;
    print_result.and_then(|()| Failure::combine(selected.failures))
}

impl GetArgs {
    /// Returns the list filter that the flags describe.
    pub fn filter(&self, session: &Session) -> Filter {
        Filter {
            namespace: if self.all_namespaces { String::new() } else { session.namespace.clone() },
            labels: self.selector.clone().unwrap_or_default(),
            fields: self.field_selector.clone().unwrap_or_default(),
            chunk_size: self.chunk_size,
            revision: self.revision.unwrap_or(0),
        }
    }

    async fn print(
        &self,
        source: Source<'_>,
        namespace: &str,
        format: &Format,
        targets: &Targets,
        selected: &Selection,
    ) -> Result<(), Failure> {
        let single_object = targets.named.len() == 1;
        let Format::Table { wide } = *format else {
            if single_object && selected.objects.is_empty() {
                return Ok(());
            }
            if let (Format::Columns(columns), true) = (format, self.no_headers) {
                return print(&columns.render(&selected.objects, false).map_err(Failure::Local)?);
            }
            return format.print(&format.render(&selected.objects, single_object)?);
        };
        if selected.objects.is_empty() {
            if selected.failures.is_empty() && !self.ignore_not_found {
                let in_namespace =
                    !self.all_namespaces && targets.types.iter().any(|resource| resource.is_namespaced());
                let namespace_suffix = if in_namespace { format!(" in {namespace} namespace.") } else { String::new() };
                eprintln!("No resources found{namespace_suffix}");
            }
            return Ok(());
        }
        let is_terminal = is_terminal_table(format);
        let context = match source {
            Source::Servers(session) => {
                let mut context = session.fetch_table_context(&selected.objects, wide).await?;
                if is_terminal && !wide {
                    context.endpoints = session.count_endpoints(&selected.objects).await?;
                }
                context
            }
            Source::Node(context) => context,
        };
        let mut groups: Vec<(&'static Resource, Vec<&DisplayObject>)> = Vec::new();
        for object in &selected.objects {
            match groups.iter_mut().find(|(resource, _)| *resource == object.resource) {
                Some((_, group)) => group.push(object),
                None => groups.push((object.resource, vec![object])),
            }
        }
        // As in kubectl, a requested type counts even if it has no objects.
        let multiple_kinds = groups.len() > 1 || targets.types.len() > 1;
        let tables: Vec<String> = groups
            .iter()
            .map(|(resource, objects)| {
                // Without a server, a node knows only the addresses of the nodes, which are a wide column.
                let has_only_addresses = context.is_node_view && resource.kind == Kind::Node && context.nodes.is_none();
                let mut table = Table::new(resource, self, wide || has_only_addresses);
                table.with_kind |= multiple_kinds;
                // Today's endpoints would not belong to an earlier revision.
                table.with_terminal_columns = is_terminal && self.revision.is_none();
                let mut rows = table.header();
                rows.extend(objects.iter().map(|object| table.row(object, &context)));
                if context.is_node_view {
                    remove_unknown_columns(&mut rows, usize::from(!self.no_headers));
                }
                table.aligner.render(&rows)
            })
            .collect();
        print(&tables.join(if self.no_headers { "" } else { "\n" }))
    }
}

/// The table for one resource type.
pub struct Table<'a> {
    resource: &'static Resource,
    args: &'a GetArgs,
    wide: bool,
    with_kind: bool,
    with_terminal_columns: bool,
    /// Keeps column widths stable across the batches of a watch.
    pub aligner: Aligner,
}

impl<'a> Table<'a> {
    /// Creates an empty table.
    pub fn new(resource: &'static Resource, args: &'a GetArgs, wide: bool) -> Self {
        Self {
            resource,
            args,
            wide,
            with_kind: args.show_kind,
            with_terminal_columns: false,
            aligner: Aligner::default(),
        }
    }

    /// Returns the header row, or no rows with `--no-headers`.
    pub fn header(&self) -> Vec<Vec<String>> {
        if self.args.no_headers {
            return Vec::new();
        }
        let mut headers: Vec<String> = if self.with_namespace() { vec!["NAMESPACE".to_owned()] } else { Vec::new() };
        headers.extend(columns(self.resource).into_iter().filter(|column| self.shows(column)).map(|(title, _)| title));
        headers.extend(
            self.args.label_columns.iter().map(|label| label.rsplit('/').next().unwrap_or(label).to_uppercase()),
        );
        if self.args.show_labels {
            headers.push("LABELS".to_owned());
        }
        vec![headers]
    }

    /// Returns the row for one object.
    pub fn row(&self, object: &DisplayObject, context: &TableContext) -> Vec<String> {
        let value = &object.value;
        let mut row =
            if self.with_namespace() { vec![str_at(value, "/metadata/namespace").to_owned()] } else { Vec::new() };
        let all_cells = cells(self.resource, value, context, Timestamp::now());
        let mut visible_cells: Vec<String> = columns(self.resource)
            .iter()
            .zip(all_cells)
            .filter(|(column, _)| self.shows(column))
            .map(|(_, cell)| cell)
            .collect();
        if self.with_kind
            && let Some(first) = visible_cells
                .first_mut()
                .filter(|_| columns(self.resource).first().is_some_and(|(title, _)| *title == "NAME"))
        {
            *first = format!("{}/{first}", self.resource.prefix());
        }
        row.extend(visible_cells);
        let object_labels = value.pointer("/metadata/labels");
        for label in &self.args.label_columns {
            // kubectl leaves a missing label's cell empty.
            let found = sorted_pairs(object_labels).into_iter().find(|(key, _)| key == label);
            row.push(found.map_or_else(String::new, |(_, value)| value.to_owned()));
        }
        if self.args.show_labels {
            row.push(join_labels(object_labels));
        }
        row
    }

    fn shows(&self, (title, is_wide): &(String, bool)) -> bool {
        let is_added = self.with_terminal_columns && TERMINAL_COLUMNS.contains(&(self.resource.kind, title));
        self.wide || !is_wide || is_added
    }

    fn with_namespace(&self) -> bool {
        self.args.all_namespaces && self.resource.is_namespaced()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kinds::{NODES, SERVICES};
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: GetArgs,
    }

    fn render_table(resource: &'static Resource, flags: &[&str], wide: bool) -> String {
        let cli = TestCli::parse_from(["get", "svc"].iter().chain(flags));
        let spec = json!({"type": "ClusterIP", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "ports": [{"port": 80, "protocol": "TCP"}]});
        let object = |name: &str, labels| DisplayObject {
            resource,
            value: json!({"metadata": {"name": name, "namespace": "default", "labels": labels}, "spec": spec}),
        };
        let mut table = Table::new(resource, &cli.args, wide);
        let mut rows = table.header();
        rows.push(table.row(&object("web", json!({"app": "web", "b": "c"})), &TableContext::default()));
        rows.push(table.row(&object("plain", json!({})), &TableContext::default()));
        table.aligner.render(&rows)
    }

    #[test]
    fn renders_service_table() {
        assert_eq!(
            render_table(&SERVICES, &[], false),
            "NAME    TYPE        CLUSTER-IP   EXTERNAL-IP   PORT(S)   AGE\nweb     ClusterIP   10.96.0.10   <none>        80/TCP    <unknown>\nplain   ClusterIP   10.96.0.10   <none>        80/TCP    <unknown>\n"
        );
        assert_eq!(
            render_table(&SERVICES, &["--no-headers"], true),
            "web     ClusterIP   10.96.0.10   <none>   80/TCP   <unknown>   <none>   0/0   <unknown>\nplain   ClusterIP   10.96.0.10   <none>   80/TCP   <unknown>   <none>   0/0   <unknown>\n"
        );
    }

    #[test]
    fn orders_extra_columns_like_kubectl() {
        let text = render_table(&SERVICES, &["-A", "-L", "app,foo.io/bar", "--show-labels", "--show-kind"], false);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "NAMESPACE   NAME            TYPE        CLUSTER-IP   EXTERNAL-IP   PORT(S)   AGE         APP   BAR   LABELS"
        );
        assert_eq!(
            lines[1],
            "default     service/web     ClusterIP   10.96.0.10   <none>        80/TCP    <unknown>   web         app=web,b=c"
        );
        assert_eq!(
            lines[2],
            "default     service/plain   ClusterIP   10.96.0.10   <none>        80/TCP    <unknown>               <none>"
        );
        assert!(render_table(&NODES, &["-A"], false).starts_with("NAME    STATUS    ROLES"), "a node has no namespace");
    }
}
