//! A colleague imports their file, and commands find it. kubectl's files count only if they select a Fairlead cluster.

use crate::common::{Cluster, FAIRLEAD, enter_own_network, run, text, write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

const KUBERNETES: &str = "apiVersion: v1\nkind: Config\ncurrent-context: eks\nclusters:\n- name: eks\n  cluster: \
    {server: 'https://127.0.0.1:1'}\ncontexts:\n- name: eks\n  context: {cluster: eks, user: eks}\nusers:\n- name: eks\n  \
    user: {exec: {command: get-token}}\n";

struct Laptop(tempfile::TempDir);

impl Laptop {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        write(self.0.path(), name, text)
    }

    fn own_config(&self) -> PathBuf {
        self.0.path().join(".config/fairlead/config.yaml")
    }

    /// Returns the standard output of a command that succeeds, or the standard error of one that fails.
    fn run_with(&self, kubeconfig: &str, arguments: &str) -> Result<String, String> {
        let mut command = Command::new(FAIRLEAD);
        command.current_dir(self.0.path()).env("HOME", self.0.path()).env("KUBECONFIG", kubeconfig);
        command.env_remove("XDG_CONFIG_HOME");
        let output = run(command.args(arguments.split(' ')), "");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn run(&self, arguments: &str) -> Result<String, String> {
        self.run_with("", arguments)
    }
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn import_adds_renews_and_never_replaces_another_user_or_cluster() {
    let _network = enter_own_network("import1");
    let (first, second, laptop) = (Cluster::start_secure(1, &[]), Cluster::start_secure(1, &[]), Laptop::new());
    let created = first.run(&["user", "create", "bob", "--role", "viewer"], "");
    assert!(text(&created.stderr).contains("\n  fairlead config import bob.yaml\n"), "{}", text(&created.stderr));
    laptop.file("bob.yaml", &text(&created.stdout));
    assert!(laptop.run("config import bob.yaml").unwrap().contains("It is the current context"));
    assert_eq!(laptop.run("auth whoami").unwrap(), "user:bob\n");
    let path = laptop.own_config();
    assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    let stored = std::fs::read(&path).unwrap();
    assert!(laptop.run("config import bob.yaml").unwrap().contains("is already in"));
    assert_eq!(std::fs::read(&path).unwrap(), stored);

    laptop.file("other.yaml", &second.ok(&["user", "create", "bob", "--group", "other"], ""));
    assert!(
        laptop.run("config import other.yaml --name bob@127.0.0.1").unwrap_err().contains("another user or cluster")
    );
    assert!(laptop.run("config import other.yaml").unwrap().contains("use-context bob@127.0.0.1-2"));
    assert_eq!(laptop.run("auth whoami --context bob@127.0.0.1-2").unwrap(), "user:bob (other)\n");

    // Certificates tell their age in whole seconds.
    std::thread::sleep(std::time::Duration::from_millis(1_100));
    laptop.file("renewed.yaml", &first.ok(&["user", "create", "bob", "--group", "dev", "--ttl", "1h"], ""));
    let edited = std::fs::read_to_string(&path).unwrap().replace("namespace: default", "namespace: mine");
    std::fs::write(&path, edited).unwrap();
    assert!(laptop.run("config import renewed.yaml").unwrap().contains("was updated"));
    assert_eq!(laptop.run("config get-contexts").unwrap().matches("mine").count(), 2);
    assert!(laptop.run("config import bob.yaml").unwrap_err().contains("has a newer certificate"));
    assert_eq!(laptop.run("auth whoami").unwrap(), "user:bob (dev)\n");

    let stored = std::fs::read(&path).unwrap();
    let complete = text(&created.stdout);
    for bad in ["", "hello", KUBERNETES, &complete[..complete.len() - 100], &complete[..complete.len() / 2]] {
        laptop.file("bad.yaml", bad);
        assert!(laptop.run("config import bad.yaml").unwrap_err().contains("bad.yaml"), "{bad}");
    }
    assert_eq!(std::fs::read(&path).unwrap(), stored);
}

#[test]
fn files_of_kubectl_are_used_only_while_they_select_fairlead() {
    let _network = enter_own_network("import2");
    let (cluster, laptop) = (Cluster::start_secure(1, &[]), Laptop::new());
    laptop.file("ann.yaml", &cluster.ok(&["user", "create", "ann", "--role", "viewer"], ""));
    std::fs::create_dir(laptop.0.path().join(".kube")).unwrap();
    let kubeconfig = laptop.file(".kube/config", KUBERNETES);
    assert!(!laptop.run("auth whoami").unwrap_err().contains("127.0.0.1:1"));
    assert_eq!(laptop.run_with("missing:ann.yaml:.kube/config", "auth whoami").unwrap(), "user:ann\n");
    assert!(laptop.run_with(".kube/config:ann.yaml", "auth whoami").is_err());

    laptop.run("config import ann.yaml --config .kube/config --name office").unwrap();
    let merged = std::fs::read_to_string(&kubeconfig).unwrap();
    assert!(merged.contains("current-context: eks") && merged.contains("get-token"), "{merged}");
    assert!(laptop.run("auth whoami").is_err());
    assert_eq!(laptop.run("auth whoami --context office").unwrap(), "user:ann\n");

    laptop.file("bob.yaml", &cluster.ok(&["user", "create", "bob"], ""));
    laptop.run("config import bob.yaml").unwrap();
    assert_eq!(laptop.run_with(".kube/config", "auth whoami").unwrap(), "user:bob\n");
    assert_eq!(std::fs::read_to_string(&kubeconfig).unwrap(), merged);
}
