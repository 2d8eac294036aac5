//! Expiries, deadlines and evictions while the clocks of two servers differ.

use crate::{
    faults::{FaultyCluster, JOBS, PODS, SECRETS, named, pod},
    harness::from,
};
use k8s_openapi::{ByteString, api::certificates::v1::CertificateSigningRequest};
use kube::Api;
use luthier_apiserver::Identity;
use luthier_controllers::{ControllerContext, Options};
use luthier_env::{Clock, Env, SkewedClock};
use luthier_pki::{CertificateAuthority, CertificateTemplate, Credentials};
use serde_json::{Value, json};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

const TOKENS: &str = "/api/v1/namespaces/kube-system/secrets";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const NAME: &str = "bootstrap-token-abcdef";
const APPROVER: &str = "certificatesigningrequest-approving-controller";
const DAY_SECONDS: u64 = 86_400;
const WEEK_NANOS: i64 = 7 * 86_400 * 1_000_000_000;

/// Starts a cluster without controllers, in which pods can be created.
async fn start() -> FaultyCluster {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(ACCOUNTS, named("default")).await;
    cluster
}

/// Runs `controller` on the clock that it returns, beside a server with the right time.
fn run(cluster: &FaultyCluster, controller: &str) -> Arc<SkewedClock> {
    run_skewed(cluster, controller, 0, |context| context)
}

/// Like `run`, with a clock that is `skew_nanos` ahead from the start.
fn run_skewed(
    cluster: &FaultyCluster,
    controller: &str,
    skew_nanos: i64,
    configure: impl FnOnce(ControllerContext) -> ControllerContext,
) -> Arc<SkewedClock> {
    let right = cluster.inner.env.clone();
    let clock = Arc::new(SkewedClock::new(right.clock().clone(), skew_nanos));
    let env = right.node("server", Some(clock.clone()));
    let own = clock.clone();
    let read = move || {
        let (own, other) = (own.wall(), right.wall());
        Some(own.min(other)..=own.max(other))
    };

    let options = Options::default().with_controllers([controller]);
    cluster.run_with(env, |context| {
        configure(context.with_options(options).with_server_clocks(read))
    });
    clock
}

/// Runs `controller` beside a server whose clock agrees, but is unknown until the flag is set.
fn run_with_unknown_clock(cluster: &FaultyCluster, env: Env, controller: &str) -> Arc<AtomicBool> {
    let is_known = Arc::new(AtomicBool::new(false));
    let flag = is_known.clone();
    let clock = env.clock().clone();
    let read = move || {
        let now = clock.wall();
        flag.load(Ordering::Relaxed).then_some(now..=now)
    };

    let options = Options::default().with_controllers([controller]);
    cluster.run_with(env, |context| {
        context.with_options(options).with_server_clocks(read)
    });
    is_known
}

/// Causes a reconcile of the object `NAME`.
async fn touch(cluster: &FaultyCluster, collection: &str) {
    let patch = json!({ "metadata": { "labels": { "touched": "yes" } } });
    cluster.patch(collection, NAME, patch).await;
}

/// Checks that `controller`, which watches `owners`, deletes the only object in `victims` after a
/// day, although its clock is a week ahead for a while.
async fn check_deletion(cluster: &FaultyCluster, controller: &str, owners: &str, victims: &str) {
    let clock = run(cluster, controller);
    cluster.sleep(5).await;
    let [victim] = &cluster.items(victims).await[..] else {
        panic!("expected one object in {victims}");
    };
    let name = victim["metadata"]["name"].as_str().unwrap();
    let is_kept = async || {
        let object = cluster.get(victims, name).await;
        !object.is_null() && object["metadata"]["deletionTimestamp"].is_null()
    };

    clock.jump(WEEK_NANOS);
    touch(cluster, owners).await;
    cluster.sleep(60).await;
    assert!(is_kept().await, "deleted by the wrong clock");

    clock.jump(-WEEK_NANOS);
    cluster.sleep(DAY_SECONDS - 120).await;
    assert!(is_kept().await, "deleted early");
    cluster.sleep(120).await;
    assert!(!is_kept().await, "deleted late");
}

fn job(mut spec: Value) -> Value {
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "a", "image": "a" }] });
    spec["template"] = json!({ "spec": pod });
    json!({ "metadata": { "name": NAME }, "spec": spec })
}

async fn set_status(cluster: &FaultyCluster, collection: &str, status: Value) {
    let patch = json!({ "status": status });
    let name = format!("{NAME}/status");
    cluster.patch(collection, &name, patch).await;
}

#[tokio::test(start_paused = true)]
async fn token_expires_once_its_time_has_passed_on_every_clock() {
    let cluster = start().await;
    let now = luthier_kube::time(cluster.inner.env.wall());
    let data = json!({ "expiration": (now.0 + Duration::from_secs(DAY_SECONDS)).to_string() });
    let kind = "bootstrap.kubernetes.io/token";
    let token = json!({ "metadata": { "name": NAME }, "type": kind, "stringData": data });
    cluster.create(TOKENS, token).await;

    check_deletion(&cluster, "token-cleaner-controller", TOKENS, TOKENS).await;
}

#[tokio::test(start_paused = true)]
async fn finished_job_expires_once_its_time_has_passed_on_every_clock() {
    let cluster = start().await;
    let spec = json!({ "ttlSecondsAfterFinished": DAY_SECONDS });
    cluster.create(JOBS, job(spec)).await;
    let now = luthier_kube::time(cluster.inner.env.wall());
    let condition = |kind| json!({ "type": kind, "status": "True", "lastTransitionTime": now });
    let conditions = ["FailureTarget", "Failed"].map(condition);
    let ended = json!({ "startTime": now, "conditions": conditions });
    set_status(&cluster, JOBS, ended).await;

    check_deletion(&cluster, "ttl-after-finished-controller", JOBS, JOBS).await;
}

#[tokio::test(start_paused = true)]
async fn signing_request_expires_once_its_time_has_passed_on_every_clock() {
    let cluster = start().await;
    let (pem, _) = Credentials::request(&CertificateTemplate::client("user")).unwrap();
    let pem = ByteString(pem.into_bytes());
    let spec = json!({ "request": pem, "signerName": "example.com/a", "usages": ["client auth"] });
    let request = json!({ "metadata": { "name": NAME }, "spec": spec });
    cluster.create(REQUESTS, request).await;

    let controller = "certificatesigningrequest-cleaner-controller";
    check_deletion(&cluster, controller, REQUESTS, REQUESTS).await;
}

/// Starts a cluster in which the user `joiner` may ask for the certificate of a node.
async fn start_with_joiner() -> FaultyCluster {
    let cluster = start().await;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "metadata": { "name": "joiner" },
        "roleRef": { "apiGroup": group, "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "apiGroup": group, "kind": "User", "name": "joiner" }],
    });
    let bindings = format!("/apis/{group}/v1/clusterrolebindings");
    cluster.create(&bindings, binding).await;
    cluster.sleep(1).await;
    cluster
}

/// Creates the request `name`, in which a new key claims the name `node`.
async fn join(cluster: &FaultyCluster, name: &str) {
    let (pem, _) = Credentials::request(&CertificateTemplate::kubelet_client("node")).unwrap();
    let spec = json!({
        "request": ByteString(pem.into_bytes()),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"],
    });
    let request = from(json!({ "metadata": { "name": name }, "spec": spec }));

    let joiner = cluster.inner.server.client(Identity::new("joiner"));
    let requests = Api::<CertificateSigningRequest>::all(joiner);
    requests
        .create(&Default::default(), &request)
        .await
        .unwrap();
}

/// Returns the decision on the request `name` after `seconds`.
async fn decision(cluster: &FaultyCluster, name: &str, seconds: u64) -> Value {
    cluster.sleep(seconds).await;
    cluster.get(REQUESTS, name).await["status"]["conditions"][0]["type"].clone()
}

#[tokio::test(start_paused = true)]
async fn signing_request_holds_its_node_name_while_only_one_clock_has_it_expired() {
    let cluster = start_with_joiner().await;
    let clock = run(&cluster, APPROVER);
    join(&cluster, "first").await;
    assert_eq!(decision(&cluster, "first", 5).await, "Approved");

    clock.jump(WEEK_NANOS);
    join(&cluster, "second").await;
    assert_eq!(decision(&cluster, "second", 15).await, Value::Null);

    clock.jump(-WEEK_NANOS);
    assert_eq!(decision(&cluster, "second", 15).await, "Denied");
}

#[tokio::test(start_paused = true)]
async fn expired_signing_request_takes_no_node_name_while_a_clock_is_unknown() {
    let cluster = start_with_joiner().await;
    join(&cluster, "expired").await;
    cluster.sleep(2 * DAY_SECONDS).await;
    join(&cluster, "new").await;

    let is_known = run_with_unknown_clock(&cluster, cluster.inner.env.clone(), APPROVER);
    assert_eq!(decision(&cluster, "new", 15).await, Value::Null);

    is_known.store(true, Ordering::Relaxed);
    assert_eq!(decision(&cluster, "new", 15).await, "Approved");
    assert_eq!(decision(&cluster, "expired", 15).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn registration_is_recorded_while_an_older_request_for_the_name_is_in_doubt() {
    let cluster = start_with_joiner().await;
    join(&cluster, "expired").await;
    cluster.sleep(2 * DAY_SECONDS).await;
    join(&cluster, NAME).await;
    approve(&cluster).await;

    run_with_unknown_clock(&cluster, cluster.inner.env.clone(), APPROVER);
    cluster.sleep(5).await;
    cluster.create("/api/v1/nodes", named("node")).await;
    cluster.sleep(5).await;
    let annotations = &cluster.get(REQUESTS, NAME).await["metadata"]["annotations"];
    assert_eq!(annotations["luthier.dev/node-registered"], "true");
}

/// Approves the request `NAME`, as an administrator.
async fn approve(cluster: &FaultyCluster) {
    let condition = json!({ "type": "Approved", "status": "True" });
    let patch = json!({ "status": { "conditions": [condition] } });
    let approval = format!("{NAME}/approval");
    cluster.patch(REQUESTS, &approval, patch).await;
}

#[tokio::test(start_paused = true)]
async fn request_that_only_the_signer_has_expired_is_signed_once_its_clock_is_set() {
    let cluster = start().await;
    let (pem, _) = Credentials::request(&CertificateTemplate::client("user")).unwrap();
    let spec = json!({
        "request": ByteString(pem.into_bytes()),
        "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"],
    });
    let request = json!({ "metadata": { "name": NAME }, "spec": spec });
    cluster.create(REQUESTS, request).await;
    approve(&cluster).await;
    let is_issued = async || cluster.get(REQUESTS, NAME).await["status"]["certificate"].is_string();

    let authority = Arc::new(CertificateAuthority::create(&cluster.inner.env, "test").unwrap());
    let signer = "certificatesigningrequest-signing-controller";
    let clock = run_skewed(&cluster, signer, WEEK_NANOS, |context| {
        context.with_authority(authority)
    });
    cluster.sleep(60).await;
    assert!(!is_issued().await);

    clock.jump(-WEEK_NANOS);
    cluster.sleep(15).await;
    assert!(is_issued().await);
}

#[tokio::test(start_paused = true)]
async fn job_loses_its_pod_once_its_deadline_has_passed_on_every_clock() {
    let cluster = start().await;
    let spec = json!({ "activeDeadlineSeconds": DAY_SECONDS });
    cluster.create(JOBS, job(spec)).await;

    check_deletion(&cluster, "job-controller", JOBS, PODS).await;
}

#[tokio::test(start_paused = true)]
async fn cron_job_runs_on_time_once_a_clock_that_was_behind_is_set() {
    let cluster = start().await;
    let template = json!({ "spec": job(json!({}))["spec"] });
    let spec = json!({ "schedule": "@every 1m", "jobTemplate": template });
    let cron = json!({ "metadata": { "name": NAME }, "spec": spec });
    cluster.create(CRON_JOBS, cron).await;

    let clock = run(&cluster, "cronjob-controller");
    clock.jump(-WEEK_NANOS);
    cluster.sleep(70).await;
    assert!(cluster.items(JOBS).await.is_empty());

    clock.jump(WEEK_NANOS);
    cluster.sleep(15).await;
    assert_eq!(cluster.items(JOBS).await.len(), 1);
    cluster.sleep(40).await;
    assert_eq!(cluster.items(JOBS).await.len(), 2);
}

/// Starts a cluster with the pod `user`, which tolerates the taint of its device for a day.
async fn start_with_tainted_device() -> FaultyCluster {
    let cluster = start().await;
    let taint = json!({ "key": "broken", "effect": "NoExecute" });
    let spec = json!({
        "driver": "example.com", "nodeName": "node",
        "pool": { "name": "pool", "generation": 1, "resourceSliceCount": 1 },
        "devices": [{ "name": "gpu", "taints": [taint] }],
    });
    let slice = json!({ "metadata": { "name": NAME }, "spec": spec });
    cluster.create(SLICES, slice).await;

    let user = cluster.create(PODS, pod("user", "node", json!({}))).await;
    let request = json!({ "name": "gpu", "exactly": { "deviceClassName": "gpu" } });
    let spec = json!({ "devices": { "requests": [request] } });
    let claim = json!({ "metadata": { "name": NAME }, "spec": spec });
    cluster.create(CLAIMS, claim).await;
    let result = json!({
        "request": "gpu", "driver": "example.com", "pool": "pool", "device": "gpu",
        "tolerations": [{
            "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DAY_SECONDS,
        }],
    });
    let allocated = json!({
        "allocation": { "devices": { "results": [result] } },
        "reservedFor": [{ "resource": "pods", "name": "user", "uid": user["metadata"]["uid"] }],
    });
    set_status(&cluster, CLAIMS, allocated).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn device_taint_evicts_once_the_toleration_has_ended_on_every_clock() {
    let cluster = start_with_tainted_device().await;
    check_deletion(&cluster, "device-taint-eviction-controller", CLAIMS, PODS).await;
}

#[tokio::test(start_paused = true)]
async fn device_taint_evicts_on_time_after_a_start_with_a_wrong_clock() {
    for skew_nanos in [WEEK_NANOS, -WEEK_NANOS] {
        let cluster = start_with_tainted_device().await;
        let is_evicted = async || {
            let pod = cluster.get(PODS, "user").await;
            pod.is_null() || pod["metadata"]["deletionTimestamp"].is_string()
        };

        let controller = "device-taint-eviction-controller";
        let clock = run_skewed(&cluster, controller, skew_nanos, |context| context);
        cluster.sleep(60).await;
        clock.jump(-skew_nanos);

        cluster.sleep(DAY_SECONDS - 120).await;
        assert!(!is_evicted().await, "early after {skew_nanos}");
        cluster.sleep(120).await;
        assert!(is_evicted().await, "late after {skew_nanos}");
    }
}

#[tokio::test(start_paused = true)]
async fn legacy_token_is_invalidated_once_a_year_has_passed_on_every_clock() {
    let controller = "legacy-serviceaccount-token-cleaner-controller";
    let two_years = 105 * WEEK_NANOS;
    let cluster = start().await;
    let tracking = json!({
        "metadata": { "name": "kube-apiserver-legacy-service-account-token-tracking" },
        "data": { "since": "2000-01-01" },
    });
    let maps = "/api/v1/namespaces/kube-system/configmaps";
    cluster.create(maps, tracking).await;
    let account = json!({ "metadata": { "name": "old" }, "secrets": [{ "name": NAME }] });
    cluster.create(ACCOUNTS, account).await;
    let annotations = json!({ "kubernetes.io/service-account.name": "old" });
    let metadata = json!({ "name": NAME, "annotations": annotations });
    let token = json!({ "metadata": metadata, "type": "kubernetes.io/service-account-token" });
    cluster.create(SECRETS, token).await;
    let is_invalid = async || {
        let token = cluster.get(SECRETS, NAME).await;
        token["metadata"]["labels"]["kubernetes.io/legacy-token-invalid-since"].is_string()
    };

    let clock = run(&cluster, controller);
    clock.jump(two_years);
    cluster.sleep(60).await;
    assert!(!is_invalid().await);

    let later = cluster.inner.env.node("later", Some(clock));
    let is_known = run_with_unknown_clock(&cluster, later, controller);
    cluster.sleep(60).await;
    assert!(!is_invalid().await);

    is_known.store(true, Ordering::Relaxed);
    cluster.sleep(15).await;
    assert!(is_invalid().await);
}
