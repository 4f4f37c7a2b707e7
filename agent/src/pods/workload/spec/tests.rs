//! Tests of parsing workload declarations into pods.

use super::*;
use fairlead_proto::v1::int_or_string;

fn placement<'a>(origin: &'a str, run: &'a str) -> Placement<'a> {
    Placement { node: "n1", source: Source::File, origin, run }
}

fn pod(text: &str) -> Result<Pod, String> {
    let specs = parse_file(text)?;
    assert_eq!(specs.len(), 1);
    build_pod(&specs[0], placement("web.yaml", ""))
}

fn pod_from_pairs(pairs: &[(&str, &str)]) -> Result<Pod, String> {
    let mut short = ShortForm::default();
    for (key, value) in pairs {
        short.set_option(key, value)?;
    }
    build_pod(&short.into_spec()?, placement("web.service", "r1"))
}

fn annotation(pod: &Pod, key: &str) -> String {
    pod.metadata.as_ref().and_then(|metadata| metadata.annotations.get(key).cloned()).unwrap_or_default()
}

#[test]
fn short_form_becomes_host_network_pod() {
    let text = "apiVersion: fairlead.io/v1\nkind: Workload\nname: web\nlabels: {app: shop, tier: front}\n\
                ports:\n- {name: http, port: 8080}\n- 9090\nreadinessProbe: {httpGet: {path: /up, port: http}}\n";
    let pod = pod(text).unwrap();
    let (metadata, spec) = (pod.metadata.clone().unwrap(), pod.spec.clone().unwrap());
    assert_eq!((metadata.name.as_str(), metadata.namespace.as_str()), ("web-n1", "default"));
    assert_eq!(metadata.labels.len(), 2);
    assert_eq!((spec.node_name.as_str(), spec.host_network), ("n1", true));
    let ports: Vec<_> =
        spec.containers[0].ports.iter().map(|port| (port.name.as_str(), port.container_port, port.host_port)).collect();
    assert_eq!(ports, [("http", 8080, 8080), ("", 9090, 9090)]);
    let get = spec.containers[0].readiness_probe.clone().unwrap().http_get.unwrap();
    assert_eq!(get.port.unwrap().value, Some(int_or_string::Value::Str("http".into())));
    assert_eq!(annotation(&pod, workload::SOURCE), "file");
    assert_eq!(annotation(&pod, workload::ORIGIN), "web.yaml");
    assert_eq!(workload::rejection_reason(&pod, "n1"), None);
    // A minimal declaration, and one with its own address.
    let minimal = super::tests::pod("name: web\n").unwrap();
    assert_eq!(minimal.metadata.unwrap().labels["app"], "web");
    let with_address = super::tests::pod("{name: web, address: 10.1.2.3, ports: [53], systemd: dns}").unwrap();
    assert_eq!(with_address.status.unwrap().pod_ips[0].ip, "10.1.2.3");
    assert!(!with_address.spec.unwrap().host_network);
    assert_eq!(parse_file("{name: web, systemd: dns}").unwrap()[0].unit.as_deref(), Some("dns.service"));
}

#[test]
fn pod_manifest_is_preserved_and_bound_to_node() {
    let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: db, namespace: team, labels: {app: db}}\n\
                spec:\n  containers:\n  - {name: db, image: db:1, ports: [{containerPort: 5432, hostPort: 15432}], tty: true}\n\
                status: {podIP: 10.9.0.1, phase: Running}\n";
    let pod = pod(text).unwrap();
    let metadata = pod.metadata.clone().unwrap();
    assert_eq!((metadata.name.as_str(), metadata.namespace.as_str()), ("db-n1", "team"));
    let status = pod.status.clone().unwrap();
    assert_eq!(
        (status.pod_ip.as_str(), status.phase.as_str()),
        ("10.9.0.1", "Pending"),
        "only the address is kept from the status"
    );
    assert!(pod.extra_json.contains("tty"));
    // A pod with neither an address nor a host port uses the host's network.
    let plain = "apiVersion: v1\nkind: Pod\nmetadata: {name: db}\nspec: {securityContext: {runAsUser: 70}, \
                 containers: [{name: db, image: db:1, ports: [{containerPort: 5432}]}]}\n";
    let spec = super::tests::pod(plain).unwrap().spec.unwrap();
    assert_eq!((spec.host_network, spec.containers[0].ports[0].host_port), (true, 5432));
    assert_eq!(parse_file(plain).unwrap()[0].user.as_deref(), Some("70"));
}

#[test]
fn empty_keys_are_absent_and_whole_floats_are_integers() {
    let loose = "name: web\nnamespace:\nlabels:\nannotations:\nports:\n- 80.0\n- port: 81\n  name:\n";
    assert_eq!(parse_file(loose).unwrap(), parse_file("name: web\nports: [80, 81]\n").unwrap());
    assert_eq!(parse_file("name: web\nports:\n").unwrap(), parse_file("name: web\n").unwrap());
}

#[test]
fn errors_name_the_field_in_one_line() {
    for (text, expected) in [
        ("", "the file is empty"),
        ("name: [", "line"),
        ("kind: Workload\n", "name: Required value"),
        ("name: web\nport: [80]\n", "port"),
        ("name: web\nports: [0]\n", "ports[0].port"),
        ("name: web\nports: [70000]\n", "ports[0]: 70000 is not a port number"),
        ("name: web\nports: [{port: 80, nmae: x}]\n", "ports[0]: unknown field `nmae`"),
        ("name: web\nports: ['80']\n", "ports[0]: must be an integer; remove the quotes"),
        ("name: web\nports: [{port: '80'}]\n", "ports[0]: port: must be an integer; remove the quotes"),
        ("name: web\nlabels: [a]\n", "labels: must be a mapping"),
        ("name: Web_1\n", "name"),
        ("name: web\nnamespace: Team\n", "namespace"),
        ("name: web\nlabels: {a: 1}\n", "labels"),
        ("name: web\nlabels: {a b: c}\n", "labels"),
        ("name: web\nreadinessProbe: {httpGte: {}}\n", "httpGte"),
        ("name: web\nreadinessProbe: {}\n", "readinessProbe"),
        ("name: web\nstartupProbe: {}\n", "startupProbe: Required value"),
        ("name: web\nstartupProbe: {tcpSocket: {port: 1}, successThreshold: 2}\n", "startupProbe.successThreshold"),
        ("name: web\naddress: here\n", "address"),
        ("apiVersion: v1\nkind: Workload\nname: web\n", "apiVersion"),
        ("apiVersion: v1\nkind: Service\nmetadata: {name: web}\n", "Service is not supported"),
        ("metadata: {name: web}\n", "kind"),
        ("apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec: {}\n", "spec.containers"),
        ("apiVersion: v1\nkind: Pod\nmetadata: {}\nspec: {containers: [{name: a, image: b}]}\n", "metadata.name"),
        (
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: a, image: b}], nodeName: n2}\n",
            "n2",
        ),
        ("apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {contaniers: []}\n", "contaniers"),
        ("name: a\n---\nname: b\nport: 1\n", "document 2: "),
        ("name: a\n---\n".repeat(101).as_str(), "at most 100"),
    ] {
        let error = parse_file(text).and_then(|specs| build_pod(&specs[0], placement("x", ""))).unwrap_err();
        assert!(error.contains(expected) && error.lines().count() == 1 && error.len() <= 900, "{text:?}: {error}");
    }
    let long = parse_file(&format!("name: web\nlabels: {{{}: x}}\n", "é".repeat(2_000)));
    assert!(long.and_then(|specs| build_pod(&specs[0], placement("x", ""))).unwrap_err().len() <= MAX_ERROR_BYTES);
}

#[test]
fn subdomain_of_a_hostname_defaults_to_the_name() {
    for (subdomain, expected) in [("", "minio"), ("peers", "peers")] {
        let spec =
            pod_from_pairs(&[("Name", "minio"), ("Hostname", "m1"), ("Subdomain", subdomain)]).unwrap().spec.unwrap();
        assert_eq!((spec.hostname.as_str(), spec.subdomain.as_str()), ("m1", expected));
    }
    assert!(pod_from_pairs(&[("Name", "minio"), ("Hostname", "m1.lan")]).unwrap_err().starts_with("hostname"));
}

#[test]
fn parses_unit_and_label_pairs() {
    let pod = pod_from_pairs(&[
        ("Name", "web"),
        ("Labels", "app=shop tier=front"),
        ("Labels", "version=2"),
        ("Annotation", "fairlead.io/weight=5"),
        ("Port", "http=8080 9090/udp"),
        ("Grace", "90s"),
        ("Probe", "http:/up"),
        ("ProbePeriod", "2"),
        ("probe-failures", "1"),
    ])
    .unwrap();
    let (metadata, spec) = (pod.metadata.clone().unwrap(), pod.spec.clone().unwrap());
    assert_eq!((metadata.labels.len(), metadata.annotations["fairlead.io/weight"].as_str()), (3, "5"));
    assert_eq!((annotation(&pod, workload::RUN).as_str(), spec.termination_grace_period_seconds), ("r1", Some(90)));
    let ports: Vec<_> =
        spec.containers[0].ports.iter().map(|port| (port.container_port, port.protocol.as_str())).collect();
    assert_eq!(ports, [(8080, "TCP"), (9090, "UDP")]);
    let probe = spec.containers[0].readiness_probe.clone().unwrap();
    assert_eq!((probe.period_seconds, probe.failure_threshold), (2, 1));
    assert_eq!(probe.http_get.unwrap().port.unwrap().value, Some(int_or_string::Value::Int(8080)));
    for (probe_text, field) in [
        ("http:9090/", "httpGet"),
        ("http:admin", "httpGet"),
        ("tcp:", "tcpSocket"),
        ("half-open:", "tcpSocket"),
        ("grpc:9090/health", "grpc"),
        ("exec:/bin/sh -c \"test -e '/tmp/a b'\"", "exec/command/2"),
    ] {
        let pod = pod_from_pairs(&[("Name", "web"), ("Probe", probe_text), ("Port", "80")]).unwrap();
        let rendered = manifest::render(&object::Kind::Pod(pod).into());
        assert!(
            rendered.pointer(&format!("/spec/containers/0/readinessProbe/{field}")).is_some(),
            "{probe_text}: {rendered}"
        );
    }
    for (pair, expected) in [
        (("Port", "web=x"), "[NAME=]NUMBER"),
        (("Port", "0"), "[NAME=]NUMBER"),
        (("Port", "80/ip"), "protocol"),
        (("Labels", "app"), "NAME=VALUE"),
        (("Probe", "ping"), "expected http"),
        (("Probe", "tcp:"), "no port is given"),
        (("Probe", "exec:"), "expected http"),
        (("Probe", "exec:/bin/sh -c \"true"), "unterminated quote"),
        (("Address", "0.0.0.0"), "address: Invalid value"),
        (("Grace", "-1"), "number of seconds"),
        (("Address", "x"), "address"),
        (("Ports_", "1"), "Ports_ is not a known key; valid keys are Name, "),
    ] {
        let error = pod_from_pairs(&[("Name", "web"), pair]).unwrap_err();
        assert!(error.contains(expected), "{pair:?}: {error}");
    }
}

#[test]
fn hash_separates_metadata_from_other_fields() {
    let hash = |text: &str, run: &str| {
        let pod = build_pod(&parse_file(text).unwrap()[0], placement("web.yaml", run)).unwrap();
        annotation(&pod, workload::HASH).split_once('-').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap()
    };
    let base = hash("{name: web, ports: [80]}", "");
    assert_eq!(base, hash("{ports: [80], name: web}", ""));
    let labelled = hash("{name: web, ports: [80], labels: {a: b}}", "");
    assert!(base.0 == labelled.0 && base.1 != labelled.1);
    assert_ne!(base.0, hash("{name: web, ports: [80]}", "2").0, "a new run must replace the pod");
    for other in ["{name: web, ports: [81]}", "{name: web, ports: [80], address: 10.0.0.9}"] {
        assert_ne!(base.0, hash(other, "").0, "{other}");
    }
}

#[test]
fn probe_extensions_are_the_same_in_every_form_and_stay_out_of_the_pod() {
    let file = |password: &str| {
        let socket = format!(r"{{port: 6379, send: 'AUTH {password}\r\n\xff\\', expect: 'role:master'}}");
        format!("name: db\nreadinessProbe: {{tcpSocket: {socket}, periodMilliseconds: 250}}\n")
    };
    let mut short = ShortForm::with_name("db".into());
    for (key, value) in [
        ("probe-send", r"AUTH hunter2\r\n\xff\\"),
        ("ProbeExpect", "role:master"),
        ("Probe", "tcp:6379"),
        ("ProbePeriod", "5"),
        ("ProbePeriod", "250ms"),
    ] {
        short.set_option(key, value).unwrap();
    }
    let spec = short.into_spec().unwrap();
    assert_eq!(parse_file(&file("hunter2")).unwrap()[0], spec);
    let parsed = extension::attached(&spec.pod).remove(0);
    assert_eq!((parsed.exchange.unwrap().send, parsed.period_ms), (b"AUTH hunter2\r\n\xff\\".to_vec(), Some(250)));
    let written = pod(&file("hunter2")).unwrap();
    assert_eq!(written, pod(&file("other")).unwrap(), "not even the hash may depend on the password");
    assert!(annotation(&written, workload::HASH).ends_with(extension::EXCHANGE_MARK));

    let manifest = "apiVersion: v1\nkind: Pod\nmetadata: {name: db}\n\
                    spec: {containers: [{name: c, image: i, startupProbe: {tcpSocket: {port: 22, expect: SSH}}}]}\n";
    assert_eq!(extension::attached(&parse_file(manifest).unwrap()[0].pod)[0].kind, extension::ProbeKind::Startup);
    assert!(!pod(manifest).unwrap().extra_json.contains("SSH"));
}

#[test]
fn invalid_probe_extensions_are_reported_without_the_password() {
    let long = format!("tcpSocket: {{port: 1, send: hunter2{}, expect: a}}", "x".repeat(1_024));
    for (probe, expected) in [
        ("tcpSocket: {port: 1, send: hunter2}", "readinessProbe.tcpSocket.expect: Required value"),
        (r"tcpSocket: {port: 1, send: 'hunter2\q', expect: a}", "a backslash must start"),
        (r"tcpSocket: {port: 1, send: 'hunter2\x4', expect: a}", "a backslash must start"),
        ("tcpSocket: {port: 1, send: [hunter2], expect: a}", "must be a string"),
        ("tcpSocket: {port: 1, sned: hunter2, expect: a}", "unknown field"),
        ("tcpSocket: {port: 1}, send: hunter2", "unknown field"),
        ("tcpSocket: {port: 1, send:hunter2, expect:a}", "a key has no value"),
        ("tcpSocket: {port: 1, send: a,hunter2, expect: a}", "a key has no value"),
        ("tcpSocket: {port: 1, halfOpen: true, send: hunter2, expect: a}", "halfOpen: Forbidden: may not be combined"),
        ("tcpSocket: {port: 1, halfOpen: 'true'}", "must be true or false"),
        ("tcpSocket: {port: 1, expect: null}", "expect: Required value"),
        ("tcpSocket: {port: 1}, periodMilliseconds: '250'", "without quotes"),
        (long.as_str(), "more than 1024 bytes"),
        ("tcpSocket: {port: 1}, periodMilliseconds: 99", "from 100 to 999"),
        ("tcpSocket: {port: 1}, periodMilliseconds: 100, periodSeconds: 1", "combined with periodSeconds"),
        ("exec: {command: [/a]}, periodMilliseconds: 100", "combined with exec"),
    ] {
        let error = pod(&format!("name: db\nreadinessProbe: {{{probe}}}\n")).unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{probe}: {error}");
    }
    pod("name: db\nreadinessProbe: {tcpSocket: {port: 1}, periodMilliseconds: 100, periodSeconds: null}\n").unwrap();
    let error = pod_from_pairs(&[("Name", "db"), ("Probe", "http:80/"), ("ProbeExpect", "a")]).unwrap_err();
    assert!(error.contains("need Probe=tcp"), "{error}");
}

#[test]
fn compact_probe_sets_scheme() {
    for (probe, scheme, path) in [("http:/up", "HTTP", "/up"), ("https:/up", "HTTPS", "/up"), ("https", "HTTPS", "/")] {
        let spec = pod_from_pairs(&[("Name", "web"), ("Port", "8443"), ("Probe", probe)]).unwrap().spec.unwrap();
        let get = spec.containers[0].readiness_probe.clone().unwrap().http_get.unwrap();
        assert_eq!((get.scheme.as_str(), get.path.as_str()), (scheme, path));
        assert_eq!(get.port.unwrap().value, Some(int_or_string::Value::Int(8443)));
    }
}
