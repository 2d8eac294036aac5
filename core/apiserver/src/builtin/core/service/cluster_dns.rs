//! The Service `kube-system/kube-dns`, and the rule that no other Service has its addresses.
//!
//! Its name, labels and ports are those of kubeadm's (`cmd/kubeadm/app/phases/addons/dns`). The
//! addresses are reserved by the server's settings and not by that object, so they are not free
//! while it is missing.

use crate::{
    builtin::{
        core::Settings,
        initial::{self, Initial},
    },
    extend::Context,
    registry::Call,
    request::{DeleteOptions, Write},
    storage::{Scope, key_of},
    validation::{Errors, Field, address},
};
use luthier_env::Impact;
use luthier_object::{status::Result, tree::Tree};
use serde_json::json;
use std::{net::IpAddr, sync::Arc, time::Duration};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-dns";
const DNS_PORT: i64 = 53;
/// The label that makes every Service proxy skip a Service. Without it, kube-proxy and the nodes of
/// earlier releases would reject the queries, because the Service has no endpoints.
const PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const PROXY_NAME: &str = "luthier-dns";
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) const RESERVED: &str = "reserved for the cluster DNS, the Service kube-system/kube-dns";

/// Returns whether a write may use the addresses of the cluster DNS.
pub(super) fn is_entitled(write: &Write<'_>) -> bool {
    // No choice of the addresses may keep the server from creating the Service `kubernetes`.
    (write.namespace == NAMESPACE && write.name == NAME) || write.request.is_internal()
}

/// Hands `kube-dns` over to the Service proxies once it selects pods, as it does after
/// `kubectl apply` of a CoreDNS manifest.
pub(super) fn prepare(write: &Write<'_>, new: &mut Tree) {
    if is_entitled(write)
        && !Field::root(new).peek("spec.selector").is_empty()
        && let Some(labels) = new.path(&["metadata", "labels"])
        && new.text(labels, &[PROXY_LABEL]) == PROXY_NAME
    {
        new.remove(labels, PROXY_LABEL);
    }
}

/// Rejects each field by which another Service would gain an address of the cluster DNS.
pub(super) fn validate(settings: &Settings, write: &Write<'_>, new: &Tree, errors: &mut Errors) {
    if settings.dns.is_empty() || is_entitled(write) {
        return;
    }

    // A stored Service keeps what it has, so that it can still lose its finalizers.
    let mut kept = Vec::new();
    if let Some(old) = write.old {
        visit_claims(settings, old, |name, ip, _| kept.push((name, ip)));
    }

    let gains_dns_port = has_dns_port(new) && !write.old.is_some_and(has_dns_port);
    visit_claims(settings, new, |name, ip, field| {
        if !kept.contains(&(name, ip)) {
            errors.invalid(field, format!("is {RESERVED}"));
        } else if gains_dns_port {
            // The error above would be excused, as a fault that the stored Service has too.
            errors.forbidden(field, format!("port {DNS_PORT} of {ip} is {RESERVED}"));
        }
    });
}

/// Calls `visit` for each field of a Service that has an address of the cluster DNS.
fn visit_claims(
    settings: &Settings,
    service: &Tree,
    mut visit: impl FnMut(&'static str, IpAddr, &Field<'_>),
) {
    let reserved =
        |field: &Field<'_>| address::parse(&field.text()).filter(|ip| settings.dns.contains(ip));
    let root = Field::root(service);

    for name in ["spec.clusterIPs", "spec.externalIPs"] {
        for field in root.dig(name).items() {
            if let Some(ip) = reserved(&field) {
                visit(name, ip, &field);
            }
        }
    }

    let requested = root.dig("spec.loadBalancerIP");
    if let Some(ip) = reserved(&requested) {
        visit("spec.loadBalancerIP", ip, &requested);
    }

    // An address outside the ranges may be a node's, which all load balancers share by port.
    let has_dns_port = has_dns_port(service);
    for entry in root.dig("status.loadBalancer.ingress").items() {
        let field = entry.get("ip");
        if let Some(ip) = reserved(&field)
            && (has_dns_port || settings.service_ranges().any(|range| range.contains(&ip)))
        {
            visit("status.loadBalancer.ingress", ip, &field);
        }
    }
}

fn has_dns_port(service: &Tree) -> bool {
    let mut ports = Field::root(service).peek("spec.ports").each();
    ports.any(|port| port.peek("port").int() == DNS_PORT)
}

/// Creates the Service, in place of one that has the addresses of earlier settings.
///
/// Only a server that starts replaces it, or two with different settings would do so in turns.
pub(crate) async fn start(cx: &Arc<Context>, settings: &Settings) {
    let replace = async {
        delete_outdated(cx, settings).await?;
        ensure(cx, settings).await
    };
    // DNS works without the object, and a full store must not keep the server from starting.
    if let Err(error) = replace.await {
        tracing::warn!(%error, "cannot write the Service {NAMESPACE}/{NAME}");
    }
}

/// Creates the Service again whenever it is missing.
pub(crate) async fn keep(cx: Arc<Context>, settings: Settings) {
    let key = key_of(NAMESPACE, NAME);
    let check = cx.env.check("dns-service", key.clone(), Impact::Advisory);
    let scope = Scope::Object(key.into());
    let changes = cx.storage.cache.watch_from_now("/services", scope).1;
    loop {
        match ensure(&cx, &settings).await {
            Ok(()) => {
                check.passed();
                changes.wait().await;
            }
            Err(error) => {
                check.failed(format!("cannot create the Service: {error}"));
                cx.env.sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns the addresses that can be cluster IPs: those of the cluster's IP families.
fn cluster_ips(settings: &Settings) -> Vec<String> {
    let has_range = |ip: &&IpAddr| {
        let mut ranges = settings.service_ranges();
        ranges.any(|range| range.addr().is_ipv4() == ip.is_ipv4())
    };
    let usable = settings.dns.iter().filter(has_range);
    usable.map(IpAddr::to_string).collect()
}

async fn ensure(cx: &Arc<Context>, settings: &Settings) -> Result<()> {
    let addresses = cluster_ips(settings);
    let policy = match addresses.len() {
        0 => return Ok(()),
        1 => "SingleStack",
        _ => "RequireDualStack",
    };

    let labels = json!({
        "k8s-app": NAME,
        "kubernetes.io/cluster-service": "true",
        PROXY_LABEL: PROXY_NAME,
    });
    let spec = json!({
        "clusterIP": addresses[0],
        "clusterIPs": addresses,
        "ipFamilyPolicy": policy,
        "ports": [
            {"name": "dns", "port": DNS_PORT, "protocol": "UDP"},
            {"name": "dns-tcp", "port": DNS_PORT, "protocol": "TCP"},
        ],
    });
    let service = Initial {
        group: "",
        version: "v1",
        resource: "services",
        namespace: NAMESPACE.into(),
        object: json!({"metadata": {"name": NAME, "labels": labels}, "spec": spec}),
    };
    initial::ensure(cx, &service).await
}

/// Deletes a Service with other addresses, unless an administrator has taken it over.
async fn delete_outdated(cx: &Arc<Context>, settings: &Settings) -> Result<()> {
    let view = cx.view();
    let Some(stored) = view.get("", "services", NAMESPACE, NAME) else {
        return Ok(());
    };
    let tree = stored.tree();
    let is_current = Field::root(&tree).peek("spec.clusterIPs").texts() == cluster_ips(settings);
    if is_current || stored.label(PROXY_LABEL) != Some(PROXY_NAME) {
        return Ok(());
    }

    let options = DeleteOptions {
        version: Some(stored.revision().to_string()),
        ..DeleteOptions::default()
    };
    let call = Call::internal(cx, "delete", ("", "v1", "services"), "", NAMESPACE, NAME)?;
    match call.delete_one(NAME, &options).await {
        // Another server replaced it first.
        Err(error) if matches!(error.code, 404 | 409) => Ok(()),
        done => done.map(drop),
    }
}
