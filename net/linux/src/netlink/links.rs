//! Creates and configures bridges, veth pairs and macvlans.

use super::{Link, Netlink, during, link_message};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage as Request,
    link::{
        InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoMacVlan, InfoPortData, InfoPortKind,
        InfoVeth, LinkAttribute, LinkInfo, MacVlanMode,
    },
};
use std::{fs::File, io, os::fd::AsRawFd};

/// The name and the Ethernet address of a new link.
#[derive(Copy, Clone, Debug)]
pub(crate) struct LinkName<'a> {
    pub(crate) name: &'a str,
    pub(crate) mac: [u8; 6],
}

impl Netlink {
    pub(crate) fn add_bridge(&self, name: &str, mtu: u32) -> io::Result<()> {
        let attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]),
        ];
        let request = Request::NewLink(link_message(0, attributes));
        let added = self.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
        added.map_err(during(format!("create bridge {name}")))
    }

    /// Creates `far` directly in `namespace`: moving it there would take ten times as long.
    pub(crate) fn add_veth(
        &self,
        near: LinkName<'_>,
        far: LinkName<'_>,
        namespace: &File,
        mtu: u32,
    ) -> io::Result<()> {
        let end = |end: LinkName<'_>, last| {
            let attributes = vec![
                LinkAttribute::IfName(end.name.into()),
                LinkAttribute::Address(end.mac.to_vec()),
                LinkAttribute::Mtu(mtu),
                LinkAttribute::NumTxQueues(1),
                LinkAttribute::NumRxQueues(1),
                last,
            ];
            link_message(0, attributes)
        };
        let peer = end(far, LinkAttribute::NetNsFd(namespace.as_raw_fd()));
        let info = LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ]);
        let request = Request::NewLink(end(near, info));
        let added = self.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
        added.map_err(during(format!("create veth {}:{}", near.name, far.name)))
    }

    /// Creates a macvlan that reaches the others of its parent, here or directly in `namespace`.
    pub(crate) fn add_macvlan(
        &self,
        link: LinkName<'_>,
        parent: u32,
        namespace: Option<&File>,
        mtu: u32,
    ) -> io::Result<()> {
        let mode = InfoMacVlan::Mode(MacVlanMode::Bridge);
        let mut attributes = vec![
            LinkAttribute::IfName(link.name.into()),
            LinkAttribute::Address(link.mac.to_vec()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Link(parent),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::MacVlan),
                LinkInfo::Data(InfoData::MacVlan(vec![mode])),
            ]),
        ];
        attributes.extend(namespace.map(|file| LinkAttribute::NetNsFd(file.as_raw_fd())));
        let request = Request::NewLink(link_message(0, attributes));
        let added = self.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
        added.map_err(during(format!("create macvlan {}", link.name)))
    }

    /// Passes the packets of this bridge through the IP hooks, regardless of the sysctls.
    pub(crate) fn filter_bridge(&self, bridge: &Link) -> io::Result<()> {
        let info = LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Bridge),
            LinkInfo::Data(InfoData::Bridge(vec![
                InfoBridge::NfCallIpTables(true),
                InfoBridge::NfCallIp6Tables(true),
            ])),
        ]);
        let request = Request::NewLink(link_message(bridge.index, vec![info]));
        let set = self.change(request, 0, &[]);
        set.map_err(during(format!("enable netfilter on {}", bridge.name)))
    }

    /// Adds `port` to `bridge` in hairpin mode, so that a Service can send a frame back to its
    /// sender.
    pub(crate) fn join_bridge(&self, port: &Link, bridge: &Link) -> io::Result<()> {
        let hairpin = LinkAttribute::LinkInfo(vec![
            LinkInfo::PortKind(InfoPortKind::Bridge),
            LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::HairpinMode(
                true,
            )])),
        ]);
        for attribute in [LinkAttribute::Controller(bridge.index), hairpin] {
            let request = Request::NewLink(link_message(port.index, vec![attribute]));
            let set = self.change(request, 0, &[]);
            set.map_err(during(format!("add {} to {}", port.name, bridge.name)))?;
        }
        Ok(())
    }

    pub(crate) fn set_mtu(&self, link: &Link, mtu: u32) -> io::Result<()> {
        let message = link_message(link.index, vec![LinkAttribute::Mtu(mtu)]);
        let set = self.change(Request::SetLink(message), 0, &[]);
        set.map_err(during(format!("set the MTU of {} to {mtu}", link.name)))
    }

    pub(crate) fn set_mac(&self, link: &Link, mac: [u8; 6]) -> io::Result<()> {
        let message = link_message(link.index, vec![LinkAttribute::Address(mac.to_vec())]);
        let set = self.change(Request::SetLink(message), 0, &[]);
        set.map_err(during(format!("set the address of {}", link.name)))
    }
}
