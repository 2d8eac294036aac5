//! The node annotations of flannel, through which nodes learn each other's tunnel endpoints.

use crate::family::Family;
use luthier_net::{NodeRoute, format_mac};
use serde::Deserialize;
use std::{collections::BTreeMap, net::IpAddr};

const PREFIX: &str = "flannel.alpha.coreos.com/";
const MANAGED: &str = "kube-subnet-manager";
const BACKEND_TYPE: &str = "backend-type";
/// `true` on a node that sends to peers on its link without the tunnel. flannel does not publish
/// that, and a strict `rp_filter` drops packets that arrive another way than their replies leave.
const DIRECT_ROUTING: &str = "luthier.dev/direct-routing";
/// `true` on a node that chooses the path to each peer on its link by probes, and answers theirs.
const LINK_PROBES: &str = "luthier.dev/link-probes";

/// The use of plain routes to the peers on a node's links.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum DirectRouting {
    Never,
    /// To the peers that have the annotation for it.
    Always,
    /// To the peers that a probe has reached.
    Probed,
}

/// Annotations to set, or to remove if `None`.
pub(crate) type Annotations = BTreeMap<String, Option<String>>;

/// A VXLAN tunnel endpoint.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Vtep {
    pub(crate) address: IpAddr,
    pub(crate) mac: [u8; 6],
}

#[derive(Deserialize)]
struct BackendData {
    #[serde(rename = "VNI")]
    vni: Option<u32>,
    #[serde(rename = "VtepMAC")]
    mac: String,
}

impl Vtep {
    /// Returns the endpoint at one of our addresses. The MAC follows from the address, so it
    /// needs no storage, and nodes that share an address can share a device.
    pub(crate) fn at(address: IpAddr) -> Self {
        let (family, [a, b, c, d]) = match address {
            IpAddr::V4(v4) => (4, v4.octets()),
            IpAddr::V6(v6) => (6, crc32fast::hash(&v6.octets()).to_be_bytes()),
        };
        let mac = [0x0e, family, a, b, c, d];
        Self { address, mac }
    }

    /// Returns the endpoint that `peer` has published, or why it has none that can be used.
    pub(crate) fn of(peer: &NodeRoute, family: Family) -> Result<Self, String> {
        let get = |name: &str| {
            let value = peer.annotations.get(&format!("{PREFIX}{name}"));
            value.ok_or_else(|| format!("it has no annotation {PREFIX}{name}"))
        };
        let invalid = |name, form: &str| format!("its annotation {PREFIX}{name} must be {form}");
        if get(BACKEND_TYPE)? != "vxlan" {
            return Err(invalid(BACKEND_TYPE, "vxlan"));
        }
        let (public_ip, backend_data) = names(family);
        let address = endpoint(get(public_ip)?.parse().ok(), family);
        let address = address.ok_or_else(|| invalid(public_ip, "a unicast address"))?;
        let data = serde_json::from_str::<BackendData>(get(backend_data)?).ok();
        let data = data.filter(|data| data.vni.is_none_or(|vni| vni == VNI));
        let mac = data.and_then(|data| parse_mac(&data.mac));
        let mac = mac.ok_or_else(|| invalid(backend_data, "JSON with VNI 1 and a VtepMAC"))?;
        Ok(Self { address, mac })
    }
}

/// Returns the first address of `family` that another machine can send to.
pub(crate) fn endpoint(
    addresses: impl IntoIterator<Item = IpAddr>,
    family: Family,
) -> Option<IpAddr> {
    let unusable = |address: &IpAddr| match address {
        IpAddr::V4(v4) => v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    addresses.into_iter().find(|a| {
        Family::of(*a) == family
            && !(a.is_loopback() || a.is_unspecified() || a.is_multicast() || unusable(a))
    })
}

pub(crate) fn routes_directly(peer: &NodeRoute) -> bool {
    let value = peer.annotations.get(DIRECT_ROUTING);
    value.is_some_and(|value| value == "true")
}

pub(crate) fn answers_probes(peer: &NodeRoute) -> bool {
    let value = peer.annotations.get(LINK_PROBES);
    value.is_some_and(|value| value == "true")
}

/// Returns whether the peer has published a backend, which one that has just joined has not.
pub(crate) fn has_backend(peer: &NodeRoute) -> bool {
    let name = format!("{PREFIX}{BACKEND_TYPE}");
    peer.annotations.contains_key(&name)
}

pub(crate) fn of_host_gateway(addresses: &[IpAddr]) -> Annotations {
    of_backend("host-gw", &[], |family| {
        Some((endpoint(addresses.iter().copied(), family)?, "null".into()))
    })
}

/// Honours `public-ip-overwrite`, which an administrator sets on a node behind one-to-one NAT.
pub(crate) fn of_vxlan(
    own: &NodeRoute,
    addresses: &[IpAddr],
    direct: DirectRouting,
) -> Annotations {
    let flags: &[&str] = match direct {
        DirectRouting::Never => &[],
        DirectRouting::Always => &[DIRECT_ROUTING],
        // Peers that do not probe route directly to a node with this annotation, on any link. So it
        // is never added, and it stays for the sake of the routes that they have.
        DirectRouting::Probed if routes_directly(own) => &[LINK_PROBES, DIRECT_ROUTING],
        DirectRouting::Probed => &[LINK_PROBES],
    };
    of_backend("vxlan", flags, |family| {
        let Vtep { address, mac } = Vtep::at(endpoint(addresses.iter().copied(), family)?);
        let overwrite = format!("{PREFIX}{}-overwrite", names(family).0);
        let overwrite = own.annotations.get(&overwrite).and_then(|a| a.parse().ok());
        let mac = format_mac(mac);
        let data = format!(r#"{{"VNI":{VNI},"VtepMAC":"{mac}"}}"#);
        Some((endpoint(overwrite, family).unwrap_or(address), data))
    })
}

/// Lists every annotation of ours, so that those of another backend or family are removed.
fn of_backend(
    backend: &str,
    flags: &[&str],
    address_and_data: impl Fn(Family) -> Option<(IpAddr, String)>,
) -> Annotations {
    let mut all = vec![];
    for family in Family::ALL {
        let (public_ip, backend_data) = names(family);
        let (address, data) = address_and_data(family).unzip();
        all.push((public_ip, address.map(|address| address.to_string())));
        all.push((backend_data, data));
    }
    let reachable = all.iter().any(|(_, value)| value.is_some());
    all.push((BACKEND_TYPE, reachable.then(|| backend.to_owned())));
    all.push((MANAGED, reachable.then(|| "true".to_owned())));
    let flags = [DIRECT_ROUTING, LINK_PROBES].map(|name| {
        let is_set = reachable && flags.contains(&name);
        (name.to_owned(), is_set.then(|| "true".to_owned()))
    });
    all.into_iter()
        .map(|(name, value)| (format!("{PREFIX}{name}"), value))
        .chain(flags)
        .collect()
}

/// Returns the names of the annotations with the address and with the backend's data.
fn names(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("public-ip", "backend-data"),
        Family::V6 => ("public-ipv6", "backend-v6-data"),
    }
}

/// Rejects group addresses and zero, whose entry would be the default for all unknown MACs.
fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mac = luthier_net::parse_mac(text)?;
    (mac != [0; 6] && mac[0] & 1 == 0).then_some(mac)
}

/// The defaults of flannel on Linux.
pub(crate) const VNI: u32 = 1;
