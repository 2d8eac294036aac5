//! The bridge's table, which ties each port to the addresses of its pod.
//!
//! The IP hooks see the bridge and not the port, so only this table can find a forged source. The
//! numbers are those of `linux/netfilter/nf_tables.h`.
//!
//! It also drops broadcast, multicast other than ARP, IPv6 link-local and VLAN-tagged frames,
//! because no policy would cover them. Netfilter is enabled on this bridge alone, so the
//! `bridge-nf-call-*` sysctls do not matter.

use super::port::Port;
use crate::{
    NodeId,
    nfnetlink::{Messages, NLM_F_CREATE, Socket},
};
use ipnet::IpNet;
use luthier_env::lock;
use luthier_net::format_mac;
use std::{
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
};

const NFPROTO_BRIDGE: u8 = 7;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFT_MSG_NEWSETELEM: u16 = 0xa0c;
const NFT_MSG_DELSETELEM: u16 = 0xa0e;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const INTERFACE_NAME_BYTES: usize = 16;

/// Returns the script that replaces the table in one transaction.
pub(super) fn script(id: NodeId, ranges: &[IpNet], ports: &[Port]) -> String {
    let (table, pods) = (format!("table bridge {}", id.table()), id.veth_prefix());
    let mut elements = String::new();
    for port in ports {
        let mac = format_mac(port.pod_end().mac);
        for address in port.addresses() {
            let (name, set, host) = (id.table(), set(address), &port.host_name);
            elements +=
                &format!("add element bridge {name} {set} {{ \"{host}\" . {mac} . {address} }}\n");
        }
    }
    let ipv4 = ranges.iter().filter(|range| range.addr().is_ipv4());
    let broadcast = String::from_iter(ipv4.map(|r| format!("ip daddr {} drop;", r.broadcast())));
    // A VLAN tag would hide a packet from the IP hooks. A policy covers a pod's own addresses, so
    // packets to any other address on which it receives are dropped.
    format!(
        "add {table}
delete {table}
{table} {{
  set sources4 {{ type ifname . ether_addr . ipv4_addr; }}
  set sources6 {{ type ifname . ether_addr . ipv6_addr; }}
  chain pod {{
    ether type != {{ ip, ip6, arp }} drop;
    iifname . ether saddr . arp saddr ip @sources4 accept;
    meta pkttype {{ broadcast, multicast }} drop;
    ip daddr {{ 0.0.0.0/8, 224.0.0.0/4, 255.255.255.255 }} drop;
    ip6 daddr {{ fe80::/10, ff00::/8 }} drop;
    {broadcast}
    iifname . ether saddr . ip saddr @sources4 accept;
    iifname . ether saddr . ip6 saddr @sources6 accept;
    drop;
  }}
  chain guard {{
    type filter hook prerouting priority -300;
    iifname \"{pods}*\" goto pod;
  }}
}}
{elements}"
    )
}

/// A connection that changes the table's elements. It stays open, because closing a socket after a
/// commit waits for the kernel's cleanup.
#[derive(Clone, Debug, Default)]
pub(super) struct Elements(Arc<Mutex<Option<Socket>>>);

impl Elements {
    /// Adds the addresses of a port, and returns whether the table exists.
    pub(super) fn add(&self, port: &Port) -> io::Result<bool> {
        self.commit(&batch(port, NFT_MSG_NEWSETELEM, NLM_F_CREATE))
    }

    /// Removes the addresses of a port, if the table has them.
    pub(super) fn remove(&self, port: &Port) -> io::Result<()> {
        self.commit(&batch(port, NFT_MSG_DELSETELEM, 0)).map(drop)
    }

    fn commit(&self, batch: &Messages) -> io::Result<bool> {
        let mut kept = lock(&self.0);
        let socket = kept.take().map_or_else(Socket::open, Ok)?;
        match kept.insert(socket).execute(batch) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true),
        }
    }
}

fn batch(port: &Port, kind: u16, flags: u16) -> Messages {
    let mut batch = Messages::default();
    batch.message(NFNL_MSG_BATCH_BEGIN, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {});
    for address in port.addresses() {
        let key = |m: &mut Messages| m.attribute(NFTA_DATA_VALUE, &key(port, address));
        batch.message(kind, flags, NFPROTO_BRIDGE, 0, |m| {
            m.string(NFTA_SET_ELEM_LIST_TABLE, &port.id.table());
            m.string(NFTA_SET_ELEM_LIST_SET, set(address));
            m.nested(NFTA_SET_ELEM_LIST_ELEMENTS, |m| {
                m.nested(NFTA_LIST_ELEM, |m| m.nested(NFTA_SET_ELEM_KEY, key));
            });
        });
    }
    batch.message(NFNL_MSG_BATCH_END, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {});
    batch
}

/// Each field is padded to a multiple of four bytes.
fn key(port: &Port, address: IpAddr) -> Vec<u8> {
    let mut key = port.host_name.as_bytes().to_vec();
    key.resize(INTERFACE_NAME_BYTES, 0);
    key.extend(port.pod_end().mac);
    key.extend([0, 0]);
    match address {
        IpAddr::V4(address) => key.extend(address.octets()),
        IpAddr::V6(address) => key.extend(address.octets()),
    }
    key
}

fn set(address: IpAddr) -> &'static str {
    match address {
        IpAddr::V4(_) => "sources4",
        IpAddr::V6(_) => "sources6",
    }
}
