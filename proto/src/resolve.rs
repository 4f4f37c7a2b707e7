//! Resolves the names of servers. On a host whose resolver is Fairlead's DNS, that DNS must not be needed to reach them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};

/// How long the bypass is alone. After that, the C library is asked too, and the first address wins.
const HEAD_START: Duration = Duration::from_millis(500);

/// Resolves a host name without Fairlead's DNS. It yields no address if the C library should be asked.
pub type Bypass = fn(String) -> Pin<Box<dyn Future<Output = Vec<IpAddr>> + Send>>;

static BYPASS: OnceLock<Bypass> = OnceLock::new();

/// Sets the bypass of this process. Only the first call has an effect.
pub fn set_bypass(bypass: Bypass) {
    let _ = BYPASS.set(bypass);
}

/// Returns the addresses of `authority`, which is `HOST:PORT`.
///
/// # Errors
/// Returns the C library's error if the name has no address.
pub async fn lookup(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let system = async { lookup_host(authority).await.map(Iterator::collect) };
    let named = authority.rsplit_once(':').filter(|_| authority.parse::<SocketAddr>().is_err());
    let named = named.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let Some((bypass, (host, port))) = BYPASS.get().zip(named) else { return system.await };
    let direct = async {
        let addresses: Vec<SocketAddr> =
            bypass(host.to_owned()).await.into_iter().map(|ip| (ip, port).into()).collect();
        Some(addresses).filter(|addresses| !addresses.is_empty())
    };
    first_success(direct, system).await
}

async fn first_success<T>(
    direct: impl Future<Output = Option<T>>,
    system: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let (mut direct, mut system) = (pin!(direct), pin!(system));
    let found = match tokio::time::timeout(HEAD_START, &mut direct).await {
        Ok(found) => found,
        Err(_) => tokio::select! {
            found = &mut direct => found,
            result = &mut system => return match result {
                Ok(found) => Ok(found),
                Err(error) => direct.await.ok_or(error),
            },
        },
    };
    match found {
        Some(found) => Ok(found),
        None => system.await,
    }
}

/// Connects to the first address of `authority` that accepts.
pub(crate) async fn connect(authority: &str) -> io::Result<TcpStream> {
    TcpStream::connect(lookup(authority).await?.as_slice()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn bypass_wins_unless_it_fails_or_is_much_slower() {
        for (direct, system, expected) in [
            ((400, true), (0, true), Some("direct")),
            ((9_000, true), (0, true), Some("system")),
            ((3_000, true), (0, false), Some("direct")),
            ((0, false), (9_000, true), Some("system")),
            ((700, false), (9_000, true), Some("system")),
            ((700, false), (0, false), None),
        ] {
            let answer = async |(millis, is_found): (u64, bool), name| {
                sleep(Duration::from_millis(millis)).await;
                is_found.then_some(name)
            };
            let library = async { answer(system, "system").await.ok_or(io::Error::other("not found")) };
            assert_eq!(first_success(answer(direct, "direct"), library).await.ok(), expected, "{direct:?} {system:?}");
        }
    }
}
