//! A minimal D-Bus client for systemd.

use std::path::Path;
use std::time::Duration;
use zbus::connection::Builder;
use zbus::message::Type;
use zbus::zvariant::{OwnedObjectPath, OwnedValue, Value};
use zbus::{Connection, MatchRule, MessageStream};

const NAME: &str = "org.freedesktop.systemd1";
const PATH: &str = "/org/freedesktop/systemd1";
const UNITS: &str = "/org/freedesktop/systemd1/unit";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";
/// The D-Bus interface of all units.
pub const UNIT: &str = "org.freedesktop.systemd1.Unit";
/// The D-Bus interface of service units.
pub const SERVICE: &str = "org.freedesktop.systemd1.Service";
/// A directory that exists only if the host was booted with systemd (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";
/// systemd's private socket, for hosts without a system bus.
const PRIVATE: &str = "/run/systemd/private";
/// Timeout for connecting and for each method call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued signals per stream.
const SIGNALS: usize = 4_096;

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
pub enum Unread {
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
const GONE: [&str; 3] = [
    "org.freedesktop.DBus.Error.UnknownObject",
    "org.freedesktop.DBus.Error.FileNotFound",
    "org.freedesktop.systemd1.NoSuchUnit",
];

impl Unread {
    fn is_gone(&self) -> bool {
        matches!(self, Self::Bus(zbus::Error::MethodError(name, ..)) if GONE.contains(&name.as_str()))
    }
}

/// One entry from `ListUnitsByPatterns`: name, description, load state, active state, sub-state, followed unit, object
/// path, job ID, job type and job path.
pub type Listed = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// A connection to systemd.
#[derive(Clone)]
pub struct Systemd {
    connection: Connection,
    /// The destination of method calls; `None` on a direct connection to systemd's private socket.
    name: Option<&'static str>,
}

impl Systemd {
    /// Connects to systemd.
    ///
    /// # Errors
    /// Returns an error if systemd is disabled, not running or unreachable.
    pub async fn connect(bus: &Bus) -> Result<Self, Unread> {
        tokio::time::timeout(CALL_TIMEOUT, connect(bus)).await.unwrap_or(Err(Unread::Slow))
    }

    async fn call<B, A>(&self, at: (&str, &str), method: &str, body: &B) -> Result<A, Unread>
    where
        B: serde::Serialize + zbus::zvariant::DynamicType + Sync,
        A: serde::de::DeserializeOwned + zbus::zvariant::Type,
    {
        let (path, interface) = at;
        let asked = self.connection.call_method(self.name, path, Some(interface), method, body);
        let answer = tokio::time::timeout(CALL_TIMEOUT, asked).await.map_err(|_| Unread::Slow)??;
        Ok(answer.body().deserialize()?)
    }

    /// Reads a property, given as interface and name, of the unit at `path`. Returns `None` if the unit no longer
    /// exists.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn property(&self, path: &str, of: (&str, &str)) -> Result<Option<OwnedValue>, Unread> {
        there(self.call((path, PROPERTIES), "Get", &of).await)
    }

    /// Lists the service units that systemd has in memory.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn services(&self) -> Result<Vec<Listed>, Unread> {
        let (states, patterns): ([&str; 0], [&str; 1]) = ([], ["*.service"]);
        self.call((PATH, MANAGER), "ListUnitsByPatterns", &(states.as_slice(), patterns.as_slice())).await
    }

    /// Returns whether a unit file exists for `unit`.
    ///
    /// # Errors
    /// Returns an error if the call fails or times out.
    pub async fn has_file(&self, unit: &str) -> Result<bool, Unread> {
        let state: Option<String> = there(self.call((PATH, MANAGER), "GetUnitFileState", &(unit,)).await)?;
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
    ) -> Result<OwnedObjectPath, Unread> {
        let more: Vec<(&str, Vec<(&str, Value<'_>)>)> = Vec::new();
        self.call((PATH, MANAGER), "StartTransientUnit", &(unit, "fail", properties, more)).await
    }

    /// Subscribes to `JobRemoved` signals, which systemd sends when a job finishes.
    ///
    /// # Errors
    /// Returns an error if the subscription fails.
    pub async fn jobs_removed(&self) -> Result<MessageStream, Unread> {
        self.subscribe().await?;
        self.signals(MatchRule::builder().interface(MANAGER)?.member("JobRemoved")?).await
    }

    /// Subscribes to unit changes. Returns one stream of property changes and one of manager signals, such as
    /// `UnitNew`.
    ///
    /// # Errors
    /// Returns an error if the subscription fails.
    pub async fn changes(&self) -> Result<[MessageStream; 2], Unread> {
        self.subscribe().await?;
        let of_units =
            MatchRule::builder().interface(PROPERTIES)?.member("PropertiesChanged")?.path_namespace(UNITS)?;
        Ok([self.signals(of_units).await?, self.signals(MatchRule::builder().interface(MANAGER)?).await?])
    }

    async fn signals(&self, rule: zbus::match_rule::Builder<'_>) -> Result<MessageStream, Unread> {
        let rule = rule.msg_type(Type::Signal);
        let rule = match self.name {
            Some(name) => rule.sender(name)?,
            None => rule,
        };
        Ok(MessageStream::for_match_rule(rule.build(), &self.connection, Some(SIGNALS)).await?)
    }

    /// Calls `Subscribe`, without which systemd sends few signals. Ignores method errors, because subscribing twice
    /// causes a harmless one.
    async fn subscribe(&self) -> Result<(), Unread> {
        match self.call::<_, ()>((PATH, MANAGER), "Subscribe", &()).await {
            Err(Unread::Bus(zbus::Error::MethodError(..))) => Ok(()),
            subscribed => subscribed,
        }
    }
}

/// Maps a not-found error to `None`.
fn there<T>(answer: Result<T, Unread>) -> Result<Option<T>, Unread> {
    match answer {
        Err(error) if error.is_gone() => Ok(None),
        answer => answer.map(Some),
    }
}

async fn connect(bus: &Bus) -> Result<Systemd, Unread> {
    match bus {
        Bus::Off => Err(Unread::Off),
        Bus::At(address) => {
            let connection = Builder::address(address.as_str())?.build().await?;
            Ok(Systemd { connection, name: Some(NAME) })
        }
        Bus::Auto if !Path::new(BOOTED).exists() => Err(Unread::NotBooted),
        Bus::Auto => match Connection::system().await {
            Ok(connection) => Ok(Systemd { connection, name: Some(NAME) }),
            Err(_) if Path::new(PRIVATE).exists() => {
                let connection = Builder::address(format!("unix:path={PRIVATE}").as_str())?.p2p().build().await?;
                Ok(Systemd { connection, name: None })
            }
            Err(error) => Err(error.into()),
        },
    }
}
