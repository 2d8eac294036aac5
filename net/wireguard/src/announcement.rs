//! The annotations through which nodes learn each other's keys and endpoints. They are those of
//! flannel's wireguard backend (`pkg/backend/wireguard`), with two more fields in its data.

use crate::{
    key::PublicKey,
    options::{DEFAULT_PORT, PORTS},
};
use luthier_net::{Error, ErrorKind, NodeRoute, Result};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

const BACKEND: &str = "wireguard";
const BACKEND_TYPE: &str = "flannel.alpha.coreos.com/backend-type";
const BACKEND_DATA: &str = "flannel.alpha.coreos.com/backend-data";
const MANAGED: &str = "flannel.alpha.coreos.com/kube-subnet-manager";
const PUBLIC_IPV4: &str = "flannel.alpha.coreos.com/public-ip";
const PUBLIC_IPV6: &str = "flannel.alpha.coreos.com/public-ipv6";
/// An administrator sets these on a node behind one-to-one NAT.
const OVERWRITES: [&str; 2] = [
    "flannel.alpha.coreos.com/public-ip-overwrite",
    "flannel.alpha.coreos.com/public-ipv6-overwrite",
];
/// The annotations that only other overlays publish.
const OF_OTHER_OVERLAYS: [&str; 3] = [
    "flannel.alpha.coreos.com/backend-v6-data",
    "luthier.dev/direct-routing",
    "luthier.dev/link-probes",
];
const MAX_ENDPOINTS: usize = 8;

/// A node's public key and endpoints, as its annotations carry them.
///
/// [`configure`](luthier_net::Overlay::configure) makes that of a node of the mesh. Create one to
/// add a host that runs stock WireGuard.
///
/// # Examples
///
/// ```
/// use luthier_net::NodeRoute;
/// use luthier_net_wireguard::Announcement;
///
/// let key = "HIgo9xNzJMWLKASShiTqIybxZ0U3wGLiUeJ1PKf8ykw=".parse().unwrap();
/// let laptop = Announcement::new(key, vec!["192.0.2.7:51820".parse().unwrap()]);
/// let annotations = laptop.annotations().into_iter();
/// let peer = NodeRoute::new("laptop", vec!["10.42.7.0/24".parse().unwrap()], vec![])
///     .with_annotations(annotations.filter_map(|(name, value)| Some((name, value?))));
/// assert_eq!(Announcement::of(&peer).unwrap(), laptop);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Announcement {
    /// The node's public key.
    pub public_key: PublicKey,
    /// The addresses at which the node may be reachable, in the order in which peers try them.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The port of a node that answers probes and uses relays. `None` for stock WireGuard, which
    /// is reached only directly, at its first endpoint or where its packets come from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_port: Option<u16>,
}

impl Announcement {
    /// Creates the announcement of a host that runs stock WireGuard.
    pub fn new(public_key: PublicKey, endpoints: Vec<SocketAddr>) -> Self {
        Self {
            public_key,
            endpoints,
            mesh_port: None,
        }
    }

    /// Reads a node's annotations. Endpoints that no other machine can send to are left out.
    ///
    /// # Errors
    /// [`ErrorKind::NotReady`] if the node has published no key, and [`ErrorKind::Failed`] if its
    /// annotation is invalid.
    pub fn of(node: &NodeRoute) -> Result<Self> {
        let get = |name: &str| node.annotations.get(name).map(String::as_str);
        let error = |kind| Error::new(kind, "read the annotations of", &node.node);
        let invalid = |why: String| {
            error(ErrorKind::Failed(format!(
                "its annotation {BACKEND_DATA} is invalid: {why}"
            )))
        };

        let (Some(BACKEND), Some(data)) = (get(BACKEND_TYPE), get(BACKEND_DATA)) else {
            let why = "it has published no WireGuard key";
            return Err(error(ErrorKind::NotReady(why.into())));
        };
        let mut found: Self = serde_json::from_str(data).map_err(|e| invalid(e.to_string()))?;
        if found.mesh_port.is_some_and(|port| !PORTS.contains(&port)) {
            return Err(invalid(format!("MeshPort must be in {PORTS:?}")));
        }

        if found.endpoints.is_empty() {
            let public = parse_addresses(node, [PUBLIC_IPV4, PUBLIC_IPV6]);
            found.endpoints = public.map(|ip| (ip, DEFAULT_PORT).into()).collect();
        }
        found.keep_usable_endpoints();
        Ok(found)
    }

    /// Returns the annotations to set, and with `None` those to remove.
    pub fn annotations(&self) -> BTreeMap<String, Option<String>> {
        // External addresses come last.
        let public = |is_ipv6: bool| {
            let mut addresses = self.endpoints.iter().map(SocketAddr::ip);
            let address = addresses.rfind(|address| address.is_ipv6() == is_ipv6);
            address.map(|address| address.to_string())
        };
        let data = serde_json::to_string(self).expect("strings and numbers can be encoded");
        let own = [
            (BACKEND_TYPE, Some(BACKEND.to_owned())),
            (BACKEND_DATA, Some(data)),
            (MANAGED, Some("true".to_owned())),
            (PUBLIC_IPV4, public(false)),
            (PUBLIC_IPV6, public(true)),
        ];
        let all = own
            .into_iter()
            .chain(OF_OTHER_OVERLAYS.map(|name| (name, None)));
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// Creates the announcement of this node.
    pub(crate) fn of_own(key: PublicKey, own: &NodeRoute, external: &[IpAddr], port: u16) -> Self {
        let addresses = own.via.iter().chain(external).copied();
        let addresses = addresses.chain(parse_addresses(own, OVERWRITES));
        let mut announcement = Self {
            public_key: key,
            endpoints: addresses.map(|ip| (ip, port).into()).collect(),
            mesh_port: Some(port),
        };
        announcement.keep_usable_endpoints();
        announcement
    }

    fn keep_usable_endpoints(&mut self) {
        for endpoint in std::mem::take(&mut self.endpoints) {
            let is_usable = is_unicast(endpoint.ip()) && endpoint.port() != 0;
            let has_room = self.endpoints.len() < MAX_ENDPOINTS;
            if is_usable && has_room && !self.endpoints.contains(&endpoint) {
                self.endpoints.push(endpoint);
            }
        }
    }
}

fn parse_addresses(node: &NodeRoute, names: [&str; 2]) -> impl Iterator<Item = IpAddr> + use<> {
    let parsed = names.map(|name| node.annotations.get(name)?.parse::<IpAddr>().ok());
    parsed.into_iter().flatten()
}

/// Returns whether `address` can be that of another machine.
pub(crate) fn is_unicast(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "HIgo9xNzJMWLKASShiTqIybxZ0U3wGLiUeJ1PKf8ykw=";

    fn read(backend: &str, data: &str) -> Result<Announcement> {
        let annotations = [
            (BACKEND_TYPE, backend),
            (BACKEND_DATA, &data.replace("KEY", KEY)),
            (PUBLIC_IPV4, "192.0.2.7"),
        ];
        let annotations = annotations.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Announcement::of(&NodeRoute::new("a", vec![], vec![]).with_annotations(annotations))
    }

    #[test]
    fn node_of_flannel_is_a_stock_peer_at_its_public_address() {
        let endpoints = vec!["192.0.2.7:51820".parse().unwrap()];
        let expected = Announcement::new(KEY.parse().unwrap(), endpoints);
        assert_eq!(read(BACKEND, r#"{"PublicKey":"KEY"}"#).unwrap(), expected);
    }

    #[test]
    fn endpoints_on_this_machine_or_link_are_left_out() {
        let data = r#"{"PublicKey":"KEY","Endpoints":["127.0.0.1:1","[::ffff:127.0.0.1]:1",
            "224.0.0.1:1","[fe80::1]:1","192.0.2.8:0","192.0.2.8:1","192.0.2.8:1"]}"#;
        let endpoints = read(BACKEND, data).unwrap().endpoints;
        assert_eq!(endpoints, ["192.0.2.8:1".parse().unwrap()]);
    }

    #[test]
    fn invalid_annotations_are_rejected_with_the_cause() {
        for (backend, data, cause) in [
            ("vxlan", r#"{"PublicKey":"KEY"}"#, "no WireGuard key"),
            (BACKEND, "{}", "PublicKey"),
            (BACKEND, r#"{"PublicKey":"AAAA"}"#, "32 bytes in base64"),
            (
                BACKEND,
                r#"{"PublicKey":"KEY","MeshPort":65535}"#,
                "MeshPort",
            ),
        ] {
            let error = read(backend, data).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
