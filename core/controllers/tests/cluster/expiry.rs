//! The expiry of join tokens, Jobs and CertificateSigningRequests while a server's clock is set.

use crate::faults::FaultyCluster;
use k8s_openapi::ByteString;
use luthier_controllers::Options;
use luthier_env::SkewedClock;
use luthier_pki::{CertificateTemplate, Credentials};
use serde_json::json;
use std::{
    sync::{
        Arc, Once,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const NAME: &str = "bootstrap-token-abcdef";
const DAY_SECONDS: u64 = 86_400;
const WEEK_NANOS: i64 = 7 * 86_400 * 1_000_000_000;

/// Each controller, and the collection from which it deletes.
const CLEANERS: [(&str, &str); 3] = [
    ("token-cleaner-controller", SECRETS),
    ("ttl-after-finished-controller", JOBS),
    ("certificatesigningrequest-cleaner-controller", REQUESTS),
];

/// Starts a cluster without controllers, with an object in each collection that expires in a day.
async fn start() -> FaultyCluster {
    let cluster = FaultyCluster::idle(0).await;
    let metadata = json!({ "name": NAME });
    let now = luthier_kube::time(cluster.inner.env.wall());

    let data = json!({ "expiration": (now.0 + Duration::from_secs(DAY_SECONDS)).to_string() });
    let kind = "bootstrap.kubernetes.io/token";
    let token = json!({ "metadata": metadata, "type": kind, "stringData": data });
    cluster.create(SECRETS, token).await;

    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "a", "image": "a" }] });
    let spec = json!({ "ttlSecondsAfterFinished": DAY_SECONDS, "template": { "spec": pod } });
    let job = json!({ "metadata": metadata, "spec": spec });
    cluster.create(JOBS, job).await;
    let condition = |kind| json!({ "type": kind, "status": "True", "lastTransitionTime": now });
    let conditions = ["FailureTarget", "Failed"].map(condition);
    let ended = json!({ "status": { "startTime": now, "conditions": conditions } });
    cluster.patch(JOBS, &format!("{NAME}/status"), ended).await;

    let (pem, _) = Credentials::request(&CertificateTemplate::client("user")).unwrap();
    let pem = ByteString(pem.into_bytes());
    let spec = json!({ "request": pem, "signerName": "example.com/a", "usages": ["client auth"] });
    let request = json!({ "metadata": metadata, "spec": spec });
    cluster.create(REQUESTS, request).await;
    cluster
}

/// Runs `controller` on `clock`, with `check` in place of the comparison with other servers.
fn run(
    cluster: &FaultyCluster,
    controller: &str,
    clock: Arc<SkewedClock>,
    check: impl Fn() -> bool + Send + Sync + 'static,
) {
    let options = Options::default().with_controllers([controller]);
    cluster.run_with(cluster.inner.env.node("server", Some(clock)), |context| {
        context.with_options(options).with_clock_check(check)
    });
}

async fn is_kept(cluster: &FaultyCluster, collection: &str) -> bool {
    let object = cluster.get(collection, NAME).await;
    !object.is_null() && object["metadata"]["deletionTimestamp"].is_null()
}

#[tokio::test(start_paused = true)]
async fn nothing_expires_by_a_clock_that_jumps_ahead_just_after_its_check() {
    for (controller, collection) in CLEANERS {
        let cluster = start().await;
        let clock = Arc::new(SkewedClock::new(cluster.inner.env.clock().clone(), 0));
        let jump = Once::new();
        run(&cluster, controller, clock.clone(), move || {
            let was_right = !jump.is_completed();
            jump.call_once(|| clock.jump(WEEK_NANOS));
            was_right
        });

        cluster.sleep(60).await;
        assert!(is_kept(&cluster, collection).await, "{controller}");
    }
}

#[tokio::test(start_paused = true)]
async fn objects_expire_on_time_by_a_clock_that_is_set_right_between_two_checks() {
    for (controller, collection) in CLEANERS {
        let cluster = start().await;
        let right = cluster.inner.env.clock().clone();
        let clock = Arc::new(SkewedClock::new(right, WEEK_NANOS));
        let checks = AtomicU32::new(0);
        run(&cluster, controller, clock.clone(), move || {
            let earlier_checks = checks.fetch_add(1, Relaxed);
            if earlier_checks == 1 {
                clock.jump(-WEEK_NANOS);
            }
            earlier_checks > 0
        });

        cluster.sleep(DAY_SECONDS - 60).await;
        assert!(is_kept(&cluster, collection).await, "{controller}");
        cluster.sleep(120).await;
        assert!(!is_kept(&cluster, collection).await, "{controller}");
    }
}
