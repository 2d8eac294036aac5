//! The result of `ADD`, to and from an [`Attachment`].

use crate::version::Version;
use ipnet::IpNet;
use luthier_net::{AttachKey, Attachment, DnsSettings, Interface, Route, format_mac, parse_mac};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::net::IpAddr;

/// A result of any version. Lists are optional because Go encodes an empty one as `null`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddResult {
    cni_version: Option<String>,
    interfaces: Option<Vec<Link>>,
    ips: Option<Vec<Address>>,
    routes: Option<Vec<RouteEntry>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dns: Option<Dns>,
    #[serde(skip_serializing)]
    ip4: Option<LegacyAddress>,
    #[serde(skip_serializing)]
    ip6: Option<LegacyAddress>,
}

/// Fields that this crate does not read, which a chain must pass on.
type Rest = serde_json::Map<String, Value>;

#[derive(Debug, Serialize, Deserialize)]
struct Link {
    name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    mac: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    sandbox: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    mtu: Option<u32>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Debug, Serialize, Deserialize)]
struct Address {
    address: IpNet,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    /// An index into the interfaces. Before 1.0.0, -1 stands for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    interface: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

#[derive(Debug, Deserialize)]
struct LegacyAddress {
    ip: IpNet,
    gateway: Option<IpAddr>,
    routes: Option<Vec<RouteEntry>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RouteEntry {
    dst: IpNet,
    #[serde(skip_serializing_if = "Option::is_none")]
    gw: Option<IpAddr>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Debug, Serialize, Deserialize)]
struct Dns {
    nameservers: Option<Vec<String>>,
    search: Option<Vec<String>>,
    options: Option<Vec<String>>,
    #[serde(flatten)]
    rest: Rest,
}

impl AddResult {
    pub(crate) fn parse(value: &Value) -> Result<Self, String> {
        if !value.is_object() {
            return Err("expected a JSON object".into());
        }
        Self::deserialize(value).map_err(|e| e.to_string())
    }

    /// Returns the attachment, with the addresses of the key's interface or of no named interface.
    pub(crate) fn into_attachment(self, key: &AttachKey) -> Result<Attachment, String> {
        let links = self.interfaces.unwrap_or_default();
        let mut routes = self.routes.unwrap_or_default();
        let mut attachment = Attachment::new(key.clone(), vec![]);
        let mut addresses = vec![];
        for ip in self.ips.unwrap_or_default() {
            if let Some(index) = ip.interface.and_then(|i| usize::try_from(i).ok()) {
                let missing = || format!("{} is on the unlisted interface {index}", ip.address);
                if links.get(index).ok_or_else(missing)?.name != key.interface {
                    continue;
                }
            }
            addresses.push((ip.address, ip.gateway));
        }
        for legacy in [self.ip4, self.ip6].into_iter().flatten() {
            addresses.push((legacy.ip, legacy.gateway));
            routes.extend(legacy.routes.unwrap_or_default());
        }
        for (address, gateway) in addresses {
            let ip = address.addr();
            if ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() {
                return Err(format!("{address} cannot be the address of a pod"));
            }
            attachment.addresses.push(address);
            let known = &attachment.gateways;
            let new = gateway.filter(|g| known.iter().all(|k| k.is_ipv4() != g.is_ipv4()));
            attachment.gateways.extend(new);
        }
        if attachment.addresses.is_empty() {
            let interface = &key.interface;
            return Err(format!("{interface} has no address; add an ipam section"));
        }
        attachment.routes = routes.iter().map(|r| Route::new(r.dst, r.gw)).collect();
        for link in links {
            let mut interface = Interface::on_host(link.name);
            interface.in_sandbox = !link.sandbox.is_empty();
            interface.mac = parse_mac(&link.mac);
            if interface.in_sandbox && interface.name == key.interface {
                attachment.mtu = link.mtu;
            }
            attachment.interfaces.push(interface);
        }
        let dns = self.dns.map(|dns| {
            let servers = dns.nameservers.iter().flatten();
            DnsSettings::new(servers.filter_map(|s| s.parse().ok()).collect())
                .with_searches(dns.search.unwrap_or_default())
                .with_options(dns.options.unwrap_or_default())
        });
        attachment.dns = dns.filter(|dns| *dns != DnsSettings::default());
        Ok(attachment)
    }

    /// Appends an attachment in `netns` to the result of the earlier plugins of a chain.
    pub(crate) fn append(&mut self, attachment: &Attachment, netns: &str, version: Version) {
        self.cni_version = Some(version.to_string());
        let mut interfaces = attachment.interfaces.clone();
        let is_own = |i: &Interface| i.in_sandbox && i.name == attachment.key.interface;
        if !interfaces.iter().any(is_own) {
            interfaces.push(Interface::in_sandbox(&attachment.key.interface));
        }
        let links = self.interfaces.get_or_insert_default();
        let index = interfaces.iter().position(is_own).map(|i| i + links.len());
        for interface in &interfaces {
            let has_mtu = is_own(interface) && version >= Version::GC;
            links.push(Link {
                name: interface.name.clone(),
                mac: interface.mac.map(format_mac).unwrap_or_default(),
                sandbox: if interface.in_sandbox { netns } else { "" }.into(),
                mtu: attachment.mtu.filter(|_| has_mtu),
                rest: Rest::new(),
            });
        }
        let ips = attachment.addresses.iter().map(|address| {
            let is_v4 = address.addr().is_ipv4();
            let mut gateways = attachment.gateways.iter().copied();
            Address {
                address: *address,
                gateway: gateways.find(|gateway| gateway.is_ipv4() == is_v4),
                interface: index.and_then(|index| index.try_into().ok()),
                version: (version < Version::STABLE).then(|| if is_v4 { "4" } else { "6" }.into()),
            }
        });
        self.ips.get_or_insert_default().extend(ips);
        let routes = attachment.routes.iter().map(|route| RouteEntry {
            dst: route.destination,
            gw: route.gateway,
            rest: Rest::new(),
        });
        self.routes.get_or_insert_default().extend(routes);
        if let Some(dns) = &attachment.dns {
            self.dns = Some(Dns {
                nameservers: Some(dns.servers.iter().map(IpAddr::to_string).collect()),
                search: Some(dns.searches.clone()),
                options: Some(dns.options.clone()),
                rest: Rest::new(),
            });
        }
    }
}
