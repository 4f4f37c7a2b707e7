//! A minimal D-Bus client for systemd.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use zbus::connection::Builder;
use zbus::message::Type;
use zbus::zvariant::{OwnedObjectPath, OwnedValue, Value};
use zbus::{Connection, MatchRule, MessageStream};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::systemd::*;

const BUS_NAME: &str = "org.freedesktop.systemd1";
const MANAGER_PATH: &str = "/org/freedesktop/systemd1";
const UNIT_PATH_PREFIX: &str = "/org/freedesktop/systemd1/unit";
const MANAGER_INTERFACE: &str = "org.freedesktop.systemd1.Manager";
const PROPERTIES_INTERFACE: &str = "org.freedesktop.DBus.Properties";
/// The D-Bus interface of all units.
pub const UNIT_INTERFACE: &str = "org.freedesktop.systemd1.Unit";
/// The D-Bus interface of service units.
pub const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
/// A directory that exists only if the host was booted with systemd (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";
/// systemd's private socket, for hosts without a system bus.
const PRIVATE_SOCKET: &str = "/run/systemd/private";
/// Timeout for connecting and for each method call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued signals per stream.
const MAX_QUEUED_SIGNALS: usize = 4_096;

/// Selects how to connect to systemd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Bus {
    /// Does not connect.
    Off,
    /// Uses the system bus, or else systemd's private socket, if the host runs systemd.
    #[default]
    Auto,
    /// Uses the bus at this D-Bus address.
    At(String),
}

/// An error in communicating with systemd.
#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    /// The agent runs with `--systemd off`.
    #[error("systemd support is disabled (--systemd off)")]
    Off,
    /// The host was not booted with systemd.
    #[error("this host is not running systemd ({BOOTED} does not exist)")]
    NotBooted,
    /// The D-Bus connection or a method call failed.
    #[error("D-Bus: {0}")]
    Bus(#[from] zbus::Error),
    /// A value does not have the type that systemd documents.
    #[error("D-Bus: {0}")]
    Value(#[from] zbus::zvariant::Error),
    /// Connecting or a method call timed out.
    #[error("D-Bus: no response within {} s", CALL_TIMEOUT.as_secs())]
    Slow,
    /// The connection was closed.
    #[error("D-Bus: the connection was closed")]
    Ended,
}

/// The D-Bus errors that mean that a unit does not exist. After any other error, such as systemd leaving the bus, the
/// unit's state is unknown.
const NOT_FOUND_ERRORS: [&str; 3] = [
    "org.freedesktop.DBus.Error.UnknownObject",
    "org.freedesktop.DBus.Error.FileNotFound",
    "org.freedesktop.systemd1.NoSuchUnit",
];

impl SystemdError {
    fn is_not_found(&self) -> bool {
        matches!(self, Self::Bus(zbus::Error::MethodError(name, ..)) if NOT_FOUND_ERRORS.contains(&name.as_str()))
    }
}

/// One entry from `ListUnitsByPatterns`: name, description, load state, active state, sub-state, followed unit, object
/// path, job ID, job type and job path.
pub type UnitListEntry =
    (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// A connection to systemd.
#[derive(Clone)]
pub struct Systemd {
    connection: Connection,
    /// The destination of method calls; `None` on a direct connection to systemd's private socket.
    destination: Option<&'static str>,
}

impl Systemd {
    /// Connects to systemd.
    ///
    /// # Errors
    /// Returns an error if systemd is disabled, not running or unreachable.
    pub async fn connect(bus: &Bus) -> Result<Self, SystemdError> {
        tokio::time::timeout(CALL_TIMEOUT, connect(bus)).await.unwrap_or(Err(SystemdError::Slow))
    }

    async fn call<B, A>(&self, path: &str, interface: &str, method: &str, body: &B) -> Result<A, SystemdError>
    where
        B: serde::Serialize + zbus::zvariant::DynamicType + Sync,
        A: serde::de::DeserializeOwned + zbus::zvariant::Type,
    {
        let call = self.connection.call_method(self.destination, path, Some(interface), method, body);
        let reply = tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| SystemdError::Slow)??;
        Ok(reply.body().deserialize()?)
    }

    /// Reads a property, given as interface and name, of the unit at `path`. Returns `None` if the unit no longer
    /// exists.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn property(&self, path: &str, property: (&str, &str)) -> Result<Option<OwnedValue>, SystemdError> {
        optional(self.call(path, PROPERTIES_INTERFACE, "Get", &property).await)
    }

    /// Reads all properties of one interface of the unit at `path`. There are none if the unit no longer exists.
    pub(super) async fn properties(
        &self,
        path: &str,
        interface: &str,
    ) -> Result<BTreeMap<String, OwnedValue>, SystemdError> {
        Ok(optional(self.call(path, PROPERTIES_INTERFACE, "GetAll", &(interface,)).await)?.unwrap_or_default())
    }

    /// Lists the service units that systemd has in memory.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn services(&self) -> Result<Vec<UnitListEntry>, SystemdError> {
        let (states, patterns): ([&str; 0], [&str; 1]) = ([], ["*.service"]);
        self.call(MANAGER_PATH, MANAGER_INTERFACE, "ListUnitsByPatterns", &(states.as_slice(), patterns.as_slice()))
            .await
    }

    /// Returns the object path of the unit with this name or alias, or `None` if systemd does not have it in memory.
    ///
    /// `LoadUnit` would find it anyway, but the signals for loading and unloading it would trigger the next scan.
    pub(in crate::pods::workload) async fn unit_path(
        &self,
        name: &str,
    ) -> Result<Option<OwnedObjectPath>, SystemdError> {
        optional(self.call(MANAGER_PATH, MANAGER_INTERFACE, "GetUnit", &(name,)).await)
    }

    /// Returns whether a unit file exists for `unit`.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn has_file(&self, unit: &str) -> Result<bool, SystemdError> {
        let state: Option<String> =
            optional(self.call(MANAGER_PATH, MANAGER_INTERFACE, "GetUnitFileState", &(unit,)).await)?;
        Ok(state.is_some())
    }

    /// Starts a transient unit and returns the object path of its start job.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn start_transient(
        &self,
        unit: &str,
        properties: Vec<(&'static str, Value<'_>)>,
    ) -> Result<OwnedObjectPath, SystemdError> {
        let auxiliary_units: Vec<(&str, Vec<(&str, Value<'_>)>)> = Vec::new();
        self.call(MANAGER_PATH, MANAGER_INTERFACE, "StartTransientUnit", &(unit, "fail", properties, auxiliary_units))
            .await
    }

    /// Subscribes to `JobRemoved` signals, which systemd sends when a job finishes.
    ///
    /// # Errors
    /// Returns an error if the subscription fails.
    pub async fn jobs_removed(&self) -> Result<MessageStream, SystemdError> {
        self.subscribe().await?;
        self.signals(MatchRule::builder().interface(MANAGER_INTERFACE)?.member("JobRemoved")?).await
    }

    /// Subscribes to unit changes. Returns one stream of property changes and one of manager signals, such as
    /// `UnitNew`.
    ///
    /// # Errors
    /// Returns an error if the subscription fails.
    pub async fn changes(&self) -> Result<[MessageStream; 2], SystemdError> {
        self.subscribe().await?;
        let unit_rule = MatchRule::builder()
            .interface(PROPERTIES_INTERFACE)?
            .member("PropertiesChanged")?
            .path_namespace(UNIT_PATH_PREFIX)?;
        Ok([self.signals(unit_rule).await?, self.signals(MatchRule::builder().interface(MANAGER_INTERFACE)?).await?])
    }

    async fn signals(&self, rule: zbus::match_rule::Builder<'_>) -> Result<MessageStream, SystemdError> {
        let rule = rule.msg_type(Type::Signal);
        let rule = match self.destination {
            Some(name) => rule.sender(name)?,
            None => rule,
        };
        let stream = MessageStream::for_match_rule(rule.build(), &self.connection, Some(MAX_QUEUED_SIGNALS));
        Ok(tokio::time::timeout(CALL_TIMEOUT, stream).await.map_err(|_| SystemdError::Slow)??)
    }

    /// Calls `Subscribe`, without which systemd sends few signals. Ignores method errors, because subscribing twice
    /// causes a harmless one.
    async fn subscribe(&self) -> Result<(), SystemdError> {
        match self.call::<_, ()>(MANAGER_PATH, MANAGER_INTERFACE, "Subscribe", &()).await {
            Err(SystemdError::Bus(zbus::Error::MethodError(..))) => Ok(()),
            subscribed => subscribed,
        }
    }
}

/// Maps a not-found error to `None`.
fn optional<T>(reply: Result<T, SystemdError>) -> Result<Option<T>, SystemdError> {
    match reply {
        Err(error) if error.is_not_found() => Ok(None),
        reply => reply.map(Some),
    }
}

async fn connect(bus: &Bus) -> Result<Systemd, SystemdError> {
    match bus {
        Bus::Off => Err(SystemdError::Off),
        Bus::At(address) => {
            let connection = Builder::address(address.as_str())?.build().await?;
            Ok(Systemd { connection, destination: Some(BUS_NAME) })
        }
        Bus::Auto if !Path::new(BOOTED).exists() => Err(SystemdError::NotBooted),
        Bus::Auto => match Connection::system().await {
            Ok(connection) => Ok(Systemd { connection, destination: Some(BUS_NAME) }),
            Err(_) if Path::new(PRIVATE_SOCKET).exists() => {
                let connection =
                    Builder::address(format!("unix:path={PRIVATE_SOCKET}").as_str())?.p2p().build().await?;
                Ok(Systemd { connection, destination: None })
            }
            Err(error) => Err(error.into()),
        },
    }
}
