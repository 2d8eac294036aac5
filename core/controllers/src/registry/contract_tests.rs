//! The strict `ControlLoop` contract, run against one controller at a time.

mod fixture;

use super::*;
use fixture::Work;
use k8s_openapi::api::apps::v1::ReplicaSet;
use luthier_kube::ObjectKey;
use serde_json::{Value, json};

type KeyOf<L> = <L as ControlLoop>::Key;

const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";

#[tokio::test(start_paused = true)]
async fn deployment_controller_passes_the_contract() {
    Work::new(&group("apps", "deployments"), workload())
        .creates(&group("apps", "replicasets"))
        .verify(nobody(), |cx| DeploymentController {
            deployments: cx.informers.all(),
            sets: cx.informers.all(),
            pods: cx.informers.all(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
            expectations: (Expectations::new(), Arc::new(Expectations::new())),
            pacing: cx.pacing(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn replica_set_controller_passes_the_contract() {
    Work::new(&group("apps", "replicasets"), workload())
        .creates(&core("pods"))
        .verify(nobody(), |cx| {
            ReplicaSetController::<ReplicaSet>::new(
                cx.informers.all(),
                cx.informers.all(),
                cx.informers.all(),
                cx.writer(),
                cx.recorder("test"),
                cx.pacing(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn stateful_set_controller_passes_the_contract() {
    Work::new(&group("apps", "statefulsets"), workload())
        .creates(&core("pods"))
        .verify(nobody(), |cx| {
            StatefulSetController::new(
                cx.informers.all(),
                cx.informers.all(),
                cx.informers.all(),
                cx.informers.all(),
                cx.writer(),
                cx.recorder("test"),
                cx.pacing(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn daemon_set_controller_passes_the_contract() {
    Work::new(&group("apps", "daemonsets"), workload())
        .creates(&core("pods"))
        .verify(nobody(), |cx| {
            DaemonSetController::new(
                cx.informers.all(),
                cx.informers.all(),
                cx.informers.all(),
                cx.informers.all(),
                cx.writer(),
                cx.recorder("test"),
                cx.pacing(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn job_controller_passes_the_contract() {
    Work::new(&group("batch", "jobs"), job())
        .creates(&core("pods"))
        .verify(<KeyOf<JobController>>::Job(nobody()), |cx| {
            JobController::new(
                cx.informers.all(),
                cx.informers.all(),
                cx.writer(),
                cx.recorder("test"),
                cx.pacing(),
                cx.clocks(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn cron_job_controller_passes_the_contract() {
    let spec =
        json!({ "schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": job() });
    Work::new(&group("batch", "cronjobs"), json!({ "spec": spec }))
        .creates(&group("batch", "jobs"))
        .verify(nobody(), |cx| CronJobController {
            crons: cx.informers.all(),
            jobs: cx.informers.all(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
            expectations: (Expectations::new(), Expectations::new()),
            clocks: cx.clocks(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn disruption_controller_passes_the_contract() {
    let spec = json!({ "minAvailable": 1, "selector": selector() });
    Work::new(
        &group("policy", "poddisruptionbudgets"),
        json!({ "spec": spec }),
    )
    .sets("/status/observedGeneration")
    .verify(<KeyOf<DisruptionController>>::Budget(nobody()), |cx| {
        DisruptionController {
            counted: Default::default(),
            budgets: cx.informers.all(),
            pods: cx.informers.all(),
            deployments: cx.informers.all(),
            replica_sets: cx.informers.all(),
            controllers: cx.informers.all(),
            stateful_sets: cx.informers.all(),
            pacing: cx.pacing(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn quota_controller_passes_the_contract() {
    let spec = json!({ "hard": { "pods": "5" } });
    Work::new(&core("resourcequotas"), json!({ "spec": spec }))
        .sets("/status/used/pods")
        .verify(nobody(), |cx| {
            ResourceQuotaController::new(&cx.informers, cx.writer())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn namespace_controller_passes_the_contract() {
    Work::new("/api/v1/namespaces", json!({}))
        .deleted()
        .verify(nobody(), |cx| {
            NamespaceController::new(cx.informers.all(), cx.informers.all(), cx.writer())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn service_account_controller_passes_the_contract() {
    Work::new("/api/v1/namespaces", json!({}))
        .creates("/api/v1/serviceaccounts")
        .verify(nobody(), |cx| ServiceAccountController {
            namespaces: cx.informers.all(),
            accounts: cx.informers.fields("metadata.name=default"),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn root_ca_controller_passes_the_contract() {
    Work::new("/api/v1/namespaces", json!({}))
        .creates("/api/v1/configmaps")
        .verify(nobody(), |cx| RootCaPublisher {
            namespaces: cx.informers.all(),
            maps: cx.informers.fields("metadata.name=kube-root-ca.crt"),
            certificate: "PEM".into(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn endpoint_slice_controller_passes_the_contract() {
    Work::new(&core("services"), service())
        .creates(SLICES)
        .verify(nobody(), |cx| EndpointSliceController {
            services: cx.informers.all(),
            pods: cx.informers.all(),
            nodes: cx.informers.all(),
            slices: SliceControl::new(cx.informers.all(), cx.writer()),
            batching: Batching::new(&cx.shared, cx.informers.all()),
            trigger_times: Default::default(),
            hinted: Default::default(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn endpoints_controller_passes_the_contract() {
    Work::new(&core("services"), service())
        .creates(&core("endpoints"))
        .verify(nobody(), |cx| EndpointsController {
            services: cx.informers.all(),
            pods: cx.informers.all(),
            endpoints: cx.informers.all(),
            writer: cx.writer(),
            batching: Batching::new(&cx.shared, cx.informers.all()),
            trigger_times: Default::default(),
            expectations: Arc::new(Expectations::new()),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn mirroring_controller_passes_the_contract() {
    let spec = json!({ "ports": [{ "port": 80 }] });
    let subset = json!({ "addresses": [{ "ip": "10.1.0.1" }], "ports": spec["ports"] });
    Work::new(&core("services"), json!({ "spec": spec }))
        .and(&core("endpoints"), json!({ "subsets": [subset] }))
        .creates(SLICES)
        .verify(nobody(), |cx| MirroringController {
            services: cx.informers.all(),
            endpoints: cx.informers.all(),
            slices: SliceControl::new(cx.informers.all(), cx.writer()),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn node_ttl_controller_passes_the_contract() {
    Work::new("/api/v1/nodes", json!({}))
        .sets("/metadata/annotations/node.alpha.kubernetes.io~1ttl")
        .verify((), |cx| {
            Paced::new(
                TtlController {
                    nodes: cx.informers.all(),
                    writer: cx.writer(),
                    step: Default::default(),
                },
                cx.shared.clone(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn node_ipam_controller_passes_the_contract() {
    Work::new("/api/v1/nodes", json!({}))
        .sets("/spec/podCIDR")
        .verify((), |cx| NodeIpamController {
            nodes: cx.informers.all(),
            ranges: vec![("10.42.0.0/16".parse().unwrap(), 24)],
            unconfirmed: Mutex::default(),
            is_cache_complete: Default::default(),
            reported: Mutex::default(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn taint_eviction_controller_passes_the_contract() {
    let spec = json!({ "taints": [{ "key": "a", "effect": "NoExecute" }] });
    Work::new("/api/v1/nodes", json!({ "spec": spec }))
        .and(&core("pods"), bound_pod())
        .sets("/metadata/deletionTimestamp")
        .verify(nobody(), |cx| TaintEvictionController {
            pods: cx.informers.all(),
            nodes: cx.informers.all(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
            since: Mutex::default(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn pod_gc_controller_passes_the_contract() {
    Work::new(&core("pods"), bound_pod())
        .verify(<KeyOf<PodGcController>>::Pod(nobody()), |cx| {
            PodGcController::new(
                cx.informers.all(),
                cx.informers.all(),
                cx.options.terminated_pods,
                cx.writer(),
            )
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn garbage_collector_passes_the_contract() {
    let owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "NAME" });
    let orphan = json!({ "metadata": { "ownerReferences": [owner] } });
    Work::new(&core("configmaps"), orphan)
        .verify(<KeyOf<GarbageCollector>>::Finalize("nobody".into()), |cx| {
            GarbageCollector::new(cx.writer(), cx.recorder("test"), cx.informers.clone())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn role_aggregation_controller_passes_the_contract() {
    let selector =
        json!({ "matchLabels": { "rbac.authorization.k8s.io/aggregate-to-view": "true" } });
    let role = json!({ "aggregationRule": { "clusterRoleSelectors": [selector] } });
    Work::new("/apis/rbac.authorization.k8s.io/v1/clusterroles", role)
        .sets("/rules/0")
        .verify(nobody(), |cx| ClusterRoleAggregationController {
            roles: cx.informers.all(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn token_cleaner_passes_the_contract() {
    let data = json!({ "expiration": "1970-01-01T00:00:00Z" });
    let token = json!({ "type": "bootstrap.kubernetes.io/token", "stringData": data });
    Work::new("/api/v1/namespaces/kube-system/secrets", token)
        .verify(nobody(), |cx| TokenCleaner {
            tokens: cx.informers.fields(token_cleaner::TOKEN_SELECTOR),
            clocks: cx.clocks(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn claim_protection_controller_passes_the_contract() {
    Work::new(&core("persistentvolumeclaims"), claim())
        .deleted()
        .verify(nobody(), |cx| PvcProtectionController {
            unused: Default::default(),
            claims: cx.informers.all(),
            pods: cx.informers.all(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn volume_protection_controller_passes_the_contract() {
    Work::new("/api/v1/persistentvolumes", volume())
        .deleted()
        .verify(nobody(), |cx| PvProtectionController {
            volumes: cx.informers.all(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn attributes_class_protection_controller_passes_the_contract() {
    let class = json!({ "driverName": "a.test", "parameters": { "a": "b" } });
    Work::new("/apis/storage.k8s.io/v1/volumeattributesclasses", class)
        .deleted()
        .verify(nobody(), |cx| VacProtectionController {
            classes: cx.informers.all(),
            claims: cx.informers.all(),
            volumes: cx.informers.all(),
            writer: cx.writer(),
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn volume_binder_passes_the_contract() {
    Work::new("/api/v1/persistentvolumes", volume())
        .and(&core("persistentvolumeclaims"), claim())
        .sets("/status/capacity")
        .verify(<KeyOf<PersistentVolumeBinder>>::Claim(nobody()), |cx| {
            PersistentVolumeBinder::new(&cx.informers, cx.writer(), cx.recorder("test"))
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn ephemeral_volume_controller_passes_the_contract() {
    let mut pod = pod();
    pod["spec"]["volumes"] =
        json!([{ "name": "v", "ephemeral": { "volumeClaimTemplate": claim() } }]);
    Work::new(&core("pods"), pod)
        .creates(&core("persistentvolumeclaims"))
        .verify(nobody(), |cx| EphemeralVolumeController {
            pods: cx.informers.all(),
            claims: cx.informers.all(),
            writer: cx.writer(),
            recorder: cx.recorder("test"),
        })
        .await;
}

fn nobody() -> ObjectKey {
    ObjectKey::new("default", "nobody")
}

fn core(resource: &str) -> String {
    format!("/api/v1/namespaces/default/{resource}")
}

fn group(group: &str, resource: &str) -> String {
    format!("/apis/{group}/v1/namespaces/default/{resource}")
}

fn selector() -> Value {
    json!({ "matchLabels": { "app": "NAME" } })
}

fn pod() -> Value {
    json!({
        "metadata": { "labels": { "app": "NAME" } },
        "spec": {
            "containers": [{ "name": "main", "image": "app" }],
            // A new node is tainted as not ready.
            "tolerations": [{ "operator": "Exists", "effect": "NoSchedule" }],
        },
    })
}

fn bound_pod() -> Value {
    let mut pod = pod();
    pod["spec"]["nodeName"] = "NAME".into();
    pod
}

fn workload() -> Value {
    json!({ "spec": { "selector": selector(), "template": pod() } })
}

fn job() -> Value {
    let mut pod = pod();
    pod["spec"]["restartPolicy"] = "Never".into();
    json!({ "spec": { "template": pod } })
}

fn service() -> Value {
    json!({ "spec": { "selector": { "app": "NAME" }, "ports": [{ "port": 80 }] } })
}

fn claim() -> Value {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    json!({ "spec": { "accessModes": ["ReadWriteOnce"], "resources": resources } })
}

fn volume() -> Value {
    json!({ "spec": {
        "accessModes": ["ReadWriteOnce"],
        "capacity": { "storage": "1Gi" },
        "hostPath": { "path": "/data" },
    } })
}
