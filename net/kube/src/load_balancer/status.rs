//! The status of a LoadBalancer Service, and the condition that marks it as ours.

use super::{cluster, plan::Outcome};
use crate::service_fields::{port_number, protocol};
use k8s_openapi::{
    api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, PortStatus, Service},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use luthier_env::Env;
use luthier_kube::conditions;
use luthier_net::Protocol;
use std::{collections::BTreeSet, net::IpAddr};

/// While it is true, its reason is the [`Origin`] and its message lists the addresses.
const CONDITION: &str = "LoadBalancerAssigned";

/// The source of a Service's ingress addresses.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Nodes,
    Pool,
}

impl Origin {
    fn reason(self) -> &'static str {
        match self {
            Self::Nodes => "NodeAddresses",
            Self::Pool => "AddressPool",
        }
    }
}

pub(super) fn condition(service: &Service) -> Option<&Condition> {
    conditions::find(service.status.as_ref()?.conditions.as_ref()?, CONDITION)
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref();
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
    ingress.unwrap_or_default()
}

pub(super) fn addresses(service: &Service) -> Vec<IpAddr> {
    let all = ingress(service).iter();
    all.filter_map(|i| i.ip.as_ref()?.parse().ok()).collect()
}

/// Returns the source of the ingress addresses, if this loop wrote them.
pub(super) fn origin(service: &Service) -> Option<Origin> {
    let condition = condition(service).filter(|condition| condition.status == "True")?;
    let addresses = addresses(service);
    let intact = addresses.len() == ingress(service).len() && condition.message == join(&addresses);
    let mut origins = [Origin::Nodes, Origin::Pool].into_iter();
    origins.find(|origin| intact && origin.reason() == condition.reason)
}

/// Returns whether another program wrote the ingress.
pub(super) fn is_foreign(service: &Service) -> bool {
    !ingress(service).is_empty() && origin(service).is_none()
}

/// Returns the ports that a Service was granted on the nodes' addresses, or `None` if its ingress
/// is of another origin. A port that was added to the spec since must not be served yet: it could
/// be the API server's, which would keep the loop from ever refusing it.
pub(crate) fn granted_ports(service: &Service) -> Option<BTreeSet<(Protocol, u16)>> {
    let ports = ingress(service).first()?.ports.iter().flatten();
    let ports = ports.filter_map(|p| Some((protocol(Some(&p.protocol)), port_number(p.port)?)));
    (origin(service) == Some(Origin::Nodes)).then(|| ports.collect())
}

pub(super) fn join(addresses: &[IpAddr]) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ")
}

/// Returns `service` with the status for `outcome`, or `None` if it has that already.
pub(super) fn updated(env: &Env, service: &Service, outcome: &Outcome) -> Option<Service> {
    let mut status = service.status.clone().unwrap_or_default();
    let all = status.conditions.get_or_insert_default();
    let mut set = |status: bool, reason: &str, message: &str| {
        let condition = conditions::new(env, service, CONDITION, status, reason, message);
        conditions::set(all, condition)
    };
    let (changed, wanted) = match outcome {
        Outcome::Assigned(origin, addresses) => {
            let entries = addresses.iter().map(|address| entry(service, *address));
            let changed = set(true, origin.reason(), &join(addresses));
            (changed, entries.collect())
        }
        Outcome::Refused(reason, why) => (set(false, reason, why), vec![]),
        Outcome::Released if is_foreign(service) => {
            let changed = conditions::remove(all, CONDITION);
            (changed, ingress(service).to_vec())
        }
        Outcome::Released => (conditions::remove(all, CONDITION), vec![]),
    };
    if !changed && wanted == ingress(service) {
        return None;
    }
    status.conditions = status.conditions.filter(|all| !all.is_empty());
    status.load_balancer = Some(LoadBalancerStatus {
        ingress: Some(wanted).filter(|wanted| !wanted.is_empty()),
    });
    Some(Service {
        status: Some(status),
        ..service.clone()
    })
}

fn entry(service: &Service, address: IpAddr) -> LoadBalancerIngress {
    let ports = cluster::service_ports(service).map(|port| PortStatus {
        port: port.port,
        protocol: port.protocol.as_deref().unwrap_or("TCP").to_owned(),
        ..Default::default()
    });
    LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".into()),
        ports: Some(ports.collect()),
        ..Default::default()
    }
}
