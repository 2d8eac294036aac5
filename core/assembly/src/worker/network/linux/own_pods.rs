//! Passes the addresses of the node's pods to its Services, where the podCIDRs do not show them.

use super::Context;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use luthier_core::Runner;
use luthier_kube::Objects;
use luthier_net_node::NodeServices;
use std::net::IpAddr;

pub(super) fn follow(cx: &Context, services: NodeServices, runner: &mut Runner) {
    let pods: Objects<Pod> = cx.informers.fields(&format!("spec.nodeName={}", cx.name));
    runner.service("own-pods", |_, stop| async move {
        luthier_env::select! {
            () = stop.cancelled() => {}
            () = pass_changes(&pods, &services) => stop.cancelled().await,
        }
    });
}

async fn pass_changes(pods: &Objects<Pod>, services: &NodeServices) {
    let mut changes = pods.subscribe();
    pods.ready().await;

    let mut passed = None;
    loop {
        let current = addresses(pods);
        if passed.as_ref() != Some(&current) {
            // The dataplane keeps them, and its own loop repeats and reports a failed write.
            if let Err(error) = services.set_own_pods(current.clone()).await {
                debug!("{error}");
            }
            passed = Some(current);
        }
        if changes.next().await.is_none() {
            return;
        }
    }
}

fn addresses(pods: &Objects<Pod>) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for status in pods.list().iter().filter_map(|pod| pod.status.as_ref()) {
        // The address of a pod that has ended may be another's by now.
        if !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            let listed = status.pod_ips.iter().flatten();
            addresses.extend(listed.filter_map(|one| one.ip.parse::<IpAddr>().ok()));
        }
    }
    addresses
}
