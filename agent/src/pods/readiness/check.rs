//! Runs a single `httpGet`, `tcpSocket`, `grpc` or `exec` probe, with the kubelet's semantics and messages.

use crate::pods::readiness::address::{PortMap, ProbeTarget};
use crate::pods::readiness::exchange;
use crate::pods::readiness::exec::ExecRunner;
use crate::pods::readiness::http::HttpGet;
use crate::pods::workload::local::LocalWorkload;
use crate::pods::workload::spec::extension::Exchange;
use fairlead_proto::error_chain::{chain, root_cause};
use fairlead_proto::half_open;
use fairlead_proto::v1::{Container, IntOrString, Probe, int_or_string};
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The result of one probe.
pub type ProbeResult = Result<(), ProbeFailure>;

/// Why a probe failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeFailure {
    /// One line for the pod's status.
    pub message: String,
    /// Whether the connection was refused, which means that nothing listens on the port.
    pub is_refused: bool,
}

impl ProbeFailure {
    /// Describes a connection attempt that failed with `error`.
    fn of_connection(message: String, error: &(dyn Error + 'static)) -> Self {
        let mut io_errors = chain(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
        let is_refused = io_errors.any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
        Self { message, is_refused }
    }
}

/// Any failure other than that of a connection attempt.
impl From<String> for ProbeFailure {
    fn from(message: String) -> Self {
        Self { message, is_refused: false }
    }
}

/// The `User-Agent` of HTTP and gRPC probes. Applications recognize probes by its prefix.
pub const USER_AGENT: &str = concat!("kube-probe/fairlead-", env!("CARGO_PKG_VERSION"));

/// The action that a probe performs, with its address and port resolved.
#[derive(Clone, Debug, PartialEq)]
pub enum Check {
    /// Sends an HTTP GET request. Succeeds on a status from 200 to 399.
    Http(Box<HttpGet>),
    /// Opens a TCP connection. Succeeds if it is established.
    Tcp {
        /// The IP address or host name to connect to.
        host: String,
        /// The port to connect to.
        port: u16,
    },
    /// Sends a SYN, and never completes the connection. Succeeds on a SYN-ACK.
    HalfOpen {
        /// The IP address or host name to probe.
        host: String,
        /// The port to probe.
        port: u16,
    },
    /// Opens a TCP connection and sends a request. Succeeds if the response contains the expected bytes.
    Exchange {
        /// The IP address or host name to connect to.
        host: String,
        /// The port to connect to.
        port: u16,
        /// The request and the expected bytes.
        exchange: Exchange,
    },
    /// Calls `grpc.health.v1.Health/Check`. Succeeds on `SERVING`.
    Grpc {
        /// The address to connect to.
        address: IpAddr,
        /// The port to connect to.
        port: u16,
        /// The service name in the health check request.
        service: String,
    },
    /// Runs a command. Succeeds if it exits with status 0.
    Exec {
        /// The user that the command runs as.
        user: String,
        /// The program and its arguments.
        command: Vec<String>,
    },
    /// A probe that cannot be run. Always fails with this message.
    Never(String),
}

impl Check {
    /// Resolves one probe of a container. `target` is the pod's address, or the reason it has none. `local` is set if
    /// the pod belongs to a workload declared on this host.
    #[must_use]
    pub fn plan(
        container: &Container,
        probe: &Probe,
        target: &Result<ProbeTarget, String>,
        local: Option<&LocalWorkload>,
    ) -> Self {
        try_plan(container, probe, target, local).unwrap_or_else(Self::Never)
    }

    /// Runs the probe once.
    pub async fn run(&self, runner: &ExecRunner, timeout: Duration) -> ProbeResult {
        let deadline = Instant::now() + timeout;
        let timed_out = |_| format!("timed out after {} s", timeout.as_secs());
        match self {
            // systemd enforces the timeout of an exec probe and reports how the command ended.
            Self::Exec { user, command } => runner.run(user, command, timeout).await.map_err(ProbeFailure::from),
            Self::Http(get) => timeout_at(deadline, get.run()).await.map_err(timed_out)?,
            Self::Tcp { host, port } => timeout_at(deadline, connect(host, *port)).await.map_err(timed_out)?.map(drop),
            Self::HalfOpen { host, port } => {
                timeout_at(deadline, probe_half_open(host, *port)).await.map_err(timed_out)?
            }
            Self::Exchange { host, port, exchange } => {
                let stream = timeout_at(deadline, connect(host, *port)).await.map_err(timed_out)??;
                exchange::run(stream, exchange, deadline).await.map_err(ProbeFailure::from)
            }
            Self::Grpc { address, port, service } => {
                timeout_at(deadline, check_grpc_health(*address, *port, service)).await.map_err(timed_out)?
            }
            Self::Never(reason) => Err(reason.clone().into()),
        }
    }
}

fn try_plan(
    container: &Container,
    probe: &Probe,
    target: &Result<ProbeTarget, String>,
    local: Option<&LocalWorkload>,
) -> Result<Check, String> {
    if let Some(exec) = &probe.exec {
        // Permission to write Pods must not grant permission to run commands on hosts.
        let declared = (container.name.clone(), exec.command.clone());
        let declaring_workload = local.filter(|local| local.declares_command(&declared));
        let user = declaring_workload.map(|local| local.user.clone()).ok_or(
            "exec probes are only allowed for workloads in the node's own files and units: use httpGet, \
                 tcpSocket or grpc",
        )?;
        return Ok(Check::Exec { user, command: exec.command.clone() });
    }
    // The pod's port mappings do not apply to another host.
    let destination = |host: &str| match target {
        Ok(target) if host.is_empty() || host.parse() == Ok(target.ip) => {
            Ok((target.ip.to_string(), target.ports(container)))
        }
        Err(reason) if host.is_empty() => Err(reason.clone()),
        _ => Ok((host.to_owned(), PortMap::default())),
    };
    if let Some(get) = &probe.http_get {
        let (host, ports) = destination(&get.host)?;
        let port = resolve_port(container, get.port.as_ref(), &ports)?;
        return Ok(Check::Http(Box::new(HttpGet::new(get, &authority(&host, port), ports)?)));
    }
    if let Some(tcp) = &probe.tcp_socket {
        let (host, ports) = destination(&tcp.host)?;
        return Ok(Check::Tcp { host, port: resolve_port(container, tcp.port.as_ref(), &ports)? });
    }
    if let Some(grpc) = &probe.grpc {
        let grpc_port = IntOrString { value: Some(int_or_string::Value::Int(grpc.port)) };
        let target = target.clone()?;
        let port = resolve_port(container, Some(&grpc_port), &target.ports(container))?;
        return Ok(Check::Grpc { address: target.ip, port, service: grpc.service.clone().unwrap_or_default() });
    }
    Err("the probe has no handler: set httpGet, tcpSocket or grpc".to_owned())
}

/// Resolves a port number or name to the port to connect to.
fn resolve_port(container: &Container, port_spec: Option<&IntOrString>, ports: &PortMap) -> Result<u16, String> {
    let number = match port_spec.and_then(|port_spec| port_spec.value.as_ref()) {
        Some(int_or_string::Value::Int(number)) => *number,
        Some(int_or_string::Value::Str(name)) => {
            let named = container.ports.iter().find(|port| port.name == *name).map(|port| port.container_port);
            // A string may also be a number.
            named
                .or_else(|| name.parse().ok())
                .ok_or_else(|| format!("container {} has no port named {name:?}", container.name))?
        }
        None => 0,
    };
    let valid = u16::try_from(number).ok().filter(|port| *port != 0);
    ports.resolve(valid.ok_or_else(|| format!("port {number} is not a valid port number"))?).ok_or_else(|| {
        format!("port {number} is not published on the node: set its hostPort, or the pod's status.podIP")
    })
}

fn authority(host: &str, port: u16) -> String {
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
        _ => format!("{host}:{port}"),
    }
}

/// Opens a TCP connection to an address or a name.
pub async fn connect(host: &str, port: u16) -> Result<TcpStream, ProbeFailure> {
    TcpStream::connect((host, port)).await.map_err(|error| dial_failure(host, port, &error))
}

/// Tries the addresses of `host` in the same order as [`connect`].
async fn probe_half_open(host: &str, port: u16) -> ProbeResult {
    let addresses = tokio::net::lookup_host((host, port)).await.map_err(|error| dial_failure(host, port, &error))?;
    let mut last_error = io::Error::other("the name has no address");
    for address in addresses {
        match half_open::probe(address).await {
            Ok(()) => return Ok(()),
            Err(error) => last_error = error,
        }
    }
    Err(dial_failure(host, port, &last_error))
}

fn dial_failure(host: &str, port: u16, error: &io::Error) -> ProbeFailure {
    ProbeFailure::of_connection(format!("dial tcp {}: {error}", authority(host, port)), error)
}

async fn check_grpc_health(address: IpAddr, port: u16, service: &str) -> ProbeResult {
    let authority = authority(&address.to_string(), port);
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{authority}"))
        .and_then(|endpoint| endpoint.user_agent(USER_AGENT))
        .map_err(|error| error.to_string())?;
    let channel = endpoint.connect().await.map_err(|error| {
        let message = format!("failed to connect service {authority:?}: {}", root_cause(&error));
        ProbeFailure::of_connection(message, &error)
    })?;
    let request = HealthCheckRequest { service: service.to_owned() };
    let response = HealthClient::new(channel).check(request).await.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => {
            "this server does not implement the grpc health protocol (grpc.health.v1.Health)".to_owned()
        }
        _ => format!("health rpc probe failed: {}", status.message()),
    })?;
    match response.into_inner().status() {
        ServingStatus::Serving => Ok(()),
        other => Err(format!("service unhealthy (responded with {:?})", other.as_str_name()).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{ContainerPort, ExecAction, GrpcAction, HttpGetAction, HttpHeader, TcpSocketAction};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    const LOOPBACK: Option<(IpAddr, bool)> = Some((IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), false));
    const SECOND: Duration = Duration::from_secs(1);

    fn runner() -> ExecRunner {
        ExecRunner::new(crate::pods::workload::systemd::Bus::Off)
    }

    /// Resolves a container's readiness probe. `address` is the pod's address and whether that is the node's.
    fn readiness_check(container: &Container, address: Option<(IpAddr, bool)>, local: Option<&LocalWorkload>) -> Check {
        let target = address
            .map(|(ip, is_node)| ProbeTarget { ip, is_node, host_network: false })
            .ok_or("no address".to_owned());
        Check::plan(container, container.readiness_probe.as_ref().unwrap(), &target, local)
    }

    fn port_number(port: u16) -> Option<IntOrString> {
        Some(IntOrString { value: Some(int_or_string::Value::Int(port.into())) })
    }

    fn port_name(name: &str) -> Option<IntOrString> {
        Some(IntOrString { value: Some(int_or_string::Value::Str(name.into())) })
    }

    fn container(probe: Probe) -> Container {
        let port = |name: &str, container_port, host_port| ContainerPort {
            name: name.into(),
            container_port,
            host_port,
            ..ContainerPort::default()
        };
        Container {
            name: "web".into(),
            ports: vec![port("http", 80, 8080), port("admin", 81, 0)],
            readiness_probe: Some(probe),
            ..Container::default()
        }
    }

    fn http_probe(path: &str, port: Option<IntOrString>) -> Probe {
        Probe {
            http_get: Some(HttpGetAction { path: path.into(), port, ..HttpGetAction::default() }),
            ..Probe::default()
        }
    }

    /// Starts a server that responds to one request with `status`. Returns its port and a task that yields the request.
    async fn serve(status: &'static str) -> (u16, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 4096];
            let length = stream.read(&mut buffer).await.unwrap();
            stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await.unwrap();
            String::from_utf8_lossy(&buffer[..length]).into_owned()
        });
        (port, server)
    }

    #[tokio::test]
    async fn http_probe_accepts_2xx_and_3xx() {
        for (status, ready) in
            [("200 OK", true), ("302 Found", true), ("399 x", true), ("404 x", false), ("503 x", false)]
        {
            let (port, server) = serve(status).await;
            let mut probe = http_probe("healthz?full=1", port_number(port));
            let headers = [("X-A", "1"), ("x-a", "2"), ("Host", "web.local")];
            probe.http_get.as_mut().unwrap().http_headers =
                headers.map(|(name, value)| HttpHeader { name: name.into(), value: value.into() }).to_vec();
            let outcome = readiness_check(&container(probe), LOOPBACK, None).run(&runner(), SECOND).await;
            assert_eq!(outcome.is_ok(), ready, "{status}: {outcome:?}");
            let request = server.await.unwrap().to_lowercase();
            assert!(request.starts_with("get /healthz?full=1 http/1.1\r\n"), "{request}");
            assert!(
                request.contains("x-a: 1")
                    && request.contains("x-a: 2")
                    && request.contains("host: web.local")
                    && request.contains("kube-probe/"),
                "{request}"
            );
            assert_eq!(request.matches("host:").count(), 1);
        }
    }

    #[tokio::test]
    async fn failure_messages_name_the_cause() {
        let (port, _server) = serve("503 x").await;
        let outcome = readiness_check(&container(http_probe("/", port_number(port))), LOOPBACK, None)
            .run(&runner(), SECOND)
            .await;
        assert_eq!(outcome.unwrap_err(), ProbeFailure::from("HTTP probe failed with statuscode: 503".to_owned()));
        let closed = { TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port() };
        for probe in [
            http_probe("/", port_number(closed)),
            Probe {
                tcp_socket: Some(TcpSocketAction { port: port_number(closed), ..TcpSocketAction::default() }),
                ..Probe::default()
            },
            Probe { grpc: Some(GrpcAction { port: closed.into(), service: None }), ..Probe::default() },
        ] {
            let error = readiness_check(&container(probe), LOOPBACK, None).run(&runner(), SECOND).await.unwrap_err();
            assert!(error.is_refused && error.message.contains("refused"), "{error:?}");
        }
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = silent.local_addr().unwrap().port();
        let error = readiness_check(&container(http_probe("/", port_number(port))), LOOPBACK, None)
            .run(&runner(), Duration::from_millis(20))
            .await
            .unwrap_err();
        assert!(!error.is_refused && error.message.contains("timed out after"), "{error:?}");
        let open = Probe {
            tcp_socket: Some(TcpSocketAction { port: port_number(port), ..TcpSocketAction::default() }),
            ..Probe::default()
        };
        assert_eq!(readiness_check(&container(open), LOOPBACK, None).run(&runner(), SECOND).await, Ok(()));
    }

    #[tokio::test]
    async fn half_open_probe_follows_the_port_without_connecting() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let check = Check::HalfOpen { host: "127.0.0.1".into(), port: listener.local_addr().unwrap().port() };
        assert_eq!(check.run(&runner(), SECOND).await, Ok(()));
        assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(listener);
        assert!(check.run(&runner(), SECOND).await.unwrap_err().is_refused);
    }

    #[tokio::test]
    async fn grpc_probe_calls_health_service() {
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter.set_service_status("up", tonic_health::ServingStatus::Serving).await;
        reporter.set_service_status("down", tonic_health::ServingStatus::NotServing).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
        let run_probe = |service: &str| {
            let probe = Probe {
                grpc: Some(GrpcAction { port: port.into(), service: Some(service.into()) }),
                ..Probe::default()
            };
            let check = readiness_check(&container(probe), LOOPBACK, None);
            async move { check.run(&runner(), SECOND).await }
        };
        assert_eq!(run_probe("up").await, Ok(()));
        assert_eq!(run_probe("").await, Ok(()));
        assert!(run_probe("down").await.unwrap_err().message.contains("NOT_SERVING"));
        assert!(run_probe("unknown").await.is_err());
    }

    #[test]
    fn resolves_named_and_published_ports() {
        let check = |port, published| match readiness_check(
            &container(Probe { tcp_socket: Some(TcpSocketAction { port, host: String::new() }), ..Probe::default() }),
            Some(([10, 0, 0, 1].into(), published)),
            None,
        ) {
            Check::Tcp { port, .. } => Ok(port),
            Check::Never(reason) => Err(reason),
            other => panic!("{other:?}"),
        };
        assert_eq!(check(port_name("http"), false), Ok(80));
        assert_eq!(check(port_name("http"), true), Ok(8080));
        assert_eq!(check(port_number(80), true), Ok(8080));
        assert!(
            check(port_name("admin"), true).unwrap_err().contains("81 is not published"),
            "port 81 on the node belongs to another process"
        );
        assert_eq!(check(port_name("8443"), false), Ok(8443));
        assert!(check(port_name("nope"), false).unwrap_err().contains("nope"));
        assert!(check(None, false).is_err());
    }

    #[test]
    fn port_mappings_do_not_apply_to_another_host() {
        for (host, expected) in [("10.0.0.1", 8080), ("10.0.0.2", 80), ("db.example", 80)] {
            let tcp_socket = Some(TcpSocketAction { port: port_number(80), host: host.into() });
            let container = container(Probe { tcp_socket, ..Probe::default() });
            let check = readiness_check(&container, Some(([10, 0, 0, 1].into(), true)), None);
            assert_eq!(check, Check::Tcp { host: host.into(), port: expected });
        }
    }

    #[tokio::test]
    async fn invalid_probes_fail_with_one_line_message() {
        let exec = Probe { exec: Some(ExecAction { command: vec!["true".into()] }), ..Probe::default() };
        let mut ftp = http_probe("/", port_number(443));
        ftp.http_get.as_mut().unwrap().scheme = "FTP".into();
        for (probe, address, expected) in [
            (exec, LOOPBACK, "exec probes are only allowed"),
            (ftp, LOOPBACK, "is not HTTP or HTTPS"),
            (http_probe("/", port_number(80)), None, "no address"),
            (Probe::default(), LOOPBACK, "no handler"),
        ] {
            let error = readiness_check(&container(probe), address, None).run(&runner(), SECOND).await.unwrap_err();
            assert!(error.message.contains(expected) && error.message.lines().count() == 1, "{error:?}");
        }
    }
}
