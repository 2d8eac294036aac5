//! Ethernet frames of ARP (RFC 826, RFC 5227) and neighbor discovery (RFC 4861). No I/O.

use crate::checksum::internet_checksum;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) type Mac = [u8; 6];

pub(super) const ETHERTYPE_ARP: u16 = 0x0806;
pub(super) const ETHERTYPE_IPV6: u16 = 0x86dd;
pub(super) const ICMPV6: u8 = 58;
pub(super) const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const BROADCAST: Mac = [0xff; 6];
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Hardware and protocol type and length, and the high byte of the operation.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
/// Any other hop limit shows that a router forwarded the packet.
const HOP_LIMIT: u8 = 255;
const FLAG_SOLICITED: u8 = 0x40;
const FLAG_OVERRIDE: u8 = 0x20;

/// Returns the response of `mac` to `frame`, if that is a valid request for an address it `owns`.
pub(super) fn respond(frame: &[u8], mac: Mac, owns: impl Fn(IpAddr) -> bool) -> Option<Vec<u8>> {
    let from: Mac = field(frame, 6)?;
    let packet = frame.get(14..).filter(|_| from[0] & 1 == 0)?;
    match u16::from_be_bytes(field(frame, 12)?) {
        ETHERTYPE_ARP => {
            let sender = (field(packet, 8)?, Ipv4Addr::from(field::<4>(packet, 14)?));
            let target = Ipv4Addr::from(field::<4>(packet, 24)?);
            // A request for the sender's own address is the announcement of a node that takes over.
            let asks = packet[..7] == ARP_HEADER && packet[7] == ARP_REQUEST && sender.1 != target;
            (asks && owns(target.into())).then(|| arp(from, ARP_REPLY, (mac, target), sender))
        }
        ETHERTYPE_IPV6 => {
            let address = |offset| field::<16>(packet, offset).map(Ipv6Addr::from);
            let (source, destination, target) = (address(8)?, address(24)?, address(48)?);
            let length = usize::from(u16::from_be_bytes(field(packet, 4)?));
            let message = packet.get(40..40 + length).filter(|m| m.len() >= 24)?;
            let asks = packet[6..8] == [ICMPV6, HOP_LIMIT]
                && message[..2] == [SOLICITATION, 0]
                && !source.is_multicast()
                && checksum(source, destination, message) == 0;
            (asks && owns(target.into())).then(|| {
                if source.is_unspecified() {
                    // Duplicate address detection.
                    unsolicited(mac, target.into())
                } else {
                    advertisement((from, source), FLAG_SOLICITED, mac, target)
                }
            })
        }
        _ => None,
    }
}

/// Returns the frame that makes all neighbors update their entry for `address` to `mac`.
pub(super) fn unsolicited(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp(BROADCAST, ARP_REQUEST, (mac, address), ([0; 6], address)),
        IpAddr::V6(address) => advertisement((ALL_NODES_MAC, ALL_NODES), 0, mac, address),
    }
}

/// Returns the multicast group to which solicitations for `address` are sent.
pub(super) fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low)
}

fn arp(to: Mac, operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let parts: [&[u8]; 9] = [
        &to,
        &sender.0,
        &ETHERTYPE_ARP.to_be_bytes(),
        &ARP_HEADER,
        &[operation],
        &sender.0,
        &sender.1.octets(),
        &target.0,
        &target.1.octets(),
    ];
    parts.concat()
}

fn advertisement(to: (Mac, Ipv6Addr), flags: u8, mac: Mac, target: Ipv6Addr) -> Vec<u8> {
    const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
    let header = [ADVERTISEMENT, 0, 0, 0, flags | FLAG_OVERRIDE, 0, 0, 0];
    let mut message = [&header[..], &target.octets(), &TARGET_MAC_OPTION, &mac].concat();
    let sum = checksum(target, to.1, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let parts: [&[u8]; 7] = [
        &to.0,
        &mac,
        &ETHERTYPE_IPV6.to_be_bytes(),
        &[0x60, 0, 0, 0, 0, message.len() as u8, ICMPV6, HOP_LIMIT],
        &target.octets(),
        &to.1.octets(),
        &message,
    ];
    parts.concat()
}

/// Returns the ICMPv6 checksum, which is 0 for a message that carries the right one.
fn checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let parts: [&[u8]; 5] = [
        &source.octets(),
        &destination.octets(),
        &(message.len() as u32).to_be_bytes(),
        &[0, ICMPV6],
        message,
    ];
    internet_checksum(&parts.concat())
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
