//! Allocation pools for ClusterIPs and NodePorts. Cloning a pool is O(1); allocating and releasing are O(log n).
//!
//! Dynamic allocation leaves a static band at the low end for values that users choose (KEP-3070 for addresses,
//! KEP-3668 for ports), and uses that band only when the rest is full. A pool does not track owners. `State::replace`
//! keeps the allocated values equal to those that Services hold.

use ipnet::IpNet;
use rpds::RedBlackTreeMapSync;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::allocate::*;

/// A range of numbers, each either free or allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    first: u128,
    last: u128,
    /// The first number of the dynamic band. The static band lies below it.
    dynamic_start: u128,
    /// The maximal free intervals, as a map from each interval's last number to its first.
    free: RedBlackTreeMapSync<u128, u128>,
}

impl Pool {
    /// Creates a pool that contains no numbers.
    #[must_use]
    pub fn empty() -> Self {
        Self { first: 1, last: 0, dynamic_start: 1, free: RedBlackTreeMapSync::new_sync() }
    }

    /// Creates a pool with all of `first..=last` free. The lowest `static_band` numbers form the static band.
    #[must_use]
    pub fn new(first: u128, last: u128, static_band: u128) -> Self {
        if first > last {
            return Self::empty();
        }
        let dynamic = first.saturating_add(static_band).min(last);
        let mut free = RedBlackTreeMapSync::new_sync();
        free.insert_mut(last, first);
        Self { first, last, dynamic_start: dynamic, free }
    }

    /// Creates a pool of the ports `first..=last`.
    #[must_use]
    pub fn for_ports(first: u16, last: u16) -> Self {
        let size = (u128::from(last) + 1).saturating_sub(u128::from(first));
        Self::new(first.into(), last.into(), port_band(size))
    }

    /// Returns true if `number` is in the pool's range.
    #[must_use]
    pub fn contains(&self, number: u128) -> bool {
        self.first <= number && number <= self.last
    }

    /// Returns true if `number` is in the pool's range and not allocated.
    #[must_use]
    pub fn is_free(&self, number: u128) -> bool {
        self.first_free_from(number) == Some(number)
    }

    /// Allocates `number`. Returns false if it is not free.
    pub fn take(&mut self, number: u128) -> bool {
        let Some((end, start)) = self.free.range(number..).next().map(|(end, start)| (*end, *start)) else {
            return false;
        };
        if start > number {
            return false;
        }
        self.free.remove_mut(&end);
        if start < number {
            self.free.insert_mut(number - 1, start);
        }
        if number < end {
            self.free.insert_mut(end, number + 1);
        }
        true
    }

    /// Releases `number`. Returns false if it is not allocated.
    pub fn release(&mut self, number: u128) -> bool {
        if !self.contains(number) || self.is_free(number) {
            return false;
        }
        let mut start = number;
        let mut end = number;
        if let Some(left) = number.checked_sub(1).and_then(|before| self.free.get(&before).copied()) {
            self.free.remove_mut(&(number - 1));
            start = left;
        }
        let right = number.checked_add(1).and_then(|after| self.free.range(after..).next());
        if let Some((right, _)) = right.map(|(end, start)| (*end, *start)).filter(|(_, start)| *start == number + 1) {
            self.free.remove_mut(&right);
            end = right;
        }
        self.free.insert_mut(end, start);
        true
    }

    /// Returns the number that a dynamic allocation would get, or `None` if the pool is full.
    ///
    /// The search starts at the position in the dynamic band that `seed` selects and wraps around. If that band is
    /// full, the static band is searched in the same way.
    #[must_use]
    pub fn next(&self, seed: u64) -> Option<u128> {
        self.next_except(seed, |_| None)
    }

    /// Like [`Self::next`], but skips excluded blocks. `excluded` returns the last number of the block that contains a number.
    fn next_except(&self, seed: u64, mut excluded: impl FnMut(u128) -> Option<u128>) -> Option<u128> {
        if self.first > self.last {
            return None;
        }
        let mut first_between = |mut from: u128, to: u128| loop {
            let number = self.first_free_from(from).filter(|number| *number <= to)?;
            match excluded(number) {
                Some(last) => from = last.max(number).checked_add(1)?,
                None => return Some(number),
            }
        };
        let mut next_within = |low: u128, high: u128| {
            let hint = low + u128::from(seed) % (high - low + 1);
            first_between(hint, high).or_else(|| first_between(low, hint.checked_sub(1)?))
        };
        let upper = next_within(self.dynamic_start, self.last);
        upper.or_else(|| {
            (self.first < self.dynamic_start).then(|| next_within(self.first, self.dynamic_start - 1)).flatten()
        })
    }

    /// Returns how many numbers are allocated.
    #[must_use]
    pub fn allocated_count(&self) -> u128 {
        if self.first > self.last {
            return 0;
        }
        let free = self.free.iter().map(|(end, start)| end - start + 1).sum::<u128>();
        self.last - self.first + 1 - free
    }

    /// Returns the smallest free number that is at least `number`.
    fn first_free_from(&self, number: u128) -> Option<u128> {
        self.free.range(number..).next().map(|(_, start)| number.max(*start))
    }
}

/// The pool of ClusterIPs in one CIDR. The network address and the IPv4 broadcast address are never allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressPool {
    net: Option<IpNet>,
    pool: Pool,
}

/// Why a requested ClusterIP cannot be allocated. The messages match Kubernetes'.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// Another Service holds the address.
    #[error("provided IP is already allocated")]
    Taken,
    /// The address is not a usable address of the Service CIDR.
    #[error("the provided IP ({address}) is not in the valid range. The range of valid IPs is {range}")]
    OutOfRange {
        /// The requested address.
        address: String,
        /// The Service CIDR.
        range: String,
    },
}

impl AddressPool {
    /// Creates a pool without a range, from which nothing can be allocated.
    #[must_use]
    pub fn empty() -> Self {
        Self { net: None, pool: Pool::empty() }
    }

    /// Creates a pool of all usable addresses in `net`.
    #[must_use]
    pub fn for_cidr(net: IpNet) -> Self {
        let net = net.trunc();
        let (base, top) = (to_number(net.network()), to_number(net.broadcast()));
        let last = if net.addr().is_ipv4() { top.saturating_sub(1) } else { top };
        let size = (top - base).saturating_add(1);
        let pool = if base == top { Pool::empty() } else { Pool::new(base + 1, last, address_band(size)) };
        Self { net: Some(net), pool }
    }

    /// Returns the Kubernetes name of the address family: `IPv4` or `IPv6`.
    #[must_use]
    pub fn family(&self) -> &'static str {
        self.net.map_or("IPv4", |net| family_of(net.addr()))
    }

    /// Returns the CIDR, or `None` before the cluster is initialized.
    #[must_use]
    pub fn network(&self) -> Option<IpNet> {
        self.net
    }

    /// Returns the CIDR as a string, which is empty before the cluster is initialized.
    #[must_use]
    pub fn cidr_string(&self) -> String {
        self.net.map(|net| net.to_string()).unwrap_or_default()
    }

    /// Checks that `address` can be allocated.
    ///
    /// # Errors
    /// Returns [`AddressError`] if it is out of range or already allocated.
    pub fn check(&self, address: IpAddr) -> Result<(), AddressError> {
        let in_range = self.net.is_some_and(|net| net.contains(&address)) && self.pool.contains(to_number(address));
        if !in_range {
            return Err(AddressError::OutOfRange { address: address.to_string(), range: self.cidr_string() });
        }
        if self.pool.is_free(to_number(address)) { Ok(()) } else { Err(AddressError::Taken) }
    }

    /// Allocates `address`. Returns false if it is not free.
    pub fn take(&mut self, address: IpAddr) -> bool {
        self.check(address).is_ok() && self.pool.take(to_number(address))
    }

    /// Releases `address`. Returns false if it is not allocated.
    pub fn release(&mut self, address: IpAddr) -> bool {
        self.net.is_some_and(|net| net.contains(&address)) && self.pool.release(to_number(address))
    }

    /// Returns the address that a dynamic allocation would get, or `None` if the range is full.
    /// Skips the networks that `excluded` returns for an address, each in one step.
    pub fn next_except(&self, seed: u64, mut excluded: impl FnMut(IpAddr) -> Option<IpNet>) -> Option<IpAddr> {
        let last_excluded = |candidate: u128| Some(to_number(excluded(self.address(candidate)?)?.broadcast()));
        self.address(self.pool.next_except(seed, last_excluded)?)
    }

    fn address(&self, number: u128) -> Option<IpAddr> {
        match self.net? {
            IpNet::V4(_) => u32::try_from(number).ok().map(|bits| IpAddr::V4(Ipv4Addr::from(bits))),
            IpNet::V6(_) => Some(IpAddr::V6(Ipv6Addr::from(number))),
        }
    }

    /// Returns how many addresses are allocated.
    #[must_use]
    pub fn allocated_count(&self) -> u128 {
        self.pool.allocated_count()
    }
}

/// Hashes the identity of a request into a seed for [`Pool::next`].
///
/// The seed spreads allocations over the range and is the same on every server. FNV-1a suffices because the result must
/// be evenly distributed but need not be unpredictable.
#[must_use]
pub fn seed(parts: &[&str]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in parts.iter().flat_map(|part| part.bytes().chain([0xff])) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    // Mix in the high bits: FNV's low bits depend too directly on the last input byte to be used with a modulus.
    hash ^ (hash >> 32)
}

/// Returns the size of the static band of an address range (KEP-3070): `min(max(16, size/16), 256)`, or 0 for 16
/// addresses or fewer.
#[must_use]
pub fn address_band(size: u128) -> u128 {
    if size <= 16 { 0 } else { (size / 16).clamp(16, 256) }
}

/// Returns the size of the static band of a port range (KEP-3668): `min(max(16, size/32), 128)`, or 0 for 16 ports or
/// fewer.
#[must_use]
pub fn port_band(size: u128) -> u128 {
    if size <= 16 { 0 } else { (size / 32).clamp(16, 128) }
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)),
        IpAddr::V6(address) => u128::from(address),
    }
}

/// Returns the Kubernetes name of an address's family: `IPv4` or `IPv6`.
#[must_use]
pub fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn static_band_sizes_match_kubernetes() {
        for (size, band) in [
            (1_u128, 0),
            (8, 0),
            (16, 0),
            (32, 16),
            (64, 16),
            (256, 16),
            (1024, 64),
            (65_536, 256),
            (1 << 20, 256),
            (u128::MAX, 256),
        ] {
            assert_eq!(address_band(size), band, "range of {size} addresses");
        }
        for (size, band) in [(1_u128, 0), (16, 0), (17, 16), (512, 16), (2768, 86), (4096, 128), (65_535, 128)] {
            assert_eq!(port_band(size), band, "range of {size} ports");
        }
    }

    #[test]
    fn allocates_each_usable_address_once_dynamic_band_first() {
        for length in 0..=32_u8 {
            check_allocation_order(&format!("10.96.0.0/{length}"), 32 - length, 2);
        }
        for length in (0..=128_u8).step_by(3).chain(120..=128) {
            check_allocation_order(&format!("fd00::/{length}"), 128 - length, 1);
        }
    }

    /// Allocates and releases up to 600 addresses of a range that has `bits` host bits and `reserved` unusable
    /// addresses.
    fn check_allocation_order(cidr: &str, bits: u8, reserved: u128) {
        let net: IpNet = cidr.parse().unwrap();
        let mut addresses = AddressPool::for_cidr(net);
        let size = 1_u128.checked_shl(bits.into()).unwrap_or(u128::MAX);
        let usable = size.saturating_sub(reserved);
        let (base, band) = (to_number(net.trunc().addr()), address_band(size));
        let mut seen = BTreeSet::new();
        for count in 0..usable.min(600) {
            let address = addresses.next_except(seed(&[cidr, &count.to_string()]), |_| None).unwrap();
            assert!(addresses.take(address) && !addresses.take(address));
            assert!(net.contains(&address) && address != net.network(), "{address} of {cidr}");
            assert!(address.is_ipv6() || address != net.broadcast(), "{address} of {cidr}");
            assert!(seen.insert(address));
            let offset = to_number(address) - base;
            assert_eq!(
                offset > band,
                count < usable - band.min(usable),
                "{cidr}: allocation {count} got offset {offset}"
            );
        }
        assert_eq!(addresses.next_except(1, |_| None).is_none(), usable <= 600, "{cidr}");
        assert_eq!(addresses.allocated_count(), usable.min(600));
        for address in seen {
            assert!(addresses.release(address) && !addresses.release(address));
        }
        assert_eq!(addresses, AddressPool::for_cidr(net), "{cidr}");
    }

    #[test]
    fn rejects_addresses_outside_range() {
        let addresses = AddressPool::for_cidr("10.96.0.0/28".parse().unwrap());
        for (address, in_range) in [
            ("10.96.0.0", false),
            ("10.96.0.1", true),
            ("10.96.0.14", true),
            ("10.96.0.15", false),
            ("10.96.0.16", false),
            ("::1", false),
        ] {
            assert_eq!(addresses.check(address.parse().unwrap()).is_ok(), in_range, "{address}");
        }
        assert!(AddressPool::empty().next_except(7, |_| None).is_none());
        assert!(!AddressPool::empty().clone().release("10.96.0.1".parse().unwrap()));
    }

    #[test]
    fn seeds_spread_over_range() {
        let mut starts = BTreeSet::new();
        let addresses = AddressPool::for_cidr("10.96.0.0/20".parse().unwrap());
        for index in 0..200 {
            starts.insert(addresses.next_except(seed(&["0b4d-uid", &index.to_string()]), |_| None));
        }
        assert!(starts.len() > 180, "only {} of 200 start positions are distinct", starts.len());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        /// Compares the pool with a `BTreeSet` model.
        #[test]
        fn pool_matches_set_model(first in 0_u16..40, size in 1_u16..60, steps in prop::collection::vec((any::<bool>(), 0_u16..110), 0..120)) {
            let mut pool = Pool::for_ports(first, first + size - 1);
            let range = u128::from(first)..u128::from(first + size);
            let mut taken = BTreeSet::new();
            for (take, number) in steps {
                let number = u128::from(number);
                if take {
                    prop_assert_eq!(pool.take(number), range.contains(&number) && taken.insert(number));
                } else {
                    prop_assert_eq!(pool.release(number), taken.remove(&number));
                }
                prop_assert_eq!(pool.allocated_count(), taken.len() as u128);
                for number in 0..110 {
                    prop_assert_eq!(pool.is_free(number), range.contains(&number) && !taken.contains(&number));
                }
                let next = pool.next(number as u64 * 31);
                prop_assert_eq!(next.is_some(), taken.len() < usize::from(size));
                prop_assert!(next.is_none_or(|next| pool.is_free(next)));
            }
        }
    }
}
