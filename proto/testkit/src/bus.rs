//! A private D-Bus daemon and a fake systemd whose service units have a state, unit files and a user.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use zbus::zvariant::{OwnedObjectPath, OwnedValue, Value};
use zbus::{Connection, connection::Builder, interface};

const UNIT: &str = "org.freedesktop.systemd1.Unit";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";
/// systemd's manager interface, which lists units and signals changes to them.
pub const MANAGER: &str = "org.freedesktop.systemd1.Manager";
/// The object path of systemd's manager.
pub const ROOT: &str = "/org/freedesktop/systemd1";

type UnitListEntry = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);
type UnitProperties = Vec<(String, OwnedValue)>;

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
        daemon.wait_until_listening();
        daemon
    }

    fn spawn(dir: &Path) -> Child {
        let mut command = Command::new("dbus-daemon");
        command.arg("--nofork").arg("--nopidfile").arg("--config-file").arg(dir.join("bus.conf"));
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        spawned.expect("failed to start dbus-daemon; install it with `deploy/build/packages.sh test`")
    }

    fn wait_until_listening(&mut self) {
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
    pub fn restart(&mut self) {
        self.child = Self::spawn(self.dir.path());
        self.wait_until_listening();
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
pub struct UnitState {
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
pub type SharedUnits = Arc<Mutex<BTreeMap<String, UnitState>>>;

/// Returns the object path of a unit.
pub fn unit_path(name: &str) -> OwnedObjectPath {
    let escaped: String = name
        .bytes()
        .map(|byte| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("_{byte:02x}") })
        .collect();
    OwnedObjectPath::try_from(format!("{ROOT}/unit/{escaped}")).unwrap()
}

/// The unit that each alias stands for.
type Aliases = Arc<Mutex<BTreeMap<String, String>>>;

struct Root(SharedUnits, Aliases);

#[interface(name = "org.freedesktop.systemd1.Manager")]
impl Root {
    fn subscribe(&self) {}

    fn list_units_by_patterns(&self, _states: Vec<String>, patterns: Vec<String>) -> Vec<UnitListEntry> {
        assert_eq!(patterns, ["*.service"]);
        let units = self.0.lock().unwrap();
        let to_entry = |(name, unit): (&String, &UnitState)| {
            let (name, active) = (name.clone(), unit.active.clone());
            let (load, empty, root) = ("loaded".to_owned(), String::new(), OwnedObjectPath::try_from("/").unwrap());
            (name.clone(), empty.clone(), load, active.clone(), active, empty.clone(), unit_path(&name), 0, empty, root)
        };
        units.iter().filter(|(name, _)| name.ends_with(".service")).map(to_entry).collect()
    }

    fn get_unit(&self, name: String) -> zbus::fdo::Result<OwnedObjectPath> {
        let id = self.1.lock().unwrap().get(&name).cloned().unwrap_or(name);
        let exists = self.0.lock().unwrap().contains_key(&id);
        exists.then(|| unit_path(&id)).ok_or_else(|| zbus::fdo::Error::UnknownObject(id))
    }

    /// Refuses, as systemd does if no polkit rule allows the caller.
    fn start_transient_unit(
        &self,
        _name: String,
        _mode: String,
        _properties: UnitProperties,
        _auxiliary_units: Vec<(String, UnitProperties)>,
    ) -> zbus::fdo::Result<OwnedObjectPath> {
        Err(zbus::fdo::Error::InteractiveAuthorizationRequired("Interactive authentication required.".into()))
    }

    fn get_unit_file_state(&self, name: String) -> zbus::fdo::Result<String> {
        let exists = self.0.lock().unwrap().contains_key(&name);
        exists.then(|| "enabled".to_owned()).ok_or_else(|| zbus::fdo::Error::FileNotFound(name))
    }
}

struct Unit(SharedUnits, String, Aliases);

impl Unit {
    fn state(&self) -> UnitState {
        self.0.lock().unwrap().get(&self.1).cloned().unwrap_or_default()
    }
}

#[interface(name = "org.freedesktop.systemd1.Unit")]
impl Unit {
    #[zbus(property)]
    fn id(&self) -> String {
        self.1.clone()
    }

    #[zbus(property)]
    fn names(&self) -> Vec<String> {
        let aliases = self.2.lock().unwrap();
        aliases
            .iter()
            .filter(|(_, id)| **id == self.1)
            .map(|(alias, _)| alias.clone())
            .chain([self.1.clone()])
            .collect()
    }

    #[zbus(property)]
    fn load_state(&self) -> String {
        "loaded".to_owned()
    }

    #[zbus(property)]
    fn active_state(&self) -> String {
        self.state().active
    }

    #[zbus(property)]
    fn sub_state(&self) -> String {
        self.state().active
    }

    #[zbus(property)]
    fn fragment_path(&self) -> String {
        self.state().files.first().map(|path| path.display().to_string()).unwrap_or_default()
    }

    #[zbus(property)]
    fn drop_in_paths(&self) -> Vec<String> {
        self.state().files.iter().skip(1).map(|path| path.display().to_string()).collect()
    }

    #[zbus(property, name = "InvocationID")]
    fn invocation_id(&self) -> Vec<u8> {
        vec![self.state().invocation; 16]
    }
}

struct Service(Unit);

#[interface(name = "org.freedesktop.systemd1.Service")]
impl Service {
    #[zbus(property)]
    fn user(&self) -> String {
        self.0.state().user
    }

    #[zbus(property, name = "TimeoutStopUSec")]
    fn timeout_stop_usec(&self) -> u64 {
        7_500_000
    }
}

/// A fake systemd.
pub struct Systemd {
    connection: Connection,
    units: SharedUnits,
    aliases: Aliases,
}

impl Systemd {
    /// Connects to the bus and serves `units`.
    pub async fn start(daemon: &Daemon, units: SharedUnits) -> Self {
        let builder = Builder::address(daemon.address().as_str()).unwrap();
        let aliases = Aliases::default();
        let builder = builder.serve_at(ROOT, Root(units.clone(), aliases.clone())).unwrap();
        let systemd = Self { connection: builder.build().await.unwrap(), units, aliases };
        let names: Vec<String> = systemd.units.lock().unwrap().keys().cloned().collect();
        for name in names {
            systemd.serve(&name).await;
        }
        // Request the bus name last, so that all units exist when clients discover the service.
        systemd.connection.request_name("org.freedesktop.systemd1").await.unwrap();
        systemd
    }

    async fn serve(&self, name: &str) {
        let server = self.connection.object_server();
        let unit = || Unit(self.units.clone(), name.to_owned(), self.aliases.clone());
        server.at(unit_path(name), unit()).await.unwrap();
        if name.ends_with(".service") {
            server.at(unit_path(name), Service(unit())).await.unwrap();
        }
    }

    /// Gives the unit `name` another name.
    pub fn add_alias(&self, alias: &str, name: &str) {
        self.aliases.lock().unwrap().insert(alias.to_owned(), name.to_owned());
    }

    /// Adds or modifies a unit and emits the corresponding signal.
    pub async fn update_unit(&self, name: &str, update: impl FnOnce(&mut UnitState)) {
        let is_new = !self.units.lock().unwrap().contains_key(name);
        if is_new {
            self.serve(name).await;
        }
        let unit = {
            let mut units = self.units.lock().unwrap();
            let unit = units.entry(name.to_owned()).or_default();
            update(unit);
            unit.clone()
        };
        if is_new {
            self.signal(ROOT, MANAGER, "UnitNew", &(name, unit_path(name))).await;
            return;
        }
        let changed: BTreeMap<&str, Value<'_>> = [
            ("ActiveState", Value::from(unit.active.as_str())),
            ("SubState", Value::from(unit.active.as_str())),
            ("InvocationID", Value::from(vec![unit.invocation; 16])),
        ]
        .into();
        self.signal(unit_path(name).as_str(), PROPERTIES, "PropertiesChanged", &(UNIT, changed, Vec::<&str>::new()))
            .await;
    }

    /// Emits a D-Bus signal.
    pub async fn signal<B: serde::Serialize + zbus::zvariant::DynamicType>(
        &self,
        path: &str,
        interface: &str,
        member: &str,
        body: &B,
    ) {
        self.connection.emit_signal(None::<zbus::names::BusName<'_>>, path, interface, member, body).await.unwrap();
    }
}
