//! Test harness that runs the real binary on loopback, with free ports and temporary directories.

use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

pub use fairlead_testkit::free_port;
pub use fairlead_testkit::process::Process;

/// The binary under test.
pub const FAIRLEAD: &str = env!("CARGO_BIN_EXE_fairlead");

/// Puts the binary, and the prebuilt libraries that it loads, into `dir` for a user who cannot read the build directory or
/// the cache. Returns the binary's path; run it with `LD_LIBRARY_PATH` set to `dir`.
pub fn install_for_other_users(dir: &Path) -> PathBuf {
    let ldd_output = text(&Command::new("ldd").arg(FAIRLEAD).output().unwrap().stdout);
    let libraries: Vec<&Path> = ldd_output.lines().filter_map(|line| line.split(' ').nth(2)).map(Path::new).collect();
    let prebuilt =
        libraries.iter().find(|path| path.to_string_lossy().contains("librocksdb")).map(|path| path.parent());
    for file in libraries.iter().filter(|path| Some(path.parent()) == prebuilt).chain([&Path::new(FAIRLEAD)]) {
        let (source, copy) = (file.canonicalize().unwrap(), dir.join(file.file_name().unwrap()));
        if std::fs::hard_link(&source, &copy).is_err() {
            std::fs::copy(&source, &copy).unwrap();
        }
    }
    dir.join("fairlead")
}

/// A cluster of real server processes on loopback.
pub struct Cluster {
    /// The temporary directory that holds the servers' data and logs.
    pub dir: tempfile::TempDir,
    /// The administrator's client configuration. `None` if the servers run without TLS.
    pub admin: Option<PathBuf>,
    /// Extra flags passed to every server.
    pub flags: Vec<String>,
    /// The network namespace in which servers and clients run, if any.
    pub netns: Option<String>,
    /// The address on which the servers serve the REST API.
    pub https_host: String,
    /// Extra environment variables for every server.
    pub env_vars: Vec<(String, String)>,
    names: Vec<String>,
    /// Each server's gRPC, peer, HTTPS, DNS and metrics ports.
    ports: Vec<[u16; 5]>,
    /// The server processes, by index. `None` for a server that has not been started.
    pub servers: Vec<Option<Process>>,
}

impl Cluster {
    /// Starts `count` servers without TLS and waits until the cluster is ready.
    pub fn start(count: usize) -> Self {
        let mut cluster = Self::prepare(count);
        cluster.start_all();
        cluster
    }

    /// Like [`Self::start`], but with TLS. All initial members share the same CAs.
    pub fn start_secure(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare_secure(count, flags);
        cluster.start_all();
        cluster
    }

    /// Like [`Self::start_secure`], but does not start the servers.
    pub fn prepare_secure(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare(count);
        let pki_dir = cluster.dir.path().join("made");
        let mut init = Command::new(FAIRLEAD);
        let addresses: Vec<_> = (0..count).map(|index| cluster.grpc(index)).collect();
        let output = run(init.args(["--server", &addresses.join(","), "cert", "init"]).arg(&pki_dir), "");
        assert!(output.status.success(), "{}", text(&output.stderr));
        for index in 0..count {
            let ca = cluster.data_dir(index).join("pki/ca");
            std::fs::create_dir_all(&ca).unwrap();
            for file in ["client.pem", "peer.pem"] {
                std::fs::copy(pki_dir.join("ca").join(file), ca.join(file)).unwrap();
            }
        }
        cluster.admin = Some(pki_dir.join("admin.yaml"));
        cluster.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        cluster
    }

    /// Starts every server and waits until the cluster is ready.
    pub fn start_all(&mut self) {
        for index in 0..self.servers.len() {
            self.start_server(index);
        }
        self.wait_ready();
    }

    /// Allocates names, ports and a directory for `count` servers without starting them.
    pub fn prepare(count: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let names = (1..=count).map(|index| format!("n{index}")).collect();
        let ports = (0..count).map(|_| std::array::from_fn(|_| free_port())).collect();
        let servers = (0..count).map(|_| None).collect();
        let https_host = "127.0.0.1".to_owned();
        Self {
            dir,
            admin: None,
            flags: Vec::new(),
            env_vars: Vec::new(),
            netns: None,
            https_host,
            names,
            ports,
            servers,
        }
    }

    /// Builds a `fairlead` command that runs in the cluster's network namespace, if it has one.
    pub fn fairlead(&self) -> Command {
        let mut command = Command::new(if self.netns.is_some() { "ip" } else { FAIRLEAD });
        command.args(self.netns.iter().flat_map(|netns| ["netns", "exec", netns.as_str(), FAIRLEAD]));
        command.env("FAIRLEAD_MEMBER_CACHE", "off");
        command
    }

    /// Builds the command that starts server `index`.
    pub fn server_command(&self, index: usize) -> Command {
        let [grpc, _, https, dns, metrics] = self.ports[index];
        let [_, peer, ..] = self.ports[index];
        let mut command = self.fairlead();
        command.env("FAIRLEAD_DNS_UPSTREAM", "none").envs(self.env_vars.iter().cloned());
        if self.admin.is_none() {
            command.arg("--insecure");
        }
        command.args(["server", "--name", &self.names[index]]).args(&self.flags);
        command.arg("--data-dir").arg(self.data_dir(index));
        command.args(["--initial-cluster", &self.initial_cluster()]);
        for (listener, port) in [("grpc", grpc), ("peer", peer), ("dns", dns), ("metrics", metrics)] {
            command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{port}"));
        }
        command.arg("--listen-https").arg(format!("{}:{https}", self.https_host));
        command
    }

    /// Returns the value for `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let member = |(name, ports): (&String, &[u16; 5])| format!("{name}=127.0.0.1:{}", ports[1]);
        self.names.iter().zip(&self.ports).map(member).collect::<Vec<_>>().join(",")
    }

    /// Returns the data directory of server `index`.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(&self.names[index])
    }

    /// Saves a snapshot for [`Self::restore`] and returns its path.
    pub fn backup(&self) -> PathBuf {
        let file = self.dir.path().join("backup");
        self.ok(&["snapshot", "save", file.to_str().unwrap()], "");
        file
    }

    /// Replaces a single-server cluster with one restored from `backup`, at the same addresses.
    ///
    /// The state is that of the backup. The revision jumps ahead by at least a billion, and all earlier history is
    /// compacted.
    pub fn restore(&mut self, backup: &Path) {
        self.restore_data_dir(0, backup);
        self.start_all();
    }

    /// Kills server `index`, and replaces its data with `backup`.
    pub fn restore_data_dir(&mut self, index: usize, backup: &Path) {
        self.servers[index].as_mut().unwrap().kill_9();
        std::fs::remove_dir_all(self.data_dir(index)).unwrap();
        let mut command = Command::new(FAIRLEAD);
        command.args(["snapshot", "restore"]).arg(backup).args(["--name", &self.names[index]]);
        command.args(["--initial-cluster", &self.initial_cluster(), "--data-dir"]).arg(self.data_dir(index));
        let output = run(&mut command, "");
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    /// Writes two kubeconfigs and returns their paths: the administrator's, and one for `bob`, who is a viewer in
    /// `namespace`. Requires TLS.
    pub fn kubeconfigs(&self, namespace: &str) -> (PathBuf, PathBuf) {
        let dir = self.dir.path();
        let url = format!("https://{}", self.https(0));
        let (admin, bob) = (dir.join("admin.kubeconfig"), dir.join("bob.kubeconfig"));
        self.ok(&["kubeconfig", "--url", &url, "--output", admin.to_str().unwrap()], "");
        let bob_config = write(dir, "bob.yaml", &self.ok(&["user", "create", "bob"], ""));
        self.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", namespace], "");
        let mut command = Command::new(FAIRLEAD);
        command.arg("--config").arg(bob_config).args(["kubeconfig", "--url", &url, "--output"]).arg(&bob);
        let output = run(&mut command, "");
        assert!(output.status.success(), "{}", text(&output.stderr));
        (admin, bob)
    }

    /// Starts an agent in `dry-run` mode, which registers a node and sends heartbeats but programs no rules. Requires
    /// TLS.
    pub fn start_agent(&self, name: &str) -> Process {
        self.start_agent_via(0, name)
    }

    /// Like [`Self::start_agent`], but the agent connects to server `index` first.
    pub fn start_agent_via(&self, index: usize, name: &str) -> Process {
        let token = self.ok(&["token", "create"], "");
        let mut command = self.fairlead();
        command.args(["--server", &self.grpc(index), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
        command.args(["--node-name", name, "--renew-seconds", "1", "--state-dir"]).arg(self.dir.path().join(name));
        command.env("FAIRLEAD_TOKEN", token.trim());
        Process::start(&mut command, self.dir.path().join(format!("{name}.log")))
    }

    /// Starts or restarts server `index`.
    pub fn start_server(&mut self, index: usize) {
        let log = self.dir.path().join(format!("{}.log", self.names[index]));
        self.servers[index] = Some(Process::start(&mut self.server_command(index), log));
    }

    /// Returns the DNS port of server `index`.
    pub fn dns_port(&self, index: usize) -> u16 {
        self.ports[index][3]
    }

    /// Returns the gRPC address of server `index`.
    pub fn grpc(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.ports[index][0])
    }

    /// Returns the peer port of server `index`.
    pub fn peer_port(&self, index: usize) -> u16 {
        self.ports[index][1]
    }

    /// Returns the HTTPS address of server `index`.
    pub fn https(&self, index: usize) -> String {
        format!("{}:{}", self.https_host, self.ports[index][2])
    }

    /// Returns the metrics address of server `index`.
    pub fn metrics(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.ports[index][4])
    }

    /// Builds a `fairlead` client command that is configured with all servers.
    pub fn cli(&self) -> Command {
        let addresses: Vec<_> = (0..self.names.len()).map(|index| self.grpc(index)).collect();
        let mut command = self.cli_without_servers();
        if self.admin.is_none() {
            command.args(["--server", &addresses.join(",")]);
        }
        command
    }

    fn cli_without_servers(&self) -> Command {
        let mut command = self.fairlead();
        match &self.admin {
            Some(config) => command.arg("--config").arg(config),
            None => command.arg("--insecure"),
        };
        command
    }

    /// Runs `fairlead ARGS` with a manifest on standard input.
    pub fn run(&self, args: &[&str], stdin: &str) -> Output {
        run(self.cli().args(args), stdin)
    }

    /// Runs `fairlead ARGS`, asserts that it succeeds, and returns its standard output.
    pub fn ok(&self, args: &[&str], stdin: &str) -> String {
        let output = self.run(args, stdin);
        assert!(output.status.success(), "{args:?}: {}{}\n{}", text(&output.stdout), text(&output.stderr), self.logs());
        text(&output.stdout)
    }

    /// Returns the parsed output of `fairlead status -o json`.
    pub fn status(&self) -> Value {
        serde_json::from_str(&self.ok(&["status", "-o", "json"], "")).unwrap()
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        eventually("a leader", || {
            let status = self.status();
            let members = status["members"].as_array()?.clone();
            let leader = members.iter().find(|member| member["leader"] == true)?["name"].as_str()?.to_owned();
            self.names.iter().position(|name| *name == leader)
        })
    }

    /// Waits up to 60 s until the `default` namespace can be read through every started server.
    ///
    /// One answer is not enough: a majority can serve before the last server has written its files or opened its ports.
    pub fn wait_ready(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        for index in (0..self.servers.len()).filter(|index| self.servers[*index].is_some()) {
            let mut command = self.cli_without_servers();
            command.args(["--server", &self.grpc(index), "get", "namespace", "default"]);
            loop {
                let output = run(&mut command, "");
                if output.status.success() {
                    break;
                }
                let (name, error) = (&self.names[index], text(&output.stderr));
                assert!(Instant::now() < deadline, "{name} is not ready: {error}\n{}", self.logs());
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }

    /// Returns the last lines of every server's log, for failure messages.
    pub fn logs(&self) -> String {
        self.names
            .iter()
            .map(|name| {
                let log = std::fs::read_to_string(self.dir.path().join(format!("{name}.log"))).unwrap_or_default();
                let tail: Vec<_> = log.lines().rev().take(8).collect();
                format!("-- {name}\n{}\n", tail.into_iter().rev().collect::<Vec<_>>().join("\n"))
            })
            .collect()
    }
}

/// Moves this thread and what it starts into a new network namespace. A command without flags would otherwise find the
/// `fairlead dev` of another test.
pub fn enter_own_network(tag: &str) -> fairlead_testkit::namespace::Namespaces {
    let namespaces = fairlead_testkit::namespace::Namespaces::new(tag);
    namespaces.add("host").unwrap();
    namespaces.enter("host").unwrap();
    namespaces
}

/// Runs a command with text on its standard input.
pub fn run(command: &mut Command, stdin: &str) -> Output {
    use std::io::Write as _;
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
    child.wait_with_output().unwrap()
}

/// Decodes `bytes` as UTF-8, replacing invalid sequences.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Polls `attempt` until it returns a value. Panics after 60 s, which allows for busy machines.
pub fn eventually<T>(description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after 60 s waiting for: {description}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the manifest of a Service that selects `app: {name}`.
pub fn service(name: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata:\n  name: {name}\nspec:\n  selector:\n    app: {name}\n  ports:\n  - port: 80\n    targetPort: 8080\n"
    )
}

/// Writes `text` to the file `name` in `dir` and returns its path.
pub fn write(dir: &Path, name: &str, text: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path
}
