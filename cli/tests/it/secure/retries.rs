//! Administrative requests take effect once, also when they are repeated on another server.

use super::{admin_credentials, connect};
use crate::common::{Cluster, eventually};
use fairlead_proto::enroll::enroll_node_again;
use fairlead_proto::tls;
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::members_client::MembersClient;
use fairlead_proto::v1::revocations_client::RevocationsClient;
use fairlead_proto::v1::{
    BindRequest, CreateTokenRequest, CreateUserTokenRequest, DeleteTokenRequest, RemoveRequest, RetireAuthorityRequest,
    RevokeCertificatesRequest, RoleBinding, RotateAuthorityRequest, TransferRequest, UnbindRequest,
};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tonic::{Code, Request, Response, Status};

/// Sends `message` with a fixed idempotency key until a server gives a definite response.
async fn send<Q: Clone, A>(message: &Q, call: impl AsyncFn(Request<Q>) -> Result<Response<A>, Status>) -> A {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let mut request = Request::new(message.clone());
        request.metadata_mut().insert("idempotency-key", "0123456789abcdef".parse().unwrap());
        match call(request).await {
            Ok(response) => return response.into_inner(),
            Err(status) => {
                // A new cluster may not have raised its machine version yet.
                let is_temporary = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Unimplemented);
                assert!(is_temporary && Instant::now() < deadline, "{status:?}");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn rows(cluster: &Cluster, args: &[&str], fragment: &str) -> usize {
    cluster.ok(args, "").lines().filter(|line| line.contains(fragment)).count()
}

#[test]
fn retry_on_another_server_has_one_effect_and_the_same_response() {
    let cluster = Cluster::start_secure(3, &[]);
    let credentials = admin_credentials(&cluster);
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap().block_on(async {
        let first = connect(&cluster.grpc(0), &credentials).await.unwrap();
        let second = connect(&cluster.grpc(1), &credentials).await.unwrap();
        // Sends the request to one server, runs `$between`, and repeats the request on another server.
        macro_rules! twice {
            ($client:ident . $rpc:ident, $message:expr, $between:expr) => {{
                let message = $message;
                let response = send(&message, async |request| $client::new(first.clone()).$rpc(request).await).await;
                $between;
                let repeated = send(&message, async |request| $client::new(second.clone()).$rpc(request).await).await;
                assert_eq!(response, repeated, "{message:?}");
                response
            }};
        }
        let rotate_client_ca = || cluster.ok(&["cert", "rotate", "client"], "");
        let create = CreateTokenRequest { role: "agent".into(), description: "once".into(), ..Default::default() };
        let token: JoinToken = twice!(AccessClient.create_token, create, rotate_client_ca()).token.parse().unwrap();
        assert_eq!(rows(&cluster, &["token", "list"], "once"), 1);
        twice!(AccessClient.delete_token, DeleteTokenRequest { id: token.id }, {});

        let create = CreateUserTokenRequest { name: "bob".into(), ttl_seconds: 3_600, ..Default::default() };
        let token = twice!(AccessClient.create_user_token, create, rotate_client_ca()).token;
        assert_eq!(rows(&cluster, &["user", "token", "list"], "bob"), 1);
        let token_file = crate::common::write(cluster.dir.path(), "token", &token);
        assert_eq!(rows(&cluster, &["--token-file", token_file.to_str().unwrap(), "auth", "whoami"], "user:bob"), 1);

        let rotate = RotateAuthorityRequest { purpose: "client".into() };
        assert_eq!(twice!(AccessClient.rotate_authority, rotate, rotate_client_ca()).generation, 4);
        assert_eq!(rows(&cluster, &["cert", "status"], "client CA"), 5);

        // A late retry does not undo a later change.
        let binding = Some(RoleBinding { subject: "user:bob".into(), role: "admin".into(), namespace: String::new() });
        twice!(AccessClient.bind, BindRequest { binding }, cluster.ok(&["auth", "unbind", "user:bob"], ""));
        assert_eq!(rows(&cluster, &["auth", "list"], "user:bob"), 0);
        let bind = || cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer"], "");
        bind();
        twice!(AccessClient.unbind, UnbindRequest { subject: "user:bob".into(), namespace: String::new() }, bind());
        assert_eq!(rows(&cluster, &["auth", "list"], "user:bob"), 1);
        let revocations;
        let revoke = RevokeCertificatesRequest { subject: "user:ann".into() };
        twice!(RevocationsClient.revoke_certificates, revoke, {
            rotate_client_ca();
            revocations = cluster.ok(&["cert", "revocations"], "");
        });
        assert_eq!(cluster.ok(&["cert", "revocations"], ""), revocations);

        let leader = twice!(MembersClient.transfer_leader, TransferRequest::default(), {}).leader;
        eventually("the new leader is reported", || (format!("n{}", cluster.leader() + 1) == leader).then_some(()));
        twice!(MembersClient.remove, RemoveRequest { name: "n3".into() }, {});
        eventually("n3 is gone", || (rows(&cluster, &["member", "list"], "n3") == 0).then_some(()));
    });
}

#[test]
fn retried_retirement_succeeds_and_retried_enrollment_spends_no_token() {
    let cluster = Cluster::start_secure(1, &[]);
    let address = cluster.grpc(0);
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap().block_on(async {
        let channel = connect(&address, &admin_credentials(&cluster)).await.unwrap();
        cluster.ok(&["cert", "rotate", "peer"], "");
        let retire = RetireAuthorityRequest { purpose: "peer".into(), generation: 1, force: true };
        for _ in 0..2 {
            send(&retire, async |request| AccessClient::new(channel.clone()).retire_authority(request).await).await;
        }
        let without_key = AccessClient::new(channel).retire_authority(retire).await;
        assert_eq!(without_key.unwrap_err().code(), Code::NotFound);

        let token: JoinToken = cluster.ok(&["token", "create", "--single-use"], "").parse().unwrap();
        let enroll = async |pair: (String, String)| enroll_node_again(&address, &token, "a1", pair, None).await;
        let pair = tls::certificate_request(&[]).unwrap();
        enroll(pair.clone()).await.unwrap();
        enroll(pair.clone()).await.unwrap();
        assert!(enroll(tls::certificate_request(&[]).unwrap()).await.is_err());
        // Replaying the request does not get around a revocation.
        eventually("the revocation", || cluster.run(&["cert", "revoke", "node:a1"], "").status.success().then_some(()));
        assert!(enroll(pair).await.is_err());
    });
}

/// Starts a relay to the server that closes its first connection instead of delivering the response to `rpc`. Returns its
/// address and its number of connections.
fn start_lossy_relay(cluster: &Cluster, rpc: &'static str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, connections) = (listener.local_addr().unwrap().to_string(), Arc::new(AtomicUsize::new(0)));
    let (server, audit_log, count) = (cluster.grpc(0), cluster.data_dir(0).join("audit.log"), connections.clone());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
            let mut server = TcpStream::connect(&server).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = server.read(&mut buffer) {
                // The server writes the audit record before it responds.
                let is_lost = is_first && std::fs::read_to_string(&audit_log).unwrap().contains(rpc);
                if is_lost || client.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            let _ = client.shutdown(Shutdown::Both);
        }
    });
    (address, connections)
}

#[test]
fn command_takes_effect_once_when_its_response_is_lost() {
    let cluster = Cluster::start_secure(1, &[]);
    let run = |rpc: &'static str, args: &[&str]| {
        let (relay, connections) = start_lossy_relay(&cluster, rpc);
        let output = cluster.ok(&[&["--server", relay.as_str()], args].concat(), "");
        assert_eq!(connections.load(Ordering::Relaxed), 2, "{args:?}");
        output
    };
    assert!(run("RotateAuthority", &["cert", "rotate", "client"]).contains("generation 2 now signs"));
    assert_eq!(rows(&cluster, &["cert", "status"], "client CA"), 2);
    let token: JoinToken = run("CreateToken", &["token", "create"]).parse().unwrap();
    assert_eq!(rows(&cluster, &["token", "list"], "agent"), 1);
    run("DeleteToken", &["token", "delete", &token.id]);
}
