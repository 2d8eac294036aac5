//! The objects and patches that the driver and its nodes send.
//!
//! The frequent ones are formatted as text, which costs the driver much less than a `Value`.

use super::plan::{Kind, Workload};
use serde_json::{Value, json};
use std::net::Ipv4Addr;

const IMAGE: &str = "registry.k8s.io/pause:3.10";

pub(super) fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

pub(super) fn workload(workload: &Workload) -> String {
    let Workload { name, replicas, .. } = workload;
    let selector = format!(r#""selector":{{"matchLabels":{{"name":"{name}"}}}}"#);
    let mut pod = pod_spec("", "");
    let fields = match workload.kind {
        Kind::Deployment => {
            let mounts = r#","volumeMounts":[{"name":"configmap","mountPath":"/var/configmap"},
                {"name":"secret","mountPath":"/var/secret"}]"#;
            let volumes = format!(
                r#","volumes":[{{"name":"configmap","configMap":{{"name":"{name}"}}}},
                {{"name":"secret","secret":{{"secretName":"{name}"}}}}]"#
            );
            pod = pod_spec(&volumes, mounts);
            format!(r#""replicas":{replicas},{selector}"#)
        }
        Kind::StatefulSet => format!(
            r#""replicas":{replicas},{selector},"serviceName":"{name}",
            "podManagementPolicy":"Parallel""#
        ),
        Kind::DaemonSet => {
            let most = (replicas / 20).max(10);
            format!(
                r#"{selector},"updateStrategy":{{"rollingUpdate":{{"maxUnavailable":{most}}}}}"#
            )
        }
        Kind::Job => {
            pod = pod_spec(r#","restartPolicy":"Never""#, "");
            format!(r#""parallelism":{replicas},"completions":{replicas}"#)
        }
    };

    let labels = format!(r#""labels":{{"group":"load","name":"{name}"}}"#);
    format!(
        r#"{{"metadata":{{"name":"{name}",{labels}}},
        "spec":{{{fields},"template":{{"metadata":{{{labels}}},"spec":{pod}}}}}}}"#
    )
}

pub(super) fn pod(name: &str) -> String {
    let spec = pod_spec("", "");
    format!(r#"{{"metadata":{{"name":"{name}"}},"spec":{spec}}}"#)
}

/// Returns the spec of a pod that requests half a percent of a node. Each of the further fields of
/// the pod and of its container begins with a comma.
fn pod_spec(pod_fields: &str, container_fields: &str) -> String {
    format!(
        r#"{{"containers":[{{"name":"main","image":"{IMAGE}",
        "resources":{{"requests":{{"cpu":"5m","memory":"20M"}}}}{container_fields}}}],
        "terminationGracePeriodSeconds":1{pod_fields}}}"#
    )
}

pub(super) fn service(workload: &Workload) -> String {
    let name = &workload.name;
    let is_headless = workload.kind == Kind::StatefulSet;
    let address = if is_headless {
        r#","clusterIP":"None""#
    } else {
        ""
    };
    format!(
        r#"{{"metadata":{{"name":"{name}"}},
        "spec":{{"selector":{{"name":"{name}"}},"ports":[{{"port":80}}]{address}}}}}"#
    )
}

pub(super) fn config_map(name: &str) -> String {
    let data = r#"{"settings.yaml":"level: info\nport: 80\n"}"#;
    format!(r#"{{"metadata":{{"name":"{name}"}},"data":{data}}}"#)
}

pub(super) fn secret(name: &str) -> String {
    format!(r#"{{"metadata":{{"name":"{name}"}},"stringData":{{"password":"{name}"}}}}"#)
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
        "apiVersion": "v1",
        "kind": "Node",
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
pub(super) fn lease(node: &str, node_uid: &str, version: &str, now: &str) -> String {
    format!(
        r#"{{"apiVersion":"coordination.k8s.io/v1","kind":"Lease",
        "metadata":{{"name":"{node}","resourceVersion":"{version}","ownerReferences":[
        {{"apiVersion":"v1","kind":"Node","name":"{node}","uid":"{node_uid}"}}]}},
        "spec":{{"holderIdentity":"{node}","leaseDurationSeconds":40,"renewTime":"{now}"}}}}"#
    )
}

/// Returns the options with which a node removes a pod that has stopped.
pub(super) fn pod_removal(uid: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"DeleteOptions",
        "gracePeriodSeconds":0,"preconditions":{{"uid":"{uid}"}}}}"#
    )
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_formatted_as_text_are_json_with_each_field_in_its_place() {
        let of = |kind| Workload {
            kind,
            namespace: "a".into(),
            name: "b".into(),
            replicas: 5,
            scaled_replicas: 5,
            has_service: true,
            is_rolled: false,
        };
        let [deployment, stateful_set, daemon_set, job] = Kind::ALL.map(|kind| workload(&of(kind)));
        for (text, pointer) in [
            (&deployment, "/spec/template/spec/volumes/1/secret"),
            (&deployment, "/spec/template/spec/containers/0/volumeMounts"),
            (&stateful_set, "/spec/podManagementPolicy"),
            (&daemon_set, "/spec/updateStrategy/rollingUpdate"),
            (&job, "/spec/template/spec/restartPolicy"),
            (&service(&of(Kind::StatefulSet)), "/spec/clusterIP"),
            (&pod("b"), "/spec/containers/0/resources/requests"),
            (&config_map("b"), "/data/settings.yaml"),
            (&secret("b"), "/stringData/password"),
            (&lease("b", "c", "1", "d"), "/spec/renewTime"),
            (&pod_removal("c"), "/preconditions/uid"),
        ] {
            let object: Value = serde_json::from_str(text).unwrap();
            assert!(object.pointer(pointer).is_some(), "no {pointer} in {text}");
        }
    }
}
