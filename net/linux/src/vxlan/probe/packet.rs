//! The probe on the wire: an ICMP or ICMPv6 echo (RFC 792, RFC 4443), optionally inside VXLAN
//! (RFC 7348). No I/O.

use crate::{annotations::VNI, checksum::internet_checksum, family::Family, nfnetlink};
use std::net::IpAddr;

/// The start of the echo's data.
pub(super) const MAGIC: [u8; 4] = *b"luth";
pub(super) const ECHO_HEADER_BYTES: usize = 8;
const HOP_LIMIT: u8 = 64;

/// The numbers that differ between the IP families.
#[derive(Copy, Clone, Debug)]
pub(super) struct Layout {
    pub(super) ethertype: u16,
    pub(super) header_bytes: usize,
    pub(super) protocol_offset: usize,
    pub(super) icmp: u8,
    source_offset: usize,
    address_bytes: usize,
    echo_request: u8,
    echo_reply: u8,
}

impl Layout {
    pub(super) fn of(family: Family) -> Self {
        match family {
            Family::V4 => Self {
                ethertype: 0x0800,
                header_bytes: 20,
                protocol_offset: 9,
                icmp: 1,
                source_offset: 12,
                address_bytes: 4,
                echo_request: 8,
                echo_reply: 0,
            },
            Family::V6 => Self {
                ethertype: 0x86dd,
                header_bytes: 40,
                protocol_offset: 6,
                icmp: 58,
                source_offset: 8,
                address_bytes: 16,
                echo_request: 128,
                echo_reply: 129,
            },
        }
    }
}

/// A path between two nodes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Via {
    Link = 0,
    Tunnel = 1,
}

/// The path on which a node sends pod traffic to one peer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Stance {
    Tunnel = 0,
    /// The tunnel, with an offer to leave it.
    Ready = 1,
    Direct = 2,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Request,
    /// The reply of the peer's process, which takes the path of the request.
    Reply,
    /// The reply of the peer's kernel, which takes the peer's route and repeats the request's data.
    KernelReply,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    pub(super) kind: Kind,
    /// A random number that ties a reply to its request.
    pub(super) token: u64,
    /// The path of the request.
    pub(super) via: Via,
    /// The sender's, except in a [`Kind::KernelReply`].
    pub(super) stance: Stance,
}

impl Packet {
    /// Returns the IP packet. Both addresses must be of one family.
    pub(super) fn encode(&self) -> Vec<u8> {
        let layout = Layout::of(Family::of(self.source));
        let addresses = [octets(self.source), octets(self.destination)].concat();
        let token = self.token.to_be_bytes();

        let icmp_type = match self.kind {
            Kind::Request => layout.echo_request,
            Kind::Reply | Kind::KernelReply => layout.echo_reply,
        };
        let is_from_process = u8::from(self.kind == Kind::Reply);
        // The identifier varies, so that no probe inherits the conntrack entry of an earlier one.
        let parts: [&[u8]; 5] = [
            &[icmp_type, 0, 0, 0],
            &token[..4],
            &MAGIC,
            &token,
            &[self.via as u8, self.stance as u8, is_from_process, 0],
        ];
        let mut echo = parts.concat();
        let length = echo.len() as u8;

        let (header, pseudo_header) = if self.source.is_ipv4() {
            let total = layout.header_bytes as u8 + length;
            let fixed = [0x45, 0, 0, total, 0, 0, 0, 0, HOP_LIMIT, layout.icmp, 0, 0];
            let mut header = [&fixed[..], &addresses].concat();
            let checksum = internet_checksum(&header);
            header[10..12].copy_from_slice(&checksum.to_be_bytes());
            (header, vec![])
        } else {
            let fixed = [0x60, 0, 0, 0, 0, length, layout.icmp, HOP_LIMIT];
            let pseudo_header = [&addresses[..], &[0, length, 0, layout.icmp]].concat();
            ([&fixed[..], &addresses].concat(), pseudo_header)
        };
        let checksum = internet_checksum(&[&pseudo_header[..], &echo].concat());
        echo[2..4].copy_from_slice(&checksum.to_be_bytes());
        [header, echo].concat()
    }

    /// Returns the UDP payload that carries the packet from one tunnel endpoint to another.
    pub(super) fn encapsulate(&self, from: [u8; 6], to: [u8; 6]) -> Vec<u8> {
        const HAS_VNI: u8 = 8;
        let ethertype = Layout::of(Family::of(self.source)).ethertype;
        let parts: [&[u8]; 6] = [
            &[HAS_VNI, 0, 0, 0],
            &(VNI << 8).to_be_bytes(),
            &to,
            &from,
            &ethertype.to_be_bytes(),
            &self.encode(),
        ];
        parts.concat()
    }

    /// Decodes an IP packet, if it is a probe.
    pub(super) fn decode(family: Family, bytes: &[u8]) -> Option<Self> {
        let layout = Layout::of(family);
        let (header, echo) = bytes.split_at_checked(layout.header_bytes)?;
        if header[layout.protocol_offset] != layout.icmp {
            return None;
        }
        let (source, destination) = header[layout.source_offset..].split_at(layout.address_bytes);

        let data = echo.get(ECHO_HEADER_BYTES..)?.strip_prefix(&MAGIC)?;
        let (token, data) = data.split_first_chunk()?;
        let [via, stance, is_from_process] = *data.first_chunk()?;
        let kind = match is_from_process {
            0 if echo[0] == layout.echo_request => Kind::Request,
            0 if echo[0] == layout.echo_reply => Kind::KernelReply,
            1 if echo[0] == layout.echo_reply => Kind::Reply,
            _ => return None,
        };
        Some(Self {
            source: nfnetlink::address(source)?,
            destination: nfnetlink::address(destination)?,
            kind,
            token: u64::from_be_bytes(*token),
            via: *[Via::Link, Via::Tunnel].get(usize::from(via))?,
            stance: *[Stance::Tunnel, Stance::Ready, Stance::Direct].get(usize::from(stance))?,
        })
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}
