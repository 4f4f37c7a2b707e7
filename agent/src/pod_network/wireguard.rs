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
use std::fs::File;
use std::io;
use std::path::Path;
use x25519_dalek::{PublicKey, StaticSecret};

const KEY_FILE: &str = "wireguard.key";
/// A key takes 45 bytes, so a longer file is damaged.
const MAX_KEY_FILE_BYTES: u64 = 1_024;
/// The generic netlink family that resolves the names of the others.
const CONTROL_FAMILY: u16 = 0x10;
/// An attribute holds at most 64 KiB.
const PEERS_PER_MESSAGE: usize = 100;

/// The WireGuard device, behind a generic netlink socket.
struct Device {
    socket: NetlinkSocket,
    /// The number that the kernel has assigned to WireGuard's messages.
    family: u16,
    index: u32,
}

/// Reads the private key, or creates one if the file is missing or damaged. Peers follow a new key by themselves.
pub(super) fn load_or_create_key(state_dir: &Path) -> io::Result<StaticSecret> {
    let path = state_dir.join(KEY_FILE);
    if let Some(key) = read_key(&path)? {
        return Ok(key.into());
    }
    let key: Key = rand::random();
    let text = format!("{}\n", BASE64.encode(&key));
    fairlead_proto::fs::write_private(&path, &text)?;
    Ok(key.into())
}

/// Returns `None` if the file is missing or holds no key. Other errors may pass, and are no reason to replace the key.
fn read_key(path: &Path) -> io::Result<Option<Key>> {
    let read = File::open(path).and_then(|file| fairlead_proto::text::read(file, MAX_KEY_FILE_BYTES));
    let text = match read {
        Ok(text) => text,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => return Ok(None),
        Err(error) => return Err(error),
    };
    let Ok(bytes) = BASE64.decode(text.trim().as_bytes()) else {
        return Ok(None);
    };
    Ok(Key::try_from(bytes).ok())
}

pub(super) fn public_key(private: &StaticSecret) -> Key {
    PublicKey::from(private).to_bytes()
}

/// Gives the device with this index this key and these peers. A peer that is right already is not touched, so it keeps
/// its session.
pub(super) fn sync(index: u32, private: &StaticSecret, wanted: &BTreeMap<Key, Peer>) -> io::Result<()> {
    let mut device = Device::open(index)?;
    let settings = device.get()?;

    let has_key = settings.contains(&Attribute::PublicKey(public_key(private)));
    let has_port = settings.contains(&Attribute::ListenPort(WIREGUARD_PORT));
    if !has_key || !has_port {
        device.set(vec![Attribute::PrivateKey(private.to_bytes()), Attribute::ListenPort(WIREGUARD_PORT)])?;
    }
    let installed = parse_peers(&settings);
    for peers in changes(&installed, wanted).chunks(PEERS_PER_MESSAGE) {
        device.set(vec![Attribute::Peers(peers.to_vec())])?;
    }
    Ok(())
}

impl Device {
    fn open(index: u32) -> io::Result<Self> {
        let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
        let family = family_id(&mut socket)?;
        Ok(Self { socket, family, index })
    }

    /// Returns the device's settings and peers.
    fn get(&mut self) -> io::Result<Vec<Attribute>> {
        let request = self.request(WireguardCmd::GetDevice, Vec::new());
        let mut settings = Vec::new();
        // A device with many peers takes several messages.
        for (kind, body) in self.socket.dump(request.kind, &request.body)? {
            let message: WireguardMessage = decode(kind, &body)?;
            settings.extend(message.attributes);
        }
        Ok(settings)
    }

    /// Changes these settings and peers, and leaves the others as they are.
    fn set(&mut self, settings: Vec<Attribute>) -> io::Result<()> {
        let request = self.request(WireguardCmd::SetDevice, settings);
        self.socket.request(&request)?;
        Ok(())
    }

    fn request(&self, cmd: WireguardCmd, settings: Vec<Attribute>) -> Request {
        let mut attributes = vec![Attribute::IfIndex(self.index)];
        attributes.extend(settings);
        encode(self.family, WireguardMessage { cmd, attributes })
    }
}

/// Returns the removals and then the updates that turn the `installed` peers into the `wanted` ones.
fn changes(installed: &BTreeMap<Key, Peer>, wanted: &BTreeMap<Key, Peer>) -> Vec<WireguardPeer> {
    let mut changes = Vec::new();
    for key in installed.keys() {
        if !wanted.contains_key(key) {
            changes.push(removal(*key));
        }
    }
    for (key, peer) in wanted {
        let is_installed = installed.get(key).is_some_and(|found| satisfies(found, peer));
        if !is_installed {
            changes.push(update(*key, peer));
        }
    }
    changes
}

fn satisfies(found: &Peer, wanted: &Peer) -> bool {
    // The kernel learns the endpoint of a peer behind NAT from its packets, so any is right if none is wanted.
    let has_endpoint = wanted.endpoint.is_none() || found.endpoint == wanted.endpoint;
    has_endpoint && found.allowed == wanted.allowed && found.keepalive_seconds == wanted.keepalive_seconds
}

fn removal(key: Key) -> WireguardPeer {
    WireguardPeer(vec![PeerAttribute::PublicKey(key), PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])
}

/// Adds a peer, or changes the one with this key.
fn update(key: Key, peer: &Peer) -> WireguardPeer {
    let mut attributes = vec![
        PeerAttribute::PublicKey(key),
        // Without this flag, the ranges would be added to those that the peer has.
        PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        PeerAttribute::PersistentKeepalive(peer.keepalive_seconds),
        PeerAttribute::AllowedIps(peer.allowed.iter().map(allowed_ip).collect()),
    ];
    if let Some(endpoint) = peer.endpoint {
        attributes.push(PeerAttribute::Endpoint(endpoint));
    }
    WireguardPeer(attributes)
}

fn allowed_ip(range: &IpNet) -> WireguardAllowedIp {
    let family = match range {
        IpNet::V4(_) => WireguardAddressFamily::Ipv4,
        IpNet::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        IpAttribute::Family(family),
        IpAttribute::IpAddr(range.addr()),
        IpAttribute::Cidr(range.prefix_len()),
    ])
}

/// Returns the peers among the settings of a device.
fn parse_peers(settings: &[Attribute]) -> BTreeMap<Key, Peer> {
    let mut peers: BTreeMap<Key, Peer> = BTreeMap::new();
    for setting in settings {
        let Attribute::Peers(list) = setting else {
            continue;
        };
        for WireguardPeer(attributes) in list {
            let Some(key) = find_public_key(attributes) else {
                continue;
            };
            // The kernel may continue a peer in the next message, under the same key.
            add_peer_attributes(peers.entry(key).or_default(), attributes);
        }
    }
    peers
}

fn find_public_key(attributes: &[PeerAttribute]) -> Option<Key> {
    attributes.iter().find_map(|attribute| match attribute {
        PeerAttribute::PublicKey(key) => Some(*key),
        _ => None,
    })
}

fn add_peer_attributes(peer: &mut Peer, attributes: &[PeerAttribute]) {
    for attribute in attributes {
        match attribute {
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_seconds = *seconds,
            PeerAttribute::AllowedIps(ranges) => peer.allowed.extend(ranges.iter().filter_map(parse_allowed_ip)),
            _ => {}
        }
    }
}

/// Returns `None` if the attributes do not make up a range.
fn parse_allowed_ip(WireguardAllowedIp(attributes): &WireguardAllowedIp) -> Option<IpNet> {
    let mut ip = None;
    let mut prefix_length = None;
    for attribute in attributes {
        match attribute {
            IpAttribute::IpAddr(address) => ip = Some(*address),
            IpAttribute::Cidr(length) => prefix_length = Some(*length),
            _ => {}
        }
    }
    IpNet::new(ip?, prefix_length?).ok()
}

/// Asks the kernel for the number of WireGuard's generic netlink family.
fn family_id(socket: &mut NetlinkSocket) -> io::Result<u16> {
    let name = GenlCtrlAttrs::FamilyName("wireguard".into());
    let query = GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![name] };
    for (kind, body) in socket.request(&encode(CONTROL_FAMILY, query))? {
        let response: GenlCtrl = decode(kind, &body)?;
        for attribute in response.nlas {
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

fn decode<F: ParseableParametrized<[u8], GenlHeader> + Debug>(family: u16, body: &[u8]) -> io::Result<F> {
    match GenlMessage::<F>::parse_with_param(body, family) {
        Ok(message) => Ok(message.payload),
        // The parser's error may quote the message, which may contain the private key.
        Err(_) => Err(io::Error::other("the kernel's response is not understood")),
    }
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
