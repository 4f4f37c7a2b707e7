//! The ranges from which ClusterIPs are allocated: one, or one per family in a dual-stack cluster.
//!
//! Invariant: the number of ranges is fixed when the cluster is initialized. All dual-stack behaviour is conditional on
//! [`Stack::Dual`], so it cannot change the effect of any entry in the log of a single-stack cluster.

pub use crate::allocate::family_of;
use crate::allocate::{AddressError, AddressPool};
use ipnet::IpNet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ranges::*;

/// Whether a cluster has one address family or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stack {
    /// One family. Only a pod's first address is used.
    Single,
    /// Both families. A pod's first address of each family is used.
    Dual,
}

/// The configured Service CIDRs: one, or two of different families separated by a comma. The first determines the
/// default family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct Cidrs {
    first: IpNet,
    second: Option<IpNet>,
}

/// The error for a string that is not a valid [`Cidrs`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be an IP network, like 10.96.0.0/12, or two of different families, like 10.96.0.0/12,fd00:96::/112")]
pub struct ParseCidrsError;

impl Cidrs {
    /// Returns the range of the default family.
    #[must_use]
    pub fn first(&self) -> IpNet {
        self.first
    }

    /// Returns all ranges, starting with that of the default family.
    pub fn iter(&self) -> impl Iterator<Item = IpNet> + use<> {
        std::iter::once(self.first).chain(self.second)
    }

    /// Returns the range that contains `address`.
    #[must_use]
    pub fn containing(&self, address: IpAddr) -> Option<IpNet> {
        self.iter().find(|range| range.contains(&address))
    }
}

impl From<IpNet> for Cidrs {
    fn from(first: IpNet) -> Self {
        Self { first, second: None }
    }
}

impl FromStr for Cidrs {
    type Err = ParseCidrsError;

    fn from_str(text: &str) -> Result<Self, ParseCidrsError> {
        let (first, second) = text.split_once(',').map_or((text, None), |(first, second)| (first, Some(second)));
        let range = |text: &str| text.parse::<IpNet>().map_err(|_| ParseCidrsError);
        let (first, second) = (range(first)?, second.map(range).transpose()?);
        let same_family = second.is_some_and(|second| second.addr().is_ipv4() == first.addr().is_ipv4());
        if same_family { Err(ParseCidrsError) } else { Ok(Self { first, second }) }
    }
}

impl TryFrom<String> for Cidrs {
    type Error = ParseCidrsError;

    fn try_from(text: String) -> Result<Self, ParseCidrsError> {
        text.parse()
    }
}

impl fmt::Display for Cidrs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.first)?;
        self.second.map_or(Ok(()), |second| write!(formatter, ",{second}"))
    }
}

/// The ClusterIP pools of a cluster, one per address family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ranges {
    first: AddressPool,
    second: Option<AddressPool>,
}

impl Ranges {
    /// Creates an instance without ranges, from which nothing can be allocated.
    #[must_use]
    pub fn empty() -> Self {
        Self { first: AddressPool::empty(), second: None }
    }

    /// Creates pools of all usable addresses in `cidrs`.
    #[must_use]
    pub fn new(cidrs: Cidrs) -> Self {
        Self { first: AddressPool::for_cidr(cidrs.first), second: cidrs.second.map(AddressPool::for_cidr) }
    }

    /// Returns whether there are pools for one family or for both.
    #[must_use]
    pub fn stack(&self) -> Stack {
        if self.second.is_some() { Stack::Dual } else { Stack::Single }
    }

    /// Returns the default family.
    #[must_use]
    pub fn family(&self) -> &'static str {
        self.first.family()
    }

    /// Returns the pool of a family, or `None` if the cluster does not have that family.
    #[must_use]
    pub fn pool(&self, family: &str) -> Option<&AddressPool> {
        [Some(&self.first), self.second.as_ref()].into_iter().flatten().find(|range| range.family() == family)
    }

    /// Returns the ranges as a comma-separated string, in the format of [`Cidrs`].
    #[must_use]
    pub fn cidr_string(&self) -> String {
        let second = self.second.iter().map(AddressPool::cidr_string);
        std::iter::once(self.first.cidr_string()).chain(second).collect::<Vec<_>>().join(",")
    }

    /// Checks that `address` can be allocated.
    ///
    /// # Errors
    /// Returns [`AddressError`] if it is out of range or already allocated.
    pub fn check(&self, address: IpAddr) -> Result<(), AddressError> {
        self.pool(family_of(address)).unwrap_or(&self.first).check(address)
    }

    /// Allocates `address`. Returns false if it is not free.
    pub fn take(&mut self, address: IpAddr) -> bool {
        self.pool_for_mut(address).take(address)
    }

    /// Releases `address`. Returns false if it is not allocated.
    pub fn release(&mut self, address: IpAddr) -> bool {
        self.pool_for_mut(address).release(address)
    }

    /// Returns how many addresses are allocated in all pools.
    #[must_use]
    pub fn allocated_count(&self) -> u128 {
        self.first.allocated_count() + self.second.as_ref().map_or(0, AddressPool::allocated_count)
    }

    /// Returns the pool for the family of `address`. Falls back to the first pool, which then rejects the address.
    fn pool_for_mut(&mut self, address: IpAddr) -> &mut AddressPool {
        match &mut self.second {
            Some(second) if second.family() == family_of(address) => second,
            _ => &mut self.first,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_one_cidr_or_two_of_different_families() {
        for text in ["10.96.0.0/12", "fd00:96::/112", "10.96.0.0/12,fd00:96::/112", "fd00:96::/112,10.96.0.0/12"] {
            let cidrs: Cidrs = text.parse().unwrap();
            assert_eq!(cidrs.to_string(), text);
            assert_eq!(Ranges::new(cidrs).cidr_string(), text);
        }
        for text in [
            "",
            "10.96.0.0",
            "10.96.0.0/99",
            "10.96.0.0/12,",
            ",10.96.0.0/12",
            "10.96.0.0/12,10.0.0.0/16",
            "fd00::/112,fd01::/112",
            "10.96.0.0/12,fd00::/112,fd01::/112",
        ] {
            assert_eq!(text.parse::<Cidrs>(), Err(ParseCidrsError), "{text:?}");
        }
    }

    #[test]
    fn allocates_from_pool_of_matching_family() {
        let mut ranges = Ranges::new("10.96.0.0/28,fd00:96::/124".parse().unwrap());
        let [ipv4, ipv6, other] = ["10.96.0.5", "fd00:96::5", "fd00:97::5"].map(|text| text.parse().unwrap());
        assert!(ranges.take(ipv4) && ranges.take(ipv6) && !ranges.take(ipv6) && !ranges.take(other));
        assert_eq!((ranges.allocated_count(), ranges.pool("IPv6").unwrap().allocated_count()), (2, 1));
        assert_eq!(ranges.check(ipv6), Err(AddressError::Taken));
        let Err(AddressError::OutOfRange { range, .. }) = ranges.check(other) else {
            panic!("expected an out-of-range error")
        };
        assert_eq!(range, "fd00:96::/124");
        assert!(ranges.release(ipv4) && ranges.release(ipv6) && !ranges.release(ipv4));
        assert_eq!(ranges, Ranges::new("10.96.0.0/28,fd00:96::/124".parse().unwrap()));
    }
}
