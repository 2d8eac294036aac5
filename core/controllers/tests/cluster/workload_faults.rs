//! The workload controllers with lost responses, late requests and stale watches.

use crate::accounts::register;
use crate::{
    harness::TestCluster,
    workloads::{deployment, images, rolled_out, template},
};
use futures::StreamExt;
use http::{Method, Request};
use http_body_util::{BodyStream, StreamBody};
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    batch::v1::{CronJob, Job},
    core::v1::{PersistentVolumeClaim, Pod},
};
use kube::{
    Client, ResourceExt,
    api::{DeleteParams, Patch, PatchParams},
    client::Body,
};
use luthier_controllers::{ControllerContext, Options};
use luthier_core::Runner;
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use serde_json::{Value, json};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tower::{BoxError, service_fn};

/// A fault to inject into the next pod creation.
#[derive(Clone, Copy, Debug)]
enum Fault {
    LoseResponse,
    /// The request fails at once, and takes effect five seconds later.
    ArriveLate,
    /// A proxy or the client sends the request twice.
    Repeat,
}

#[derive(Default)]
struct Faults {
    create: Mutex<Option<Fault>>,
    /// The resource whose watch delivers nothing for now.
    stale: Mutex<Option<&'static str>>,
}

impl Faults {
    fn set_stale(&self, resource: Option<&'static str>) {
        *self.stale.lock().unwrap() = resource;
    }

    fn client(self: &Arc<Self>, env: Env, inner: Client) -> Client {
        let faults = self.clone();
        let service = service_fn(move |request: Request<Body>| {
            let (faults, env, inner) = (faults.clone(), env.clone(), inner.clone());
            async move {
                let path = request.uri().path().to_owned();
                let watch = request.uri().query().is_some_and(|q| q.contains("watch="));
                let creates = request.method() == Method::POST && path.ends_with("/pods");
                let fault = faults.create.lock().unwrap().take_if(|_| creates);
                if let Some(fault) = fault {
                    let head = request.uri().clone();
                    let body = request.body().try_clone().unwrap();
                    let copy = Request::post(head).header("content-type", "application/json");
                    let (copy, inner) = (copy.body(body).unwrap(), inner.clone());
                    if matches!(fault, Fault::ArriveLate) {
                        let delay = env.sleep(Duration::from_secs(5));
                        let late = async move {
                            delay.await;
                            inner.send(copy).await.unwrap();
                        };
                        env.spawn("late", late).detach();
                    } else {
                        inner.send(copy).await?;
                    }
                    if !matches!(fault, Fault::Repeat) {
                        return Err(BoxError::from("connection reset"));
                    }
                }
                Ok(inner.send(request).await?.map(|body| {
                    StreamBody::new(BodyStream::new(body).then(move |frame| {
                        let (faults, env, path) = (faults.clone(), env.clone(), path.clone());
                        async move {
                            let stale = || {
                                faults
                                    .stale
                                    .lock()
                                    .unwrap()
                                    .is_some_and(|r| path.ends_with(r))
                            };
                            while watch && stale() {
                                env.sleep(Duration::from_millis(100)).await;
                            }
                            frame
                        }
                    }))
                }))
            }
        });
        Client::new(service, "default")
    }
}

/// Starts a cluster in which the faults affect the controllers but not the node.
async fn start_with(options: Options) -> (TestCluster, Arc<Faults>, ControllerContext) {
    let faults = Arc::<Faults>::default();
    let mut kept = None;
    let world = TestCluster::with(1, |context| {
        let client = faults.client(context.env.clone(), context.client);
        let informers = Informers::new(context.env.clone(), client.clone());
        kept.insert(ControllerContext::new(context.env, client, informers))
            .clone()
            .with_options(options)
    })
    .await;
    sleep(&world, 1).await;
    (world, faults, kept.unwrap())
}

async fn start() -> (TestCluster, Arc<Faults>) {
    let (world, faults, _) = start_with(Options::default()).await;
    (world, faults)
}

async fn sleep(w: &TestCluster, seconds: u64) {
    w.env.sleep(Duration::from_secs(seconds)).await;
}

fn job(name: &str) -> Value {
    let mut pods = template("work", "one");
    pods["spec"]["restartPolicy"] = json!("Never");
    json!({ "metadata": { "name": name }, "spec": { "template": pods } })
}

fn replica_set(replicas: i32) -> Value {
    let selector = json!({ "matchLabels": { "app": "web" } });
    let spec =
        json!({ "replicas": replicas, "selector": selector, "template": template("web", "one") });
    json!({ "metadata": { "name": "web" }, "spec": spec })
}

fn stateful_set(replicas: i32, when_deleted: &str, when_scaled: &str) -> Value {
    let storage = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    json!({
        "metadata": { "name": "db" },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": "db" } },
            "template": template("db", "one"),
            "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": storage }],
            "persistentVolumeClaimRetentionPolicy": { "whenDeleted": when_deleted, "whenScaled": when_scaled },
        },
    })
}

fn uids(objects: &[impl ResourceExt]) -> Vec<Option<String>> {
    objects.iter().map(ResourceExt::uid).collect()
}

#[tokio::test(start_paused = true)]
async fn job_gets_one_pod_whatever_happens_to_its_create() {
    for fault in [Fault::LoseResponse, Fault::ArriveLate, Fault::Repeat] {
        let (w, faults) = start().await;
        faults.set_stale(Some("/pods"));
        *faults.create.lock().unwrap() = Some(fault);
        w.create::<Job>(job("work")).await;
        sleep(&w, 20).await;
        assert!(faults.create.lock().unwrap().is_none());
        assert_eq!(w.list::<Pod>().await.len(), 1, "{fault:?}");
        faults.set_stale(None);
        w.until::<Job>("ready", |j| j[0].status.as_ref().unwrap().ready == Some(1))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_with_a_stale_pod_cache_creates_no_second_pod() {
    let others = Options::default().with_controllers(["serviceaccount-controller"]);
    let (w, faults, context) = start_with(others).await;
    let context = context.with_options(Options::default().with_controllers(["job-controller"]));
    let lead = || {
        let mut runner = Runner::new(w.env.clone());
        let term = Cancel::new();
        register(&mut runner, &context);
        w.env.spawn("term", runner.run(term.clone())).detach();
        term
    };
    let first = lead();
    sleep(&w, 1).await;
    faults.set_stale(Some("/pods"));
    w.create::<Job>(job("work")).await;
    sleep(&w, 1).await;
    first.cancel();
    let _second = lead();
    sleep(&w, 20).await;
    assert_eq!(w.list::<Pod>().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn adopted_pod_is_not_replaced_while_the_cache_shows_an_orphan() {
    let (w, faults) = start().await;
    let mut orphan = template("web", "one");
    orphan["metadata"]["name"] = json!("orphan");
    w.create::<Pod>(orphan).await;
    sleep(&w, 1).await;
    faults.set_stale(Some("/pods"));
    w.create::<ReplicaSet>(replica_set(1)).await;
    sleep(&w, 20).await;
    let pods = w.list::<Pod>().await;
    assert_eq!((pods.len(), pods[0].owner_references().len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn orphaned_pods_are_not_replaced_for_a_stale_replica_set() {
    let (w, faults) = start().await;
    w.create::<ReplicaSet>(replica_set(2)).await;
    sleep(&w, 1).await;
    let before = w.list::<Pod>().await;
    faults.set_stale(Some("/replicasets"));
    w.api::<ReplicaSet>()
        .delete("web", &DeleteParams::orphan())
        .await
        .unwrap();
    for pod in &before {
        let orphan = json!({ "metadata": { "ownerReferences": null } });
        w.patch::<Pod>(&pod.name_any(), orphan).await;
    }
    sleep(&w, 20).await;
    assert_eq!(uids(&w.list::<Pod>().await), uids(&before));
}

#[tokio::test(start_paused = true)]
async fn pod_copied_to_another_namespace_is_no_replica() {
    let names = ["serviceaccount-controller", "replicaset-controller"];
    let (w, ..) = start_with(Options::default().with_controllers(names)).await;
    w.create::<ReplicaSet>(replica_set(1)).await;
    sleep(&w, 1).await;
    let before = w.list::<Pod>().await;
    let mut copy = template("web", "one");
    copy["metadata"]["name"] = json!("copy");
    copy["metadata"]["ownerReferences"] = json!(before[0].owner_references());
    let elsewhere = kube::Api::<Pod>::namespaced(w.client.clone(), "kube-node-lease");
    elsewhere
        .create(&Default::default(), &crate::harness::from(copy))
        .await
        .unwrap();
    w.patch::<ReplicaSet>("web", json!({ "spec": { "replicas": 2 } }))
        .await;
    sleep(&w, 5).await;
    assert_eq!(w.list::<Pod>().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn claim_without_a_pod_survives_a_change_to_retain() {
    let (w, _) = start().await;
    w.create::<StatefulSet>(stateful_set(2, "Delete", "Retain"))
        .await;
    sleep(&w, 5).await;
    for change in [
        stateful_set(1, "Delete", "Retain"),
        stateful_set(1, "Retain", "Retain"),
    ] {
        let spec = &change["spec"];
        let policy = &spec["persistentVolumeClaimRetentionPolicy"];
        let patch =
            json!({ "replicas": spec["replicas"], "persistentVolumeClaimRetentionPolicy": policy });
        w.patch::<StatefulSet>("db", json!({ "spec": patch })).await;
        sleep(&w, 5).await;
    }
    w.api::<StatefulSet>()
        .delete("db", &DeleteParams::foreground())
        .await
        .unwrap();
    w.until::<StatefulSet>("gone", |s| s.is_empty()).await;
    sleep(&w, 5).await;
    assert_eq!(w.list::<PersistentVolumeClaim>().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn scale_up_waits_until_the_claim_of_the_scale_down_is_gone() {
    let (w, _) = start().await;
    w.create::<StatefulSet>(stateful_set(1, "Retain", "Delete"))
        .await;
    sleep(&w, 5).await;
    let hold = |finalizers: Value| json!({ "metadata": { "finalizers": finalizers } });
    let old = w
        .patch::<PersistentVolumeClaim>("data-db-0", hold(json!(["example.com/hold"])))
        .await;
    for replicas in [0, 1] {
        w.patch::<StatefulSet>("db", json!({ "spec": { "replicas": replicas } }))
            .await;
        sleep(&w, 5).await;
    }
    assert!(w.list::<Pod>().await.is_empty());
    w.patch::<PersistentVolumeClaim>("data-db-0", hold(Value::Null))
        .await;
    w.until::<Pod>("created", |p| p.len() == 1).await;
    assert_ne!(w.list::<PersistentVolumeClaim>().await[0].uid(), old.uid());
}

#[tokio::test(start_paused = true)]
async fn claim_of_a_pending_pod_is_created_again() {
    let w = TestCluster::start(0).await;
    w.create::<StatefulSet>(stateful_set(1, "Retain", "Retain"))
        .await;
    w.until::<Pod>("pending", |p| p.len() == 1).await;
    let old = uids(&w.list::<PersistentVolumeClaim>().await);
    let claims = w.api::<PersistentVolumeClaim>();
    claims
        .delete("data-db-0", &DeleteParams::default())
        .await
        .unwrap();
    w.until::<PersistentVolumeClaim>("new", |c| c.len() == 1 && uids(c) != old)
        .await;
}

#[tokio::test(start_paused = true)]
async fn recreate_rollout_waits_until_the_old_pod_is_gone() {
    let names = [
        "serviceaccount-controller",
        "replicaset-controller",
        "deployment-controller",
    ];
    let (w, faults, _) = start_with(Options::default().with_controllers(names)).await;
    let mut web = deployment("web", 1);
    web["spec"]["strategy"] = json!({ "type": "Recreate" });
    w.create::<Deployment>(web).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    let old = w.list::<Pod>().await[0].name_any();
    w.patch::<Pod>(
        &old,
        json!({ "metadata": { "finalizers": ["example.com/hold"] } }),
    )
    .await;
    w.patch::<Deployment>(
        "web",
        json!({ "spec": { "template": template("web", "two") } }),
    )
    .await;
    sleep(&w, 5).await;
    let web = w.list::<Deployment>().await.remove(0);
    let managers = web
        .managed_fields()
        .iter()
        .filter_map(|f| f.manager.as_deref());
    assert!(
        managers
            .collect::<Vec<_>>()
            .contains(&"kube-controller-manager")
    );
    let conditions = web.status.unwrap().conditions.unwrap();
    assert!(
        conditions
            .iter()
            .any(|c| c.type_ == "Available" && c.status == "False")
    );
    assert_eq!(w.list::<Pod>().await.len(), 1);

    // As on servers whose ReplicaSets do not report terminating pods.
    faults.set_stale(Some("/replicasets"));
    w.patch::<Pod>(&old, json!({ "metadata": { "finalizers": null } }))
        .await;
    sleep(&w, 5).await;
    assert_eq!(w.list::<ReplicaSet>().await.len(), 2);
    faults.set_stale(None);
    w.until::<Pod>("replaced", |p| images(p) == ["two".to_owned()].into())
        .await;
}

#[tokio::test(start_paused = true)]
async fn pod_that_moves_from_a_job_to_a_replica_set_loses_the_finalizer() {
    let (w, _) = start().await;
    w.create::<Job>(job("work")).await;
    w.create::<ReplicaSet>(replica_set(0)).await;
    sleep(&w, 1).await;
    let name = w.list::<Pod>().await[0].name_any();
    let labels = json!({ "app": "web", "batch.kubernetes.io/controller-uid": null });
    w.patch::<Pod>(&name, json!({ "metadata": { "labels": labels } }))
        .await;
    w.until::<Pod>("deleted", |p| p.iter().all(|p| p.name_any() != name))
        .await;
}

#[tokio::test(start_paused = true)]
async fn replace_deletes_the_scheduled_job_and_keeps_a_manual_one() {
    let (w, _) = start().await;
    let template = json!({ "spec": job("")["spec"] });
    let spec =
        json!({ "schedule": "* * * * *", "concurrencyPolicy": "Replace", "jobTemplate": template });
    let cron: CronJob = w
        .create(json!({ "metadata": { "name": "tick" }, "spec": spec }))
        .await;
    let mut manual = job("manual");
    manual["metadata"]["ownerReferences"] = json!([luthier_kube::owned_by(&cron)]);
    let manual: Job = w.create(manual).await;
    let first = w.until::<Job>("scheduled", |j| j.len() == 2).await;
    let later = w
        .until::<Job>("replaced", |j| j.len() == 2 && uids(j) != uids(&first))
        .await;
    assert_eq!(later[0].uid(), manual.uid());
}

#[tokio::test(start_paused = true)]
async fn forbid_holds_for_an_active_job_that_a_stale_cron_job_hides() {
    let (w, faults) = start().await;
    let template = json!({ "spec": job("")["spec"] });
    let spec =
        json!({ "schedule": "@every 20s", "concurrencyPolicy": "Forbid", "jobTemplate": template });
    w.create::<CronJob>(json!({ "metadata": { "name": "tick" }, "spec": spec }))
        .await;
    sleep(&w, 1).await;
    faults.set_stale(Some("/cronjobs"));
    let running: Job = w.create(job("earlier")).await;
    let active = json!([{ "name": "earlier", "namespace": "default", "uid": running.uid() }]);
    let patch = Patch::Merge(json!({ "status": { "active": active } }));
    w.api::<CronJob>()
        .patch_status("tick", &PatchParams::default(), &patch)
        .await
        .unwrap();
    sleep(&w, 30).await;
    assert_eq!(uids(&w.list::<Job>().await), [running.uid()]);
}

#[tokio::test(start_paused = true)]
async fn disruption_target_of_a_pod_that_stays_is_reset_after_two_minutes() {
    let (w, _) = start().await;
    w.create::<ReplicaSet>(replica_set(1)).await;
    sleep(&w, 1).await;
    let name = w.list::<Pod>().await[0].name_any();
    let now = luthier_kube::time(w.env.wall());
    let marked =
        json!([{ "type": "DisruptionTarget", "status": "True", "lastTransitionTime": now }]);
    let patch = Patch::Merge(json!({ "status": { "conditions": marked } }));
    w.api::<Pod>()
        .patch_status(&name, &PatchParams::default(), &patch)
        .await
        .unwrap();
    for (seconds, expected) in [(110, "True"), (20, "False")] {
        sleep(&w, seconds).await;
        let status = w.list::<Pod>().await.remove(0).status.unwrap();
        assert_eq!(status.conditions.unwrap()[0].status, expected);
    }
}
