//! A private D-Bus daemon and a fake systemd whose service units have a state, unit files and a user.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use zbus::zvariant::{OwnedObjectPath, Value};
use zbus::{Connection, connection::Builder, interface};

const UNIT: &str = "org.freedesktop.systemd1.Unit";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";
/// systemd's manager interface, which lists units and signals changes to them.
pub const MANAGER: &str = "org.freedesktop.systemd1.Manager";
/// The object path of systemd's manager.
pub const ROOT: &str = "/org/freedesktop/systemd1";

type Listed = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// A `dbus-daemon` process that is stopped when dropped.
pub struct Daemon {
    child: Child,
    /// The daemon's directory. Tests also put unit files here.
    pub dir: tempfile::TempDir,
}

impl Daemon {
    /// Starts a daemon and waits until it accepts connections.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = format!(
            "<!DOCTYPE busconfig PUBLIC '-//freedesktop//DTD D-Bus Bus Configuration 1.0//EN' \
             'http://www.freedesktop.org/standards/dbus/1.0/busconfig.dtd'><busconfig><type>system</type>\
             <listen>unix:path={}</listen><auth>EXTERNAL</auth><policy context='default'><allow own='*'/>\
             <allow send_destination='*'/><allow receive_sender='*'/></policy></busconfig>",
            dir.path().join("bus").display()
        );
        std::fs::write(dir.path().join("bus.conf"), config).unwrap();
        let mut daemon = Self { child: Self::spawn(dir.path()), dir };
        daemon.wait();
        daemon
    }

    fn spawn(dir: &Path) -> Child {
        let mut command = Command::new("dbus-daemon");
        command.arg("--nofork").arg("--nopidfile").arg("--config-file").arg(dir.join("bus.conf"));
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        spawned.expect("failed to start dbus-daemon; install it with `deploy/build/packages.sh test`")
    }

    fn wait(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        // The socket file exists before the daemon listens on it.
        while UnixStream::connect(self.dir.path().join("bus")).is_err() {
            assert!(Instant::now() < deadline, "dbus-daemon did not start listening");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the daemon's D-Bus address.
    pub fn address(&self) -> String {
        format!("unix:path={}", self.dir.path().join("bus").display())
    }

    /// Starts a stopped daemon again at the same address.
    pub fn start_again(&mut self) {
        self.child = Self::spawn(self.dir.path());
        self.wait();
    }

    /// Kills the daemon, which closes all connections to it.
    pub fn stop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(self.dir.path().join("bus"));
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The state of one unit in the fake systemd.
#[derive(Clone, Default)]
pub struct Fact {
    /// The `ActiveState` property.
    pub active: String,
    /// The byte that is repeated to form the `InvocationID` property.
    pub invocation: u8,
    /// The unit file, followed by its drop-ins.
    pub files: Vec<PathBuf>,
    /// The `User` property.
    pub user: String,
}

/// Unit states by name, shared between a test and the fake systemd.
pub type Facts = Arc<Mutex<BTreeMap<String, Fact>>>;

/// Returns the object path of a unit.
pub fn path(name: &str) -> OwnedObjectPath {
    let escaped: String = name
        .bytes()
        .map(|byte| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("_{byte:02x}") })
        .collect();
    OwnedObjectPath::try_from(format!("{ROOT}/unit/{escaped}")).unwrap()
}

struct Root(Facts);

#[interface(name = "org.freedesktop.systemd1.Manager")]
impl Root {
    fn subscribe(&self) {}

    fn list_units_by_patterns(&self, _states: Vec<String>, patterns: Vec<String>) -> Vec<Listed> {
        assert_eq!(patterns, ["*.service"]);
        let facts = self.0.lock().unwrap();
        let listed = |(name, fact): (&String, &Fact)| {
            let (name, active) = (name.clone(), fact.active.clone());
            let (load, none, root) = ("loaded".to_owned(), String::new(), OwnedObjectPath::try_from("/").unwrap());
            (name.clone(), none.clone(), load, active.clone(), active, none.clone(), path(&name), 0, none, root)
        };
        facts.iter().map(listed).collect()
    }

    fn get_unit_file_state(&self, name: String) -> zbus::fdo::Result<String> {
        let is_there = self.0.lock().unwrap().contains_key(&name);
        is_there.then(|| "enabled".to_owned()).ok_or_else(|| zbus::fdo::Error::FileNotFound(name))
    }
}

struct Unit(Facts, String);

impl Unit {
    fn fact(&self) -> Fact {
        self.0.lock().unwrap().get(&self.1).cloned().unwrap_or_default()
    }
}

#[interface(name = "org.freedesktop.systemd1.Unit")]
impl Unit {
    #[zbus(property)]
    fn fragment_path(&self) -> String {
        self.fact().files.first().map(|path| path.display().to_string()).unwrap_or_default()
    }

    #[zbus(property)]
    fn drop_in_paths(&self) -> Vec<String> {
        self.fact().files.iter().skip(1).map(|path| path.display().to_string()).collect()
    }

    #[zbus(property, name = "InvocationID")]
    fn invocation_id(&self) -> Vec<u8> {
        vec![self.fact().invocation; 16]
    }
}

struct Service(Unit);

#[interface(name = "org.freedesktop.systemd1.Service")]
impl Service {
    #[zbus(property)]
    fn user(&self) -> String {
        self.0.fact().user
    }

    #[zbus(property, name = "TimeoutStopUSec")]
    fn timeout_stop_usec(&self) -> u64 {
        7_500_000
    }
}

/// A fake systemd.
pub struct Systemd {
    connection: Connection,
    facts: Facts,
}

impl Systemd {
    /// Connects to the bus and serves `units`.
    pub async fn start(daemon: &Daemon, facts: Facts) -> Self {
        let builder = Builder::address(daemon.address().as_str()).unwrap();
        let builder = builder.serve_at(ROOT, Root(facts.clone())).unwrap();
        let systemd = Self { connection: builder.build().await.unwrap(), facts };
        let names: Vec<String> = systemd.facts.lock().unwrap().keys().cloned().collect();
        for name in names {
            systemd.serve(&name).await;
        }
        // Request the bus name last, so that all units exist when clients discover the service.
        systemd.connection.request_name("org.freedesktop.systemd1").await.unwrap();
        systemd
    }

    async fn serve(&self, name: &str) {
        let server = self.connection.object_server();
        server.at(path(name), Unit(self.facts.clone(), name.to_owned())).await.unwrap();
        server.at(path(name), Service(Unit(self.facts.clone(), name.to_owned()))).await.unwrap();
    }

    /// Adds or modifies a unit and emits the corresponding signal.
    pub async fn change(&self, name: &str, change: impl FnOnce(&mut Fact)) {
        let is_new = !self.facts.lock().unwrap().contains_key(name);
        if is_new {
            self.serve(name).await;
        }
        let fact = {
            let mut facts = self.facts.lock().unwrap();
            let fact = facts.entry(name.to_owned()).or_default();
            change(fact);
            fact.clone()
        };
        if is_new {
            self.signal(ROOT, (MANAGER, "UnitNew"), &(name, path(name))).await;
            return;
        }
        let changed: BTreeMap<&str, Value<'_>> = [
            ("ActiveState", Value::from(fact.active.as_str())),
            ("SubState", Value::from(fact.active.as_str())),
            ("InvocationID", Value::from(vec![fact.invocation; 16])),
        ]
        .into();
        self.signal(path(name).as_str(), (PROPERTIES, "PropertiesChanged"), &(UNIT, changed, Vec::<&str>::new())).await;
    }

    /// Emits a D-Bus signal.
    pub async fn signal<B: serde::Serialize + zbus::zvariant::DynamicType>(
        &self,
        path: &str,
        (interface, member): (&str, &str),
        body: &B,
    ) {
        self.connection.emit_signal(None::<zbus::names::BusName<'_>>, path, interface, member, body).await.unwrap();
    }
}
