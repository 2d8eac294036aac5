//! The release of a killed program's Leases, whose expiry would take most of a run in real time.

use super::Instance;
use crate::{Result, crash_points::LEADER_RECORD};
use http::{Request, header};
use kube::Client;
use serde_json::Value;
use std::collections::BTreeMap;

/// A Lease that lasts longer, or for ever, is a lock that is meant to outlive a crash.
const MAX_ELECTION_SECONDS: i64 = 300;

/// The kinds that client-go has used as locks.
const LOCKS: [Lock; 3] = [
    Lock {
        kind: "Lease",
        root: "/apis/coordination.k8s.io/v1",
        resource: "leases",
    },
    Lock {
        kind: "ConfigMap",
        root: "/api/v1",
        resource: "configmaps",
    },
    Lock {
        kind: "Endpoints",
        root: "/api/v1",
        resource: "endpoints",
    },
];

struct Lock {
    kind: &'static str,
    root: &'static str,
    resource: &'static str,
}

/// Frees each lock that an earlier instance of the process was the last to write, in the way of a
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
        let lock = LOCKS
            .iter()
            .position(|lock| lock.resource == request.resource);
        if let Some(lock) = lock.filter(|_| is_write && !is_rejected) {
            let key = (lock, request.namespace.clone(), request.name.clone());
            is_held.insert(key, request.actor == supervisor.name);
        }
    }
    is_held.retain(|_, is_held| *is_held);

    for (lock, namespace, name) in is_held.into_keys() {
        let Lock {
            kind,
            root,
            resource,
        } = LOCKS[lock];
        let path = format!("{root}/namespaces/{namespace}/{resource}/{name}");
        // After a failure the lock is gone, or expires as it would have.
        if free(&client, &path).await.unwrap_or(false) {
            instance.note(&format!("released the {kind} {namespace}/{name}"));
        }
    }
}

/// Returns whether the object at `path` was the lock of an election.
async fn free(client: &Client, path: &str) -> Result<bool> {
    let mut object: Value = client.request(Request::get(path).body(vec![])?).await?;
    let is_freed = match object.pointer_mut(LEADER_RECORD) {
        Some(text) => {
            let mut record = serde_json::from_str(text.as_str().unwrap_or_default())?;
            let is_freed = step_down(&mut record);
            *text = record.to_string().into();
            is_freed
        }
        None => object.get_mut("spec").is_some_and(step_down),
    };
    if is_freed {
        let request = Request::put(path).header(header::CONTENT_TYPE, "application/json");
        client
            .request_text(request.body(object.to_string().into_bytes())?)
            .await?;
    }
    Ok(is_freed)
}

/// Removes the holder from the record of an election. Returns whether it is such a record.
fn step_down(record: &mut Value) -> bool {
    let seconds = record["leaseDurationSeconds"].as_i64();
    let is_election = seconds.is_some_and(|seconds| seconds <= MAX_ELECTION_SECONDS);
    if is_election {
        record["holderIdentity"] = Value::Null;
        record["leaseDurationSeconds"] = 1.into();
    }
    is_election
}
