//! Addresses for Services of type `LoadBalancer`, which tools such as `helm --wait` wait for.

use super::shared::{LOAD_BALANCER, Shared};
use futures::TryStreamExt;
use k8s_openapi::api::core::v1::Service;
use kube::{
    Api, Client, ResourceExt,
    api::Patch,
    runtime::{WatchStreamExt, watcher},
};
use luthier_apiserver::Identity;
use serde_json::json;
use std::{net::Ipv4Addr, pin::pin, sync::Arc, time::Duration};

/// The start of the range that RFC 2544 reserves for tests.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn start(shared: &Arc<Shared>) {
    let account = Identity::service_account("kube-system", "luthier-load-balancers");
    let client = shared.client(LOAD_BALANCER, account.component());
    let env = shared.env.clone();
    let work = async move {
        let mut addresses = (FIRST_ADDRESS.to_bits()..).map(Ipv4Addr::from_bits);
        loop {
            if let Err(error) = assign(&client, &mut addresses).await {
                tracing::debug!(target: "luthier::testing", "cannot assign addresses to load balancers: {error}");
            }
            env.sleep(RETRY_DELAY).await;
        }
    };
    shared.env.spawn(LOAD_BALANCER, work).detach();
}

async fn assign(client: &Client, addresses: &mut impl Iterator<Item = Ipv4Addr>) -> super::Result {
    let all = Api::<Service>::all(client.clone());
    let mut services = pin!(watcher(all, watcher::Config::default()).applied_objects());
    while let Some(service) = services.try_next().await? {
        let spec = service.spec.clone().unwrap_or_default();
        let balancer = service.status.iter().flat_map(|s| &s.load_balancer);
        let has_address = balancer.flat_map(|b| &b.ingress).flatten().count() > 0;
        let is_ours =
            spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none();
        if !is_ours || has_address {
            continue;
        }
        let requested = (spec.load_balancer_ip).and_then(|ip| ip.parse::<std::net::IpAddr>().ok());
        let ip = requested.or_else(|| addresses.next().map(Into::into));
        let patch = Patch::Merge(json!({
            "metadata": { "resourceVersion": service.resource_version() },
            "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } },
        }));
        let namespace = service.namespace().unwrap_or_default();
        let api = Api::<Service>::namespaced(client.clone(), &namespace);
        let (name, params) = (service.name_any(), Default::default());
        match api.patch_status(&name, &params, &patch).await {
            // A conflict is followed by another event, and a rejection concerns only this Service.
            Err(kube::Error::Api(status)) if status.code < 500 => {
                tracing::debug!(target: "luthier::testing", service = name, "no address assigned: {}", status.message);
            }
            other => drop(other?),
        }
    }
    Ok(())
}
