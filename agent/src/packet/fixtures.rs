//! Addresses and a way to run filters, for the unit tests.

use super::bpf::Filter;
use proptest::prelude::*;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::net::UnixDatagram;

pub const V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x200);

/// Yields addresses of both families that a neighbor can ask for.
pub fn any_address() -> impl Strategy<Value = IpAddr> {
    let v6 = any::<u64>().prop_map(|low| IpAddr::V6(Ipv6Addr::from_bits(V6.to_bits() ^ u128::from(low))));
    prop_oneof![(1..=u32::MAX).prop_map(|bits| IpAddr::V4(bits.into())), v6]
}

/// Runs a filter in the kernel, on a Unix socket, which needs no privileges.
pub fn passes(filter: &Filter, bytes: &[u8]) -> bool {
    let (sender, receiver) = UnixDatagram::pair().unwrap();
    socket2::SockRef::from(&receiver).attach_filter(filter).unwrap();
    receiver.set_nonblocking(true).unwrap();
    sender.send(bytes).unwrap();
    receiver.recv(&mut [0; 128]).is_ok()
}
