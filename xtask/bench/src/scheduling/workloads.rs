//! The workloads of kube-scheduler's scheduler_perf, as API objects.

use super::{NODES, PODS};
use serde_json::{Value, json};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";

pub(super) struct Workload {
    pub(super) name: &'static str,
    /// The threshold, in pods per second, of kube-scheduler 1.36's own test of this workload.
    pub(super) upstream: Option<f64>,
    /// The initial objects: API path, name prefix, count and constructor.
    pub(super) before: &'static [(&'static str, &'static str, usize, fn(usize) -> Value)],
    /// The number of tainted nodes, which accept no pod.
    pub(super) tainted: usize,
    pub(super) churn: bool,
    /// The number of measured pods. It is below 10,000 if each node fits only one.
    pub(super) pods: usize,
    pub(super) pod: fn(usize) -> Value,
}

const fn workload(name: &'static str, upstream: f64, pod: fn(usize) -> Value) -> Workload {
    Workload {
        name,
        upstream: Some(upstream),
        before: &[],
        tainted: 0,
        churn: false,
        pods: 10_000,
        pod,
    }
}

pub(super) const WORKLOADS: &[Workload] = &[
    workload("basic", 270.0, plain),
    workload("daemonset", 390.0, |n| {
        on_nodes(
            "matchFields",
            "metadata.name",
            json!([format!("node-{}", n % NODES)]),
        )
    }),
    Workload {
        before: &[(PODS, "victim", 4 * NODES, |n| {
            on(n, sized("900m", json!({})))
        })],
        pods: NODES,
        ..workload("preemption", 160.0, |_| {
            sized("3", json!({ "priorityClassName": "urgent" }))
        })
    },
    Workload {
        before: &[(PODS, "large", 1_000, too_large)],
        ..workload("unschedulable", 170.0, plain)
    },
    Workload {
        churn: true,
        ..workload("mixed-churn", 265.0, plain)
    },
    Workload {
        pods: NODES,
        ..workload("anti-affinity", 60.0, |_| required("podAntiAffinity", HOST))
    },
    Workload {
        before: &[(PODS, "choosy", 1_000, |n| {
            on(n, required("podAntiAffinity", HOST))
        })],
        ..workload("matching-anti-affinity", 600.0, plain)
    },
    workload("affinity", 35.0, |_| required("podAffinity", ZONE)),
    workload("preferred-affinity", 90.0, |_| preferred("podAffinity")),
    workload("preferred-anti-affinity", 90.0, |_| {
        preferred("podAntiAffinity")
    }),
    workload("node-affinity", 220.0, |_| {
        on_nodes("matchExpressions", ZONE, json!(["zone-0", "zone-1"]))
    }),
    workload("spread", 85.0, |_| {
        spread(ZONE, 5, "DoNotSchedule", "Ignore")
    }),
    workload("preferred-spread", 125.0, |_| {
        spread(ZONE, 5, "ScheduleAnyway", "Ignore")
    }),
    Workload {
        tainted: 1_000,
        ..workload("node-inclusion-policy", 68.0, |_| {
            spread(HOST, 1, "DoNotSchedule", "Honor")
        })
    },
    Workload {
        before: &[
            ("/apis/storage.k8s.io/v1/csinodes", "node", NODES, drivers),
            ("/api/v1/persistentvolumes", "volume", 10_000, volume),
            (
                "/api/v1/namespaces/default/persistentvolumeclaims",
                "claim",
                10_000,
                claim,
            ),
        ],
        ..workload("volumes", 48.0, mounting)
    },
    Workload {
        upstream: None,
        before: &[(
            "/apis/scheduling.k8s.io/v1alpha2/namespaces/default/podgroups",
            "gang",
            1_000,
            gang,
        )],
        ..workload("gang", 0.0, member)
    },
];

pub(super) fn node(n: usize) -> Value {
    json!({
        "metadata": { "labels": { HOST: format!("node-{n}"), ZONE: format!("zone-{}", n % 3) } },
        "status": { "allocatable": { "cpu": "4", "memory": "32Gi", "pods": "110" } },
    })
}

fn sized(cpu: &str, mut spec: Value) -> Value {
    let resources = json!({ "requests": { "cpu": cpu, "memory": "500Mi" } });
    spec["containers"] = json!([{ "name": "main", "image": "pause", "resources": resources }]);
    // No agent exists to complete a graceful deletion.
    spec["terminationGracePeriodSeconds"] = 0.into();
    json!({ "metadata": { "labels": { "color": "green" } }, "spec": spec })
}

fn pod(spec: Value) -> Value {
    sized("100m", spec)
}

fn plain(_: usize) -> Value {
    pod(json!({}))
}

pub(super) fn too_large(_: usize) -> Value {
    sized("9", json!({ "priorityClassName": "urgent" }))
}

fn on(node: usize, mut pod: Value) -> Value {
    pod["spec"]["nodeName"] = format!("node-{}", node % NODES).into();
    pod
}

fn affinity(kind: &str, strength: &str, rule: Value) -> Value {
    let when = format!("{strength}DuringSchedulingIgnoredDuringExecution");
    pod(json!({ "affinity": { kind: { when: rule } } }))
}

fn on_nodes(by: &str, key: &str, values: Value) -> Value {
    let term = json!({ by: [{ "key": key, "operator": "In", "values": values }] });
    affinity(
        "nodeAffinity",
        "required",
        json!({ "nodeSelectorTerms": [term] }),
    )
}

fn green(topology: &str) -> Value {
    json!({ "labelSelector": { "matchLabels": { "color": "green" } }, "topologyKey": topology })
}

fn required(kind: &str, topology: &str) -> Value {
    affinity(kind, "required", json!([green(topology)]))
}

fn preferred(kind: &str) -> Value {
    affinity(
        kind,
        "preferred",
        json!([{ "weight": 1, "podAffinityTerm": green(HOST) }]),
    )
}

fn spread(topology: &str, skew: u32, otherwise: &str, taints: &str) -> Value {
    let mut constraint = green(topology);
    constraint["maxSkew"] = skew.into();
    constraint["whenUnsatisfiable"] = otherwise.into();
    constraint["nodeTaintsPolicy"] = taints.into();
    pod(json!({ "topologySpreadConstraints": [constraint] }))
}

fn drivers(n: usize) -> Value {
    json!({ "spec": { "drivers": [{ "name": "disks", "nodeID": n.to_string(), "allocatable": { "count": 39 } }] } })
}

fn volume(n: usize) -> Value {
    json!({ "spec": {
        "accessModes": ["ReadWriteOnce"],
        "capacity": { "storage": "1Gi" },
        "csi": { "driver": "disks", "volumeHandle": n.to_string() },
        "claimRef": { "namespace": "default", "name": format!("claim-{n}") },
    } })
}

fn claim(n: usize) -> Value {
    json!({
        "metadata": { "annotations": { "pv.kubernetes.io/bind-completed": "yes" } },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": "1Gi" } },
            "volumeName": format!("volume-{n}"),
        },
    })
}

fn mounting(n: usize) -> Value {
    let claim = json!({ "claimName": format!("claim-{n}") });
    pod(json!({ "volumes": [{ "name": "data", "persistentVolumeClaim": claim }] }))
}

fn gang(_: usize) -> Value {
    json!({ "spec": { "schedulingPolicy": { "gang": { "minCount": 10 } } } })
}

fn member(n: usize) -> Value {
    pod(json!({ "schedulingGroup": { "podGroupName": format!("gang-{}", n / 10) } }))
}
