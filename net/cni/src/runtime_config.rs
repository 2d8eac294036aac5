//! The arguments of an attachment: `runtimeConfig` and `CNI_ARGS`, to and from an
//! [`AttachRequest`].

use ipnet::IpNet;
use luthier_net::{AttachRequest, Bandwidth, HostPort, Protocol};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Labels of a request, and the arguments that Kubernetes' runtimes pass for them.
const POD_ARGS: [(&str, &str); 3] = [
    ("namespace", "K8S_POD_NAMESPACE"),
    ("pod", "K8S_POD_NAME"),
    ("uid", "K8S_POD_UID"),
];
const PROTOCOLS: [(Protocol, &str); 3] = [
    (Protocol::Tcp, "tcp"),
    (Protocol::Udp, "udp"),
    (Protocol::Sctp, "sctp"),
];
/// A token bucket holds a tenth of a second of traffic, and at least two segments of 64 KiB.
const BURSTS_PER_SECOND: u64 = 10;
const MIN_BURST_BITS: u64 = 1 << 20;

/// The capability arguments of the CNI conventions. Those that ask for nothing are absent.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RuntimeConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    port_mappings: Option<Vec<PortMapping>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth: Option<Rates>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ips: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ip_ranges: Option<Vec<Vec<Range>>>,
}

// containerd capitalizes the fields, which Go's decoder accepts.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortMapping {
    #[serde(alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    host_ip: String,
}

/// Bits per second and bits; 0 means no limit.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rates {
    #[serde(alias = "IngressRate")]
    ingress_rate: u64,
    ingress_burst: u64,
    #[serde(alias = "EgressRate")]
    egress_rate: u64,
    egress_burst: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Range {
    #[serde(alias = "Subnet")]
    subnet: IpNet,
    #[serde(skip_serializing)]
    range_start: Option<IpAddr>,
    #[serde(skip_serializing)]
    range_end: Option<IpAddr>,
}

impl RuntimeConfig {
    pub(crate) fn new(request: &AttachRequest, pods: &[IpNet]) -> Result<Self, String> {
        let mut ports = vec![];
        for port in &request.host_ports {
            let known = PROTOCOLS.iter().find(|known| known.0 == port.protocol);
            let (_, protocol) = known.ok_or(format!("CNI has no protocol {:?}", port.protocol))?;
            ports.push(PortMapping {
                host_port: port.host,
                container_port: port.workload,
                protocol: (*protocol).into(),
                host_ip: port.address.map(|a| a.to_string()).unwrap_or_default(),
            });
        }
        let limits = request.bandwidth.unwrap_or_default();
        if [limits.ingress, limits.egress].contains(&Some(0)) {
            return Err("a bandwidth limit must be above 0 bit/s".into());
        }
        let burst = |rate: u64| (rate / BURSTS_PER_SECOND).max(MIN_BURST_BITS);
        let rates = limits.ingress.or(limits.egress).map(|_| Rates {
            ingress_rate: limits.ingress.unwrap_or(0),
            ingress_burst: limits.ingress.map_or(0, burst),
            egress_rate: limits.egress.unwrap_or(0),
            egress_burst: limits.egress.map_or(0, burst),
        });
        let range = |subnet: &IpNet| Range {
            subnet: *subnet,
            range_start: None,
            range_end: None,
        };
        Ok(Self {
            port_mappings: non_empty(ports),
            bandwidth: rates,
            ips: non_empty(request.addresses.iter().map(IpAddr::to_string).collect()),
            ip_ranges: non_empty(pods.iter().map(|subnet| vec![range(subnet)]).collect()),
        })
    }

    pub(crate) fn pod_ranges(&self) -> Result<Vec<IpNet>, String> {
        let subnet = |set: &Vec<Range>| match &set[..] {
            [range] if range.range_start.or(range.range_end).is_none() => Ok(range.subnet),
            _ => Err("each set of ipRanges must be one whole subnet".to_owned()),
        };
        self.ip_ranges.iter().flatten().map(subnet).collect()
    }

    /// Adds the ports, limits and addresses to `request`.
    pub(crate) fn apply(&self, request: &mut AttachRequest) -> Result<(), String> {
        for port in self.port_mappings.iter().flatten() {
            let name = &port.protocol;
            let named = |known: &&(_, &str)| name.is_empty() || name.eq_ignore_ascii_case(known.1);
            let unknown = || format!("the protocol {name:?} must be tcp, udp or sctp");
            let (protocol, _) = PROTOCOLS.iter().find(named).ok_or_else(unknown)?;
            let mut mapping = HostPort::new(*protocol, port.host_port, port.container_port);
            if !port.host_ip.is_empty() {
                mapping.address = Some(parse_address(&port.host_ip)?);
            }
            request.host_ports.push(mapping);
        }
        if let Some(rates) = &self.bandwidth {
            let limit = |rate| Some(rate).filter(|rate| *rate > 0);
            let limits = Bandwidth::new(limit(rates.ingress_rate), limit(rates.egress_rate));
            request.bandwidth = limits.ingress.or(limits.egress).map(|_| limits);
        }
        for address in self.ips.iter().flatten() {
            request.addresses.push(parse_address(address)?);
        }
        Ok(())
    }
}

/// Returns `CNI_ARGS` for the labels of a request.
pub(crate) fn format_args(request: &AttachRequest) -> Result<String, String> {
    let sandbox = &request.key.sandbox;
    let mut args = format!("IgnoreUnknown=1;K8S_POD_INFRA_CONTAINER_ID={sandbox}");
    for (label, value) in &request.labels {
        if label.is_empty() || [label, value].iter().any(|t| t.contains([';', '=', '\0'])) {
            return Err(format!(
                "the label {label:?} cannot be passed in CNI_ARGS: it is empty, or has ';' or '='"
            ));
        }
        let known = POD_ARGS.iter().find(|known| known.0 == label);
        args += &format!(";{}={value}", known.map_or(label.as_str(), |known| known.1));
    }
    Ok(args)
}

/// Adds `CNI_ARGS` to `request`: `IP` as static addresses, and the others as labels.
pub(crate) fn apply_args(args: &str, request: &mut AttachRequest) -> Result<(), String> {
    for pair in args.split(';').filter(|pair| !pair.is_empty()) {
        let malformed = || format!("{pair:?} in CNI_ARGS must be KEY=VALUE");
        let (name, value) = pair.split_once('=').ok_or_else(malformed)?;
        if name == "IP" {
            for address in value.split(',') {
                request.addresses.push(parse_address(address)?);
            }
        } else if name != "IgnoreUnknown" {
            let known = POD_ARGS.iter().find(|known| known.1 == name);
            let label = known.map_or(name, |known| known.0);
            request.labels.insert(label.into(), value.into());
        }
    }
    Ok(())
}

/// Parses an address with or without a prefix length.
fn parse_address(text: &str) -> Result<IpAddr, String> {
    let address = text.parse().or(text.parse().map(|net: IpNet| net.addr()));
    address.map_err(|_| format!("{text:?} is not an IP address"))
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}
