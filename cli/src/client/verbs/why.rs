//! The `why` command: collects the state of a Service and the nodes, and explains why the Service does not work.

mod host;
mod query;
mod subject;

use crate::client::Session;
use crate::client::diagnosis::check::addresses::{PROBING_POLL_INTERVAL, PROBING_TIMEOUT, is_probing};
use crate::client::diagnosis::check::node_facts::{PROGRAMMED_TIMEOUT, judge_exposure, test_paths};
use crate::client::diagnosis::exposure::{self, Exposure, is_exposed};
use crate::client::diagnosis::findings::{Finding, Level, TextOrJson, any_wrong};
use crate::client::diagnosis::health::Health;
use crate::client::diagnosis::policy;
use crate::client::diagnosis::why::nodes::outage;
use crate::client::diagnosis::why::verdict;
use crate::client::diagnosis::why::{Diagnosis, ServiceFacts, diagnose_missing_quorum, diagnose_service};
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::{Resource, SERVICES};
use crate::client::local::{self, LocalNode};
use crate::client::output::print;
use crate::client::quorum::describe_missing_quorum;
use crate::console::escape_line;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::model::traffic::MAX_WINDOW_SECONDS;
use fairlead_proto::v1::{
    DataplaneRequest, ExplainPolicyRequest, ExposureQuery, GetTrafficRequest, Kind, ListDenialsRequest, Object,
    PolicyTarget, ResolveQuery, Service, TrafficReport,
};
use serde_json::{Value, json};
use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use subject::Subject;
use tokio::time::{Instant, sleep};

/// How long the first read may take before a lost quorum counts as its cause. An election takes less.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags of `why`.
#[derive(Args, Debug)]
pub struct WhyArgs {
    /// A Service as NAME, NAMESPACE/NAME, NAME:PORT, DNS name, address or URL, or a host as its name or address. Put
    /// `service` or `host` first if both have the name
    #[arg(value_name = "[KIND] NAME", required = true, num_args = 1..=2)]
    subject: Vec<String>,
    /// Also say which NetworkPolicies and firewall rules allow or deny this client: a pod as NAMESPACE/NAME, a node name or an IP address
    #[arg(long, value_name = "CLIENT")]
    from: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Runs `why`.
///
/// # Errors
/// Fails if no server responds. Returns [`Failure::Silent`] if the diagnosis finds a problem.
pub async fn run(global: &GlobalOptions, args: &WhyArgs) -> Result<(), Failure> {
    let (named, port) = match subject::find(global, &args.subject).await? {
        Subject::Host(name) => return host::run(global, args, &name).await,
        Subject::Service { namespace, name, port } => {
            (ServiceFacts { namespace, name, ..ServiceFacts::default() }, port)
        }
    };
    let (facts, mut diagnosis) = if let Some(node) = LocalNode::open(global).filter(|_| args.from.is_none()) {
        let mut facts = named;
        let diagnosis = local::why::diagnose(&node, &mut facts).await;
        (facts, diagnosis)
    } else {
        let session = global.session()?;
        let (facts, mut diagnosis) = diagnose(&session, named).await?;
        if let Some(finding) = examine_firewalls(&session, &facts, args.from.as_deref()).await {
            if finding.level == Level::Wrong && !any_wrong(diagnosis.findings.iter()) {
                diagnosis.next_command.clone_from(&finding.hint);
            }
            diagnosis.findings.push(finding);
        }
        examine_policies(&session, &facts, args.from.as_deref(), &mut diagnosis).await?;
        (facts, diagnosis)
    };
    subject::check_port(&facts, port, &mut diagnosis);
    print(&args.output.render_with(|| render_text(&facts, &diagnosis), || to_json(&facts, &diagnosis))?)?;
    if any_wrong(diagnosis.findings.iter()) { Err(Failure::Silent) } else { Ok(()) }
}

/// Completes `facts`, which have the Service's name, and returns them with the diagnosis.
async fn diagnose(session: &Session, mut facts: ServiceFacts) -> Result<(ServiceFacts, Diagnosis), Failure> {
    let service = tokio::select! {
        service = get_settled_service(session, &facts.namespace, &facts.name) => Ok(service?),
        reason = wait_for_missing_quorum(session) => Err(reason),
    };
    let diagnosis = match service {
        Ok(service) => {
            let count = count_clients(session, facts.namespace.clone(), facts.name.clone());
            let (collected, clients) = tokio::join!(collect_facts(session, ServiceFacts { service, ..facts }), count);
            facts = ServiceFacts { clients, ..collected? };
            diagnose_service(&facts)
        }
        Err(reason) => diagnose_missing_quorum(&reason),
    };
    Ok((facts, diagnosis))
}

/// Asks the nodes who gets in from outside or, with a `client`, whether that one does.
async fn ask_exposure(session: &Session, facts: &ServiceFacts, client: Option<IpAddr>) -> Option<Exposure> {
    let service = facts.service.as_ref().filter(|_| facts.hidden_nodes.is_none())?;
    if client.is_none() && !is_exposed(service) {
        return None;
    }
    let client = client.map(|address| address.to_string()).unwrap_or_default();
    let query = ExposureQuery { services: vec![facts.path()], client, ..ExposureQuery::default() };
    Some(judge_exposure(&session.servers, exposure::request(query), &facts.nodes).await)
}

/// Says where the hosts' firewalls stop `client`, if that is an address outside the cluster.
async fn examine_firewalls(session: &Session, facts: &ServiceFacts, client: Option<&str>) -> Option<Finding> {
    let client: IpAddr = client?.parse().ok()?;
    ask_exposure(session, facts, Some(client)).await?.explain_client(facts.service.as_ref()?, client)
}

/// Adds what the NetworkPolicies mean for the Service.
async fn examine_policies(
    session: &Session,
    facts: &ServiceFacts,
    client: Option<&str>,
    diagnosis: &mut Diagnosis,
) -> Result<(), Failure> {
    if facts.endpoints.is_none() {
        return Ok(());
    }
    let (access, status) = tokio::join!(examine_access(session, facts, client), session.servers.policy_status());
    let (access, status) = (access?, status.unwrap_or_default());
    if any_wrong(access.iter()) && !any_wrong(diagnosis.findings.iter()) {
        diagnosis.next_command = format!("fairlead get networkpolicies -n {}", facts.namespace);
    }
    diagnosis.findings.extend([access, policy::evaluate_selectors(&status, &facts.namespace)].concat());
    policy::add_lost_stamps(diagnosis, facts, &status);
    Ok(())
}

/// Says whether `client` may reach the endpoints or, without a client, whose connections were dropped lately.
async fn examine_access(
    session: &Session,
    facts: &ServiceFacts,
    client: Option<&str>,
) -> Result<Vec<Finding>, Failure> {
    let Some(record) = &facts.endpoints else { return Ok(Vec::new()) };
    let Some(client) = client else {
        let (namespace, service) = (facts.namespace.clone(), facts.name.clone());
        let report =
            session.servers.denials(ListDenialsRequest { namespace, service, since_seconds: MAX_WINDOW_SECONDS });
        return Ok(report.await.iter().filter_map(policy::evaluate_denials).collect());
    };
    let is_in_family =
        |ip: &IpAddr| client.parse::<IpAddr>().ok().is_none_or(|client| client.is_ipv4() == ip.is_ipv4());
    let mut targets = Vec::new();
    for endpoint in &record.endpoints {
        let Some(ip) = endpoint.address.parse().ok().filter(is_in_family) else { continue };
        for port in &endpoint.ports {
            let address = SocketAddr::new(ip, u16::try_from(port.port).unwrap_or_default()).to_string();
            targets.push(PolicyTarget { address, protocol: port.protocol.clone() });
        }
    }
    let request = ExplainPolicyRequest { client: client.to_owned(), targets, node: String::new() };
    Ok(policy::evaluate_client(client, &session.servers.explain_policy(request).await?))
}

/// Gets the Service, after a short wait if its LoadBalancer address is still being probed.
async fn get_settled_service(session: &Session, namespace: &str, name: &str) -> Result<Option<Service>, Failure> {
    let deadline = Instant::now() + PROBING_TIMEOUT;
    loop {
        let object = none_if_not_found(session.get_object(&Key::new(Kind::Service, namespace, name)).await)?;
        let service = object.as_ref().and_then(Object::as_service);
        if !service.is_some_and(is_probing) || Instant::now() >= deadline {
            return Ok(service.cloned());
        }
        sleep(PROBING_POLL_INTERVAL).await;
    }
}

/// Returns why the servers have no quorum, once that is known. Otherwise a read would wait for its whole timeout.
async fn wait_for_missing_quorum(session: &Session) -> String {
    loop {
        sleep(QUORUM_TIMEOUT).await;
        match session.servers.status().await.map(|status| describe_missing_quorum(&status)) {
            Ok(Some(reason)) => return reason,
            // Servers write every denied request to their audit log.
            Err(failure) if failure.is_forbidden() => std::future::pending::<()>().await,
            _ => {}
        }
    }
}

/// Returns the connections of a Service's clients. Older servers cannot tell, and the diagnosis works without them.
async fn count_clients(session: &Session, namespace: String, service: String) -> Option<Arc<TrafficReport>> {
    let request = GetTrafficRequest { namespace, service, window_seconds: MAX_WINDOW_SECONDS };
    session.servers.traffic(request).await.ok().map(Arc::new)
}

/// Completes `facts`, which have the name and the Service.
async fn collect_facts(session: &Session, mut facts: ServiceFacts) -> Result<ServiceFacts, Failure> {
    let (namespace, name) = (&*facts.namespace.clone(), &*facts.name.clone());
    if facts.service.is_none() {
        let services = match session.list_stored(&SERVICES, &unfiltered("")).await {
            Err(failure) if failure.is_forbidden() => session.list_stored(&SERVICES, &unfiltered(namespace)).await?,
            result => result?,
        };
        facts.other_services = services
            .iter()
            .map(|object| format!("{}/{}", object.metadata().namespace, object.metadata().name))
            .collect();
        return Ok(facts);
    }
    let pods = session.list_stored(Resource::from_kind(Kind::Pod), &unfiltered(namespace)).await?;
    facts.pods = pods.iter().filter_map(Object::as_pod).cloned().map(Arc::new).collect();
    facts.inactive = session.servers.inactive_workloads(namespace).await?.workloads.into_iter().map(Arc::new).collect();
    for kind in [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet] {
        // Older servers do not know these kinds.
        let objects = session.list_stored(Resource::from_kind(kind), &unfiltered(namespace)).await.unwrap_or_default();
        facts.apps.extend(objects.iter().map(manifest::render).map(Arc::new));
    }
    let get_endpoints = async || -> Result<_, Failure> {
        let object = none_if_not_found(session.get_object(&Key::new(Kind::Endpoints, namespace, name)).await)?;
        Ok(object.as_ref().and_then(Object::as_endpoints).cloned())
    };
    facts.endpoints = get_endpoints().await?;
    // Test connections need the Service's rules. A node that is still behind afterwards is a finding.
    let progress = session.servers.wait_programmed(facts.revision(), PROGRAMMED_TIMEOUT).await;
    let status = match session.servers.status().await {
        Err(failure) if failure.is_forbidden() => {
            facts.set_laggards(progress?);
            return Ok(facts);
        }
        result => result?,
    };
    (facts.nodes, facts.domain) = (status.nodes, status.cluster_domain);
    if facts.nodes.iter().any(|node| !node.live) {
        // A user who may not list Nodes gets the diagnosis without the kind of each outage.
        let nodes = session.list_stored(Resource::from_kind(Kind::Node), &unfiltered("")).await.unwrap_or_default();
        facts.outages = nodes.iter().filter_map(Object::as_node).filter_map(outage).collect();
    }
    let resolve = ResolveQuery { namespace: namespace.to_owned(), name: name.to_owned(), ..ResolveQuery::default() };
    let request = DataplaneRequest { diff: true, resolve: Some(resolve), ..DataplaneRequest::default() };
    let is_alias = facts.service.iter().flat_map(|service| &service.spec).any(|spec| spec.is_external_name());
    let tests = async { if is_alias { None } else { Some(test_paths(&session.servers, Some(facts.path())).await) } };
    let (responses, tests, exposure) =
        tokio::join!(session.servers.dataplane(request), tests, ask_exposure(session, &facts, None));
    facts.exposure = exposure.map(Arc::new);
    facts.paths = tests.map(Arc::new);
    // The drift of a node that returns no diff stays unknown. Its progress in `facts.nodes` shows the problem.
    for node in responses?.nodes {
        let Some(response) = node.answer else { continue };
        facts.drift.extend(response.diff.as_ref().map(|diff| (node.node.clone(), diff.count)));
        facts.responses.insert(node.node, response);
    }
    if facts.service.as_ref().and_then(|service| service.spec.as_ref()).is_some_and(|spec| spec.is_headless()) {
        facts.later_endpoints = Some(get_endpoints().await?.unwrap_or_default());
    }
    Ok(facts)
}

fn unfiltered(namespace: &str) -> Filter {
    Filter { namespace: namespace.to_owned(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() }
}

fn none_if_not_found(result: Result<Object, Failure>) -> Result<Option<Object>, Failure> {
    match result {
        Err(failure) if failure.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

fn render_text(facts: &ServiceFacts, diagnosis: &Diagnosis) -> String {
    let spec = facts.service.as_ref().and_then(|service| service.spec.clone()).unwrap_or_default();
    let addresses = spec.cluster_ips.join(", ");
    let kind = if spec.r#type.is_empty() { String::new() } else { format!(" ({} {addresses})", spec.r#type) };
    let mut text = format!("{}/{}{}\n", facts.namespace, facts.name, kind.replace(" )", ")"));
    for finding in &diagnosis.findings {
        text.push_str(&finding.render(false));
    }
    let verdict = verdict::judge(facts, &diagnosis.findings);
    text.push_str(&format!("Verdict: {}\n", escape_line(&verdict.text)));
    // Scripts always get this line. A person needs no next step for a Service that works.
    let is_well = verdict.health == Health::Healthy && !any_wrong(diagnosis.findings.iter());
    if !(is_well && std::io::stdout().is_terminal()) {
        text.push_str(&format!("Next: {}\n", escape_line(&diagnosis.next_command)));
    }
    text
}

fn to_json(facts: &ServiceFacts, diagnosis: &Diagnosis) -> Value {
    json!({
        "namespace": facts.namespace,
        "service": facts.name,
        "works": !any_wrong(diagnosis.findings.iter()),
        "trafficTested": facts.paths.as_ref().is_some_and(|tests| tests.was_tested(&facts.path())),
        "exposure": facts.exposure.as_ref().map(|exposure| exposure.to_json(&facts.path())),
        "findings": diagnosis.findings.iter().map(|finding| finding.to_json()).collect::<Vec<_>>(),
        "verdict": verdict::judge(facts, &diagnosis.findings).text,
        "next": diagnosis.next_command,
    })
}
