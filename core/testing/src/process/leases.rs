//! The release of a killed program's Leases, whose expiry would take most of a run in real time.

use super::Instance;
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Api, Patch};
use serde_json::json;
use std::collections::BTreeMap;

/// A Lease that lasts longer, or for ever, is a lock that is meant to outlive a crash.
const MAX_ELECTION_SECONDS: i32 = 300;

/// Frees each Lease that an earlier instance of the process was the last to write, in the way of a
/// leader that steps down under client-go.
pub(super) async fn release(instance: &Instance) {
    let supervisor = &instance.supervisor;
    let Some(client) = supervisor
        .cluster
        .upgrade()
        .map(|cluster| cluster.own_client())
    else {
        return;
    };

    let mut is_held = BTreeMap::new();
    for request in &supervisor.traffic.lock().log {
        let is_write = matches!(&*request.verb, "create" | "update" | "patch");
        let is_rejected = request.status.is_some_and(|status| status >= 300);
        if request.resource == "leases" && is_write && !is_rejected {
            let lease = (request.namespace.clone(), request.name.clone());
            is_held.insert(lease, request.actor == supervisor.name);
        }
    }
    is_held.retain(|_, is_held| *is_held);

    let free = json!({ "spec": { "holderIdentity": null, "leaseDurationSeconds": 1 } });
    let free = Patch::Merge(free);
    for (namespace, name) in is_held.into_keys() {
        let leases = Api::<Lease>::namespaced(client.clone(), &namespace);
        let spec = leases.get(&name).await.ok().and_then(|lease| lease.spec);
        let seconds = spec.and_then(|spec| spec.lease_duration_seconds);
        if seconds.is_none_or(|seconds| seconds > MAX_ELECTION_SECONDS) {
            continue;
        }
        // After a failure the Lease is gone, or expires as it would have.
        if leases
            .patch(&name, &Default::default(), &free)
            .await
            .is_ok()
        {
            instance.note(&format!("released the Lease {namespace}/{name}"));
        }
    }
}
