//! The objects and patches that the driver and its nodes send.

use super::plan::{Kind, Workload};
use serde_json::{Value, json};
use std::net::Ipv4Addr;

const IMAGE: &str = "registry.k8s.io/pause:3.10";

pub(super) fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

pub(super) fn workload(workload: &Workload) -> Value {
    let name = &workload.name;
    let labels = json!({ "group": "load", "name": name });
    let selector = json!({ "matchLabels": { "name": name } });
    let mut template = json!({ "metadata": { "labels": labels }, "spec": pod_spec() });

    let mut spec = match workload.kind {
        Kind::Deployment => {
            template["spec"]["volumes"] = json!([
                { "name": "configmap", "configMap": { "name": name } },
                { "name": "secret", "secret": { "secretName": name } },
            ]);
            template["spec"]["containers"][0]["volumeMounts"] = json!([
                { "name": "configmap", "mountPath": "/var/configmap" },
                { "name": "secret", "mountPath": "/var/secret" },
            ]);
            json!({ "replicas": workload.replicas, "selector": selector })
        }
        Kind::StatefulSet => json!({
            "replicas": workload.replicas,
            "selector": selector,
            "serviceName": name,
            "podManagementPolicy": "Parallel",
        }),
        Kind::DaemonSet => {
            let rolling = json!({ "maxUnavailable": (workload.replicas / 20).max(10) });
            json!({ "selector": selector, "updateStrategy": { "rollingUpdate": rolling } })
        }
        Kind::Job => {
            template["spec"]["restartPolicy"] = json!("Never");
            json!({ "parallelism": workload.replicas, "completions": workload.replicas })
        }
    };
    spec["template"] = template;
    json!({ "metadata": { "name": name, "labels": labels }, "spec": spec })
}

pub(super) fn pod(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": pod_spec() })
}

/// Returns the spec of a pod that requests half a percent of a node.
fn pod_spec() -> Value {
    let requests = json!({ "cpu": "5m", "memory": "20M" });
    json!({
        "containers": [{ "name": "main", "image": IMAGE, "resources": { "requests": requests } }],
        "terminationGracePeriodSeconds": 1,
    })
}

pub(super) fn service(workload: &Workload) -> Value {
    let name = &workload.name;
    let mut spec = json!({ "selector": { "name": name }, "ports": [{ "port": 80 }] });
    if workload.kind == Kind::StatefulSet {
        spec["clusterIP"] = json!("None");
    }
    json!({ "metadata": { "name": name }, "spec": spec })
}

pub(super) fn config_map(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "data": { "settings.yaml": "level: info\nport: 80\n" } })
}

pub(super) fn secret(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "stringData": { "password": name } })
}

/// Returns a binding that lets `user` do everything, without exempting it from fairness.
pub(super) fn cluster_admin_binding(user: &str) -> Value {
    json!({
        "metadata": { "name": user },
        "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "User", "name": user }],
    })
}

pub(super) fn node(name: &str, address: Ipv4Addr, now: &str) -> Value {
    let labels = json!({
        "kubernetes.io/arch": "amd64",
        "kubernetes.io/hostname": name,
        "kubernetes.io/os": "linux",
    });
    let size = json!({ "cpu": "1", "memory": "4Gi", "pods": "110" });
    json!({
        "metadata": { "name": name, "labels": labels },
        "status": {
            "capacity": size,
            "allocatable": size,
            "addresses": [{ "type": "InternalIP", "address": address.to_string() }],
            "conditions": node_conditions(now),
        },
    })
}

pub(super) fn node_conditions(now: &str) -> Value {
    let conditions = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID"),
        ("Ready", "True", "KubeletReady"),
    ];
    Value::from_iter(conditions.map(|(kind, status, reason)| {
        json!({ "type": kind, "status": status, "reason": reason, "lastHeartbeatTime": now })
    }))
}

/// Returns a node's Lease. An empty `version` is for its creation.
pub(super) fn lease(node: &str, node_uid: &str, version: &str, now: &str) -> Value {
    let owner = json!({ "apiVersion": "v1", "kind": "Node", "name": node, "uid": node_uid });
    json!({
        "metadata": { "name": node, "resourceVersion": version, "ownerReferences": [owner] },
        "spec": { "holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": now },
    })
}

/// The contents of a pod's status that differ between pods.
pub(super) struct PodStatus<'a> {
    pub(super) uid: &'a str,
    pub(super) has_succeeded: bool,
    pub(super) host_ip: Ipv4Addr,
    pub(super) pod_ip: Ipv4Addr,
    pub(super) now: &'a str,
}

impl PodStatus<'_> {
    /// Returns the patch as text, which costs the driver much less than a `Value` for each pod.
    pub(super) fn patch(&self) -> String {
        let Self {
            uid,
            has_succeeded,
            host_ip,
            pod_ip,
            now,
        } = self;
        let is_running = !has_succeeded;
        let phase = if is_running { "Running" } else { "Succeeded" };
        let ready = if is_running { "True" } else { "False" };
        let state = if is_running {
            format!(r#""running":{{"startedAt":"{now}"}}"#)
        } else {
            format!(r#""terminated":{{"exitCode":0,"startedAt":"{now}","finishedAt":"{now}"}}"#)
        };

        let conditions = [
            ("PodReadyToStartContainers", ready),
            ("Initialized", "True"),
            ("Ready", ready),
            ("ContainersReady", ready),
        ];
        let conditions = conditions.map(|(kind, status)| {
            format!(r#"{{"type":"{kind}","status":"{status}","lastTransitionTime":"{now}"}}"#)
        });
        let conditions = conditions.join(",");
        format!(
            r#"{{"metadata":{{"uid":"{uid}"}},"status":{{"phase":"{phase}","startTime":"{now}",
            "hostIP":"{host_ip}","hostIPs":[{{"ip":"{host_ip}"}}],
            "podIP":"{pod_ip}","podIPs":[{{"ip":"{pod_ip}"}}],"conditions":[{conditions}],
            "containerStatuses":[{{"name":"main","image":"{IMAGE}","imageID":"{IMAGE}",
            "containerID":"bench://{uid}","ready":{is_running},"started":{is_running},
            "restartCount":0,"state":{{{state}}}}}]}}}}"#
        )
    }
}
