//! Tests of HTTP probes against servers on loopback.

use super::*;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, SupportedProtocolVersion, version};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

type Requests = Arc<Mutex<Vec<String>>>;

/// Responds to one request according to its path. `/to/STATUS?LOCATION` redirects.
async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, requests: Requests) {
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        request.push(char::from(stream.read_u8().await.unwrap()));
    }
    requests.lock().unwrap().push(request.clone());
    let target = request.split(' ').nth(1).unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let (kind, number) = path[1..].split_once('/').map_or((&path[1..], 0), |(kind, n)| (kind, n.parse().unwrap_or(0)));
    let head = |status: usize, header: String| format!("HTTP/1.1 {status} x\r\n{header}\r\nContent-Length: 0\r\n\r\n");
    let response = match kind {
        "to" => head(number, format!("Location: {query}")),
        "hops" if number > 0 => head(302, format!("Location: {}", number - 1)),
        "status" => head(number, "X: folded\r\n line".into()),
        "hang" | "cut" => format!("HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\n{}", "x".repeat(number)),
        _ => "HTTP/1.0 200 OK\r\n\r\nok".to_owned(),
    };
    stream.write_all(response.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    if kind == "hang" {
        std::future::pending::<()>().await;
    }
}

async fn serve(ip: &str, tls: Option<TlsAcceptor>) -> (SocketAddr, Requests) {
    let listener = TcpListener::bind((ip, 0)).await.unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), Requests::default());
    let recorded = requests.clone();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            match &tls {
                None => drop(tokio::spawn(respond(stream, recorded.clone()))),
                Some(tls) => drop(tokio::spawn(respond(tls.accept(stream).await.unwrap(), recorded.clone()))),
            }
        }
    });
    (address, requests)
}

/// Returns a TLS acceptor with an expired, self-signed certificate for another name.
fn acceptor(version: &'static SupportedProtocolVersion, alpn: &[u8]) -> TlsAcceptor {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["other.example".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let chain = vec![params.self_signed(&key).unwrap().der().clone()];
    let builder = ServerConfig::builder_with_provider(fairlead_proto::tls::provider());
    let builder = builder.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
    let mut config = builder.with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
    config.alpn_protocols = vec![alpn.to_vec()];
    TlsAcceptor::from(Arc::new(config))
}

fn get(scheme: &str, address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> HttpGet {
    let http_headers = headers.iter().map(|&(name, value)| HttpHeader { name: name.into(), value: value.into() });
    let action = HttpGetAction {
        scheme: scheme.into(),
        path: path.into(),
        http_headers: http_headers.collect(),
        ..HttpGetAction::default()
    };
    HttpGet::new(&action, &address.to_string(), PortMap::default()).unwrap()
}

#[tokio::test]
async fn redirects_are_followed_on_the_same_host_only() {
    for ip in ["127.0.0.1", "::1"] {
        let ((address, _), (other_port, _)) = (serve(ip, None).await, serve(ip, None).await);
        let (secure, _) = serve(ip, Some(acceptor(&version::TLS13, b"http/1.1"))).await;
        let mut cases = vec![
            ("/to/302?/status/200".to_owned(), None),
            (format!("/to/302?http://{other_port}/status/503"), Some("statuscode: 503")),
            (format!("/to/302?https://{secure}/status/500"), Some("statuscode: 500")),
            (format!("/to/302?http://localhost:{}/status/503", address.port()), None),
            (format!("/to/302?ftp://{address}/"), Some("unsupported scheme")),
            ("/to/302?http://[".to_owned(), Some("Location header")),
            ("/to/300?/status/503".to_owned(), None),
            ("/status/302".to_owned(), None),
            ("/hops/9".to_owned(), None),
            ("/hops/10".to_owned(), Some("stopped after 10 redirects")),
        ];
        cases.extend(
            [301, 302, 303, 307, 308].map(|code| (format!("/to/{code}?../status/503"), Some("statuscode: 503"))),
        );
        for (path, expected) in cases {
            match (get("HTTP", address, &path, &[]).run().await, expected) {
                (Ok(()), None) => {}
                (Err(error), Some(part)) if error.message.contains(part) => {}
                (outcome, _) => panic!("{path}: {outcome:?}"),
            }
        }
    }
}

#[tokio::test]
async fn redirect_to_container_port_uses_host_port() {
    let (address, _) = serve("127.0.0.1", None).await;
    let mut get = get("HTTP", address, "/to/301?http://127.0.0.1/status/503", &[]);
    get.ports = PortMap { mapped: vec![(80, address.port())], is_shared: true };
    assert!(get.run().await.unwrap_err().message.contains("statuscode: 503"));
}

#[tokio::test]
async fn first_ten_kib_of_body_must_arrive() {
    let (address, _) = serve("127.0.0.1", None).await;
    let hanging = get("HTTP", address, "/hang/10239", &[]);
    assert!(tokio::time::timeout(Duration::from_millis(300), hanging.run()).await.is_err());
    assert_eq!(get("HTTP", address, "/hang/10240", &[]).run().await, Ok(()));
    assert!(get("HTTP", address, "/cut/5", &[]).run().await.unwrap_err().message.contains("reading the body"));
}

#[tokio::test]
async fn https_accepts_any_certificate_with_tls_12_and_13() {
    for version in [&version::TLS12, &version::TLS13] {
        let (address, _) = serve("127.0.0.1", Some(acceptor(version, b"http/1.1"))).await;
        // The server ends this body without a close_notify.
        assert_eq!(get("HTTPS", address, "/", &[]).run().await, Ok(()));
        assert!(get("HTTPS", address, "/cut/5", &[]).run().await.unwrap_err().message.contains("reading the body"));
        assert!(get("HTTPS", address, "/status/503", &[]).run().await.unwrap_err().message.contains("statuscode: 503"));
    }
}

#[tokio::test]
async fn https_negotiates_http2() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let get = get("HTTPS", listener.local_addr().unwrap(), "/up?a=1", &[("Host", "web.example")]);
    tokio::spawn(async move {
        let stream = acceptor(&version::TLS13, tls::H2).accept(listener.accept().await.unwrap().0).await.unwrap();
        let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
            let status = if request.uri() == "https://web.example/up?a=1" { 200 } else { 404 };
            Response::builder().status(status).body("ok".to_owned())
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder.serve_connection(TokioIo::new(stream), service).await
    });
    assert_eq!(get.run().await, Ok(()));
}

#[tokio::test]
async fn sends_kubelet_headers() {
    let (address, requests) = serve("::1", None).await;
    let sent = async |path: &str, headers: &[(&str, &str)]| {
        get("HTTP", address, path, headers).run().await.unwrap();
        let request = requests.lock().unwrap().pop().unwrap();
        let mut lines: Vec<String> = request.trim().lines().map(str::to_owned).collect();
        lines.sort();
        lines.join("|")
    };
    assert_eq!(
        sent("a b/é?x=1 2#fragment", &[]).await,
        format!(
            "Accept: */*|Connection: close|GET /a%20b/%C3%A9?x=1%202 HTTP/1.1|Host: {address}|User-Agent: {USER_AGENT}"
        )
    );
    let removed = [("accept", ""), ("User-Agent", ""), ("Host", ""), ("Content-Length", "5")];
    assert_eq!(sent("/", &removed).await, format!("Connection: close|GET / HTTP/1.1|Host: {address}"));
    let custom = [("Host", "web.example"), ("x-token", "1")];
    assert!(sent("/to/302?/", &custom).await.contains("GET / HTTP/1.1|Host: web.example|"));
    let absolute = sent(&format!("/to/302?http://{address}/"), &custom).await;
    assert!(absolute.contains(&format!("Host: {address}|")) && absolute.contains("X-Token: 1"), "{absolute}");
}
