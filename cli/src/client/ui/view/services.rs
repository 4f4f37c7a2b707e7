//! The list of Services, with its filters and the guide for an empty cluster.

use super::Context;
use super::components::{card, matches_all, table, with_code};
use crate::client::diagnosis::health::Health;
use crate::client::diagnosis::why::ServiceFacts;
use crate::client::diagnosis::why::nodes::{count_nodes, count_programmed};
use crate::client::model::objects::ServiceEntry;
use crate::client::model::services::ServiceRow;
use crate::client::plural::counted;
use crate::client::ui::route::{Page, Route};
use fairlead_proto::model::CLUSTER_IP_NONE;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use maud::{Html, html};

const TYPES: [&str; 4] = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"];
/// Maximum number of addresses, and of ports, in a row.
const MAX_PER_CELL: usize = 4;
/// Maximum number of namespaces in a drop-down list. With more, the name is typed.
const MAX_LISTED_NAMESPACES: usize = 200;
const WORKLOAD_EXAMPLE: &str = "\
sudo tee /etc/fairlead/workloads.d/web.yaml <<EOF
apiVersion: fairlead.io/v1
kind: Workload
name: web
ports: [8080]
readinessProbe: {tcpSocket: {port: 8080}}
EOF";

/// Renders the page.
pub fn render(context: &Context<'_>) -> Html {
    let (route, all) = (context.route, context.model.service_rows());
    let terms = route.search_terms();
    let allows = |filter: &str, value: &str| filter.is_empty() || filter.eq_ignore_ascii_case(value);
    let is_match = |row: &&ServiceRow| {
        allows(&route.namespace, row.namespace)
            && allows(&route.service_type, &row.entry.spec().r#type)
            && allows(&route.health, row.health.label())
            && matches_all(&row.entry.summary.search_text, &terms)
    };
    let matching: Vec<&ServiceRow> = all.iter().filter(is_match).collect();
    let (shown, pager) = context.paginate(&matching);
    let nodes = context.model.node_facts();
    let columns =
        ["State", "Service", "Namespace", "Type", "Address", "Ports", "Ready", "Programmed", "Conn/s", "Problem"];
    html! {
        h1 { "Services" }
        (context.search_form("Search by name, address or label", &filters(context)))
        (namespace_notice(context))
        (first_service_guide(context, &all))
        section #services .card {
            p #count .muted role="status" { (matching.len()) " of " (counted(all.len(), "Service")) }
            @if !shown.is_empty() {
                (table(&columns, &html! { @for service in shown { (row(context, service, &nodes)) } }))
            } @else if !all.is_empty() {
                p { "No Service matches. " a href=(Page::Services.path()) { "Clear the filters" } }
            }
            (pager)
            p #legend .muted.footnote {
                @if context.model.status.is_some() {
                    "The nodes send test connections to a sample of the Services. One that the sample leaves out is "
                    "shown as healthy if its objects pass their checks and the sample passed on every node. Its own "
                    "page tests it."
                } @else {
                    "Test connections need a cluster-wide role, so no Service is shown as healthy."
                }
            }
        }
    }
}

fn filters(context: &Context<'_>) -> Html {
    let Route { namespace, service_type, health, .. } = context.route;
    let mut namespaces: Vec<&str> = context.model.objects.namespaces.keys().map(String::as_str).collect();
    namespaces.extend(Some(namespace.as_str()).filter(|name| !name.is_empty() && !namespaces.contains(name)));
    let sees_all = context.model.scope.permissions.as_ref().is_some_and(|it| it.all_namespaces);
    let select = |name: &str, any: &str, current: &str, options: &[(&str, &str)]| {
        html! {
            select id={ "filter-" (name) } name=(name) aria-label=(name) {
                option value="" { (any) }
                @for (value, label) in options {
                    option id={ "option-" (name) "-" (value.replace(' ', "-")) } value=(value)
                        selected[current.eq_ignore_ascii_case(value)] { (label) }
                }
            }
        }
    };
    let values = Health::ALL.map(|state| state.label().to_lowercase());
    let states: Vec<_> = values.iter().zip(Health::ALL).map(|(value, state)| (value.as_str(), state.label())).collect();
    html! {
        @if sees_all && namespaces.len() <= MAX_LISTED_NAMESPACES {
            @let options: Vec<_> = namespaces.iter().map(|name| (*name, *name)).collect();
            (select("namespace", "All namespaces", namespace, &options))
        } @else {
            input #namespace-name name="namespace" value=(namespace) placeholder="Namespace (Enter)"
                aria-label="Namespace" maxlength="63" autocomplete="off" spellcheck="false";
        }
        (select("type", "All types", service_type, &TYPES.map(|name| (name, name))))
        (select("health", "All states", health, &states))
    }
}

fn row(context: &Context<'_>, service: &ServiceRow, nodes: &ServiceFacts) -> Html {
    let (spec, summary) = (service.entry.spec(), &service.entry.summary);
    let problem = context.model.service_problem(service);
    let ports = spec.ports.iter().map(|port| format!("{}/{}", port.port, port.protocol)).collect();
    let lines = |lines: Vec<String>| {
        html! {
            @for line in lines.iter().take(MAX_PER_CELL) { div .name.short { (line) } }
            @if lines.len() > MAX_PER_CELL { div { "+" (lines.len() - MAX_PER_CELL) } }
        }
    };
    html! {
        tr id={ "service-" (service.namespace) "/" (service.name) } {
            td { (context.health_badge(service.health)) }
            th scope="row" { a .name href=(Page::service(service.namespace, service.name).path()) { (service.name) } }
            td { div .name.short { (service.namespace) } }
            td { (spec.r#type) }
            td .mono { (lines(addresses(service.entry))) }
            td .mono { (lines(ports)) }
            @if spec.is_external_name() {
                td { "–" } td { "–" }
            } @else {
                td { (summary.ready) "/" (summary.total) }
                td { (count_programmed(nodes, summary.revision)) "/" (count_nodes(nodes)) }
            }
            @match service.figures {
                Some(figures) => td .rate { (crate::client::traffic::format_rate(figures.connections_per_second)) },
                None => td .rate { "–" },
            }
            td .wide { @if let Some(problem) = &problem { p .text { (problem.text) } } }
        }
        @if let Some(detail) = problem.as_ref().and_then(|problem| problem.details.first()) {
            tr .cause id={ "cause-" (service.namespace) "/" (service.name) } {
                td {} td .wide.muted colspan="9" { p { (detail) } }
            }
        }
    }
}

fn addresses(entry: &ServiceEntry) -> Vec<String> {
    let spec = entry.spec();
    let all = spec.cluster_ips.iter().chain(entry.load_balancer_addresses()).chain(&spec.external_ips);
    let all = all.chain([&spec.external_name]).filter(|address| !address.is_empty());
    all.map(|address| if address == CLUSTER_IP_NONE { "headless".to_owned() } else { address.clone() }).collect()
}

/// Says which namespaces are shown, unless all are, and why the one that the page names is not.
pub fn namespace_notice(context: &Context<'_>) -> Html {
    let Some(permissions) = context.model.scope.permissions.as_ref().filter(|it| !it.all_namespaces) else {
        return html! {};
    };
    let watched = permissions.watched();
    let denial = match context.route.named_namespace() {
        Some(namespace) => permissions.denial(namespace),
        None if watched.is_empty() => permissions.namespaces.keys().find_map(|name| permissions.denial(name)),
        None => None,
    };
    html! {
        @if let Some(reason) = denial { p #forbidden .card { strong { "Forbidden: " } (with_code(reason)) } }
        p #scope .muted {
            @if watched.is_empty() { "No namespace is shown." } @else { "Namespaces shown: " (watched.join(", ")) "." }
            " To add one that you may read, enter its name in the list of "
            a href=(Page::Services.path()) { "Services" } " or use " code { "fairlead ui -n NAMESPACE" } "."
        }
    }
}

/// Shows how to add a Service, if there is none besides the built-in one.
pub fn first_service_guide(context: &Context<'_>, services: &[ServiceRow]) -> Html {
    let is_empty = services.iter().all(|row| (row.namespace, row.name) == (DEFAULT_NAMESPACE, "kubernetes"));
    let watched = context.model.scope.permissions.iter().flat_map(|permissions| permissions.watched()).next();
    let Some(namespace) = watched.filter(|_| is_empty && context.is_live()) else { return html! {} };
    let (flag, workload) = match namespace {
        "" | DEFAULT_NAMESPACE => (String::new(), WORKLOAD_EXAMPLE.to_owned()),
        name => {
            (format!(" -n {name}"), WORKLOAD_EXAMPLE.replace("name: web", &format!("name: web\nnamespace: {name}")))
        }
    };
    let steps = html! {
        ol {
            // In this order, because the guide disappears as soon as the Service exists.
            li {
                p {
                    "On each node that runs the backend, register it as a pod. This one gets the label "
                    code { "app=web" } "."
                }
                pre { code { (workload) } }
            }
            li {
                p { "Create a Service that sends its port 80 to those pods. It appears here at once." }
                pre { code { "fairlead create service clusterip web --tcp 80:8080" (flag) } }
            }
        }
    };
    card("empty", "Add your first Service", &steps)
}
