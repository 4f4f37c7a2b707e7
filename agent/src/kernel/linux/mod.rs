//! Linux backends that read and change the kernel state of the host or of a network namespace, over netlink and through
//! the iptables and nft programs.

mod conntrack;
mod dump;
mod iptables;
mod ipvs;
mod network;
mod nftables;
mod program;
mod save;
pub mod sysctl;
mod wire;

#[doc(hidden)]
pub use crate::compat::is_switched_on;

pub use conntrack::{Asked, answering};
pub use iptables::{Flavor, Iptables};
pub use ipvs::{Connection, Finding, Ipvs, preflight};
pub use network::{NetworkWatch, ROUTE_PROTOCOL, RouteSocket};
pub use nftables::Nftables;
pub(crate) use nftables::netlink::Watch as NftablesWatch;
pub use program::in_namespace;
pub(crate) use program::run;
pub(crate) use wire::address as address_of;
