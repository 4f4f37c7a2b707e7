//! The node's WireGuard key, and the peers of its device. The private key goes only to its file and to the kernel.

use super::plan::{Key, WireGuardPeer as Peer};
use crate::kernel::linux::wire::{NetlinkSocket, Request};
use data_encoding::BASE64;
use fairlead_proto::model::pod_network::WIREGUARD_PORT;
use ipnet::IpNet;
use netlink_packet_core::{Emitable, ParseableParametrized};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute, WireguardAttribute as Attribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use netlink_sys::protocols::NETLINK_GENERIC;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::path::Path;
use x25519_dalek::{PublicKey, StaticSecret};

const KEY_FILE: &str = "wireguard.key";
/// The generic netlink family that resolves the names of the others.
const CONTROL_FAMILY: u16 = 0x10;
/// An attribute holds at most 64 KiB.
const PEERS_PER_MESSAGE: usize = 100;

/// Reads the private key, or creates one if the file is missing or damaged. Peers follow a new key by themselves.
pub(super) fn load_or_create_key(state_dir: &Path) -> io::Result<StaticSecret> {
    let path = state_dir.join(KEY_FILE);
    let text = match std::fs::File::open(&path).and_then(|file| fairlead_proto::text::read(file, 1_024)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => String::new(),
        text => text?,
    };
    if let Some(key) = BASE64.decode(text.trim().as_bytes()).ok().and_then(|bytes| Key::try_from(bytes).ok()) {
        return Ok(key.into());
    }
    let key: Key = rand::random();
    fairlead_proto::fs::write_private(&path, &format!("{}\n", BASE64.encode(&key)))?;
    Ok(key.into())
}

pub(super) fn public_key(private: &StaticSecret) -> Key {
    PublicKey::from(private).to_bytes()
}

/// Gives the device this key and these peers. A peer that is right already is not touched, so it keeps its session.
pub(super) fn sync(device: u32, private: &StaticSecret, wanted: &BTreeMap<Key, Peer>) -> io::Result<()> {
    let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
    let family = family_id(&mut socket)?;
    let message = |cmd, attributes: Vec<Attribute>| {
        encode(family, WireguardMessage { cmd, attributes: [vec![Attribute::IfIndex(device)], attributes].concat() })
    };
    let mut attributes = Vec::new();
    for (kind, body) in socket.dump(family, &message(WireguardCmd::GetDevice, Vec::new()).body)? {
        attributes.extend(decode::<WireguardMessage>(kind, &body)?.attributes);
    }
    let identity = [Attribute::PublicKey(public_key(private)), Attribute::ListenPort(WIREGUARD_PORT)];
    if !identity.iter().all(|attribute| attributes.contains(attribute)) {
        let identity = vec![Attribute::PrivateKey(private.to_bytes()), Attribute::ListenPort(WIREGUARD_PORT)];
        socket.request(&message(WireguardCmd::SetDevice, identity))?;
    }
    for peers in changes(&parse_peers(&attributes), wanted).chunks(PEERS_PER_MESSAGE) {
        socket.request(&message(WireguardCmd::SetDevice, vec![Attribute::Peers(peers.to_vec())]))?;
    }
    Ok(())
}

fn changes(installed: &BTreeMap<Key, Peer>, wanted: &BTreeMap<Key, Peer>) -> Vec<WireguardPeer> {
    let removal = |key: &Key| {
        WireguardPeer(vec![PeerAttribute::PublicKey(*key), PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])
    };
    let is_installed = |key: &Key, peer: &Peer| {
        installed
            .get(key)
            .is_some_and(|found| *found == Peer { endpoint: peer.endpoint.or(found.endpoint), ..peer.clone() })
    };
    let update = |(key, peer): (&Key, &Peer)| {
        let mut attributes = vec![
            PeerAttribute::PublicKey(*key),
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::PersistentKeepalive(peer.keepalive_seconds),
            PeerAttribute::AllowedIps(peer.allowed.iter().map(allowed_ip).collect()),
        ];
        attributes.extend(peer.endpoint.map(PeerAttribute::Endpoint));
        WireguardPeer(attributes)
    };
    let removals = installed.keys().filter(|key| !wanted.contains_key(*key)).map(removal);
    removals.chain(wanted.iter().filter(|(key, peer)| !is_installed(key, peer)).map(update)).collect()
}

fn allowed_ip(range: &IpNet) -> WireguardAllowedIp {
    let family = if range.addr().is_ipv4() { WireguardAddressFamily::Ipv4 } else { WireguardAddressFamily::Ipv6 };
    WireguardAllowedIp(vec![
        IpAttribute::Family(family),
        IpAttribute::IpAddr(range.addr()),
        IpAttribute::Cidr(range.prefix_len()),
    ])
}

/// The kernel may continue a peer in the next message.
fn parse_peers(attributes: &[Attribute]) -> BTreeMap<Key, Peer> {
    let lists = attributes
        .iter()
        .filter_map(|attribute| if let Attribute::Peers(peers) = attribute { Some(peers) } else { None });
    let mut peers: BTreeMap<Key, Peer> = BTreeMap::new();
    for WireguardPeer(attributes) in lists.flatten() {
        let key = attributes
            .iter()
            .find_map(|attribute| if let PeerAttribute::PublicKey(key) = attribute { Some(*key) } else { None });
        let Some(peer) = key.map(|key| peers.entry(key).or_default()) else { continue };
        for attribute in attributes {
            match attribute {
                PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
                PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_seconds = *seconds,
                PeerAttribute::AllowedIps(ranges) => peer.allowed.extend(ranges.iter().filter_map(parse_allowed_ip)),
                _ => {}
            }
        }
    }
    peers
}

fn parse_allowed_ip(WireguardAllowedIp(attributes): &WireguardAllowedIp) -> Option<IpNet> {
    let ip =
        attributes.iter().find_map(|attribute| if let IpAttribute::IpAddr(ip) = attribute { Some(*ip) } else { None });
    let length = attributes
        .iter()
        .find_map(|attribute| if let IpAttribute::Cidr(length) = attribute { Some(*length) } else { None });
    IpNet::new(ip?, length?).ok()
}

fn family_id(socket: &mut NetlinkSocket) -> io::Result<u16> {
    let query = GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![GenlCtrlAttrs::FamilyName("wireguard".into())] };
    for (kind, body) in socket.request(&encode(CONTROL_FAMILY, query))? {
        for attribute in decode::<GenlCtrl>(kind, &body)?.nlas {
            if let GenlCtrlAttrs::FamilyId(id) = attribute {
                return Ok(id);
            }
        }
    }
    Err(io::ErrorKind::Unsupported.into())
}

fn encode<F: GenlFamily + Emitable + Debug>(family: u16, payload: F) -> Request {
    let message = GenlMessage::from_payload(payload);
    let mut body = vec![0; message.buffer_len()];
    message.emit(&mut body);
    Request { kind: family, flags: 0, body }
}

/// The error says nothing about the message, which may contain the private key.
fn decode<F: ParseableParametrized<[u8], GenlHeader> + Debug>(family: u16, body: &[u8]) -> io::Result<F> {
    let message = GenlMessage::<F>::parse_with_param(body, family);
    message.map(|message| message.payload).map_err(|_| io::Error::other("the kernel's response is not understood"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_peers_are_written() {
        let peer = |endpoint: &str| Peer {
            endpoint: endpoint.parse().ok(),
            allowed: ["10.244.1.0/24".parse().unwrap()].into(),
            keepalive_seconds: 0,
        };
        let installed = BTreeMap::from([
            ([1; 32], peer("10.0.0.1:1")),
            ([2; 32], peer("10.0.0.2:1")),
            ([3; 32], peer("10.0.0.3:1")),
        ]);
        let all = [Attribute::Peers(changes(&BTreeMap::new(), &installed))];
        assert_eq!(parse_peers(&all), installed);
        let wanted = BTreeMap::from([([1; 32], peer("learned")), ([2; 32], peer("10.0.0.9:1"))]);
        let keys: Vec<_> = changes(&installed, &wanted).into_iter().map(|peer| peer.0[0].clone()).collect();
        assert_eq!(keys, [PeerAttribute::PublicKey([3; 32]), PeerAttribute::PublicKey([2; 32])]);
    }

    #[test]
    fn the_key_is_kept_unless_its_file_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let load = || public_key(&load_or_create_key(directory.path()).unwrap());
        let first = load();
        assert_eq!(load(), first);
        std::fs::write(directory.path().join(KEY_FILE), [0xff; 7]).unwrap();
        let second = load();
        assert!(second != first && load() == second);
    }
}
