//! Tests when a server answers from its own state.

use crate::common::{Cluster, eventually, run, service, text};
use nix::sys::signal::Signal;
use std::process::Output;
use std::time::Duration;

fn list_stale(cluster: &Cluster, index: usize) -> Output {
    let mut command = cluster.fairlead();
    command.args(["--insecure", "--server", &cluster.grpc(index), "--request-timeout=4s"]);
    run(command.args(["get", "services", "--stale", "-o", "name"]), "")
}

fn kill(cluster: &mut Cluster, index: usize) {
    cluster.servers[index].as_mut().unwrap().kill_9();
}

#[test]
fn restored_server_answers_only_once_it_has_caught_up() {
    let mut cluster = Cluster::start(3);
    cluster.ok(&["apply", "-f", "-"], &service("old"));
    let backup = cluster.backup();
    for index in 0..3 {
        cluster.restore_data_dir(index, &backup);
    }
    // Two servers go on without the third, whose copy lacks what they write.
    cluster.start_server(0);
    cluster.start_server(1);
    eventually("a write", || cluster.run(&["apply", "-f", "-"], &service("new")).status.success().then_some(()));
    kill(&mut cluster, 0);
    kill(&mut cluster, 1);
    cluster.start_server(2);
    eventually("a refusal", || {
        let listed = list_stale(&cluster, 2);
        assert!(!listed.status.success(), "it lists {}", text(&listed.stdout));
        text(&listed.stderr).contains("n3 is catching up").then_some(())
    });

    cluster.start_server(0);
    cluster.start_server(1);
    let first_answer = |cluster: &Cluster| {
        let listed = eventually("an answer", || Some(list_stale(cluster, 2)).filter(|listed| listed.status.success()));
        text(&listed.stdout)
    };
    assert_eq!(first_answer(&cluster), "service/new\nservice/old\n");

    // From now on its own state is good enough while there is no quorum, also after a restart.
    eventually("the server has registered", || {
        let members = cluster.ok(&["member", "list"], "");
        members.contains(&cluster.grpc(2)).then_some(())
    });
    let server = cluster.servers[2].as_mut().unwrap();
    server.signal(Signal::SIGTERM);
    assert!(server.wait(Duration::from_secs(60)).is_some());
    kill(&mut cluster, 0);
    kill(&mut cluster, 1);
    cluster.start_server(2);
    assert_eq!(first_answer(&cluster), "service/new\nservice/old\n");
}
