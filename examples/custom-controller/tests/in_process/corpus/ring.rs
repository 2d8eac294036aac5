//! An operator that runs pods itself, each with a claim. It is the only one that needs a node.

use super::bug::Bug;
use super::context::{
    App, Context, FINALIZER, accepting_stale_lists, apply, child, delete, is_terminating, owns,
    resource,
};
use super::scenario::{Ending, Subject};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Event, finalizer};
use kube::{ResourceExt, api::DynamicObject};
use luthier::operator::testing::{Result, TestCluster, secs};
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[
        Bug::SelectsClaimsByName,
        Bug::DeletesClaimOnlyWhilePodTerminates,
    ],
    schema: "{ type: object, required: [members], properties: {
        members: { type: integer, minimum: 1, maximum: 3 } } }",
    spec: "{ members: 2 }",
    change: r#"{ "members": 1 }"#,
    cluster: TestCluster::builder,
    endings: &[Ending::Changed, Ending::Recreated],
    ..Subject::new("ring", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let owned = [resource::<Pod>(), resource::<PersistentVolumeClaim>()];
    let debounced = kube::runtime::Config::default().debounce(secs(2));
    let controller = cx
        .controller(accepting_stale_lists(), &owned)
        .with_config(debounced);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    let step = |event| async {
        match event {
            Event::Apply(app) => scale(app, &cx).await,
            Event::Cleanup(app) => clean_up(app, &cx).await,
        }
    };
    Ok(finalizer(&cx.apps(), FINALIZER, app, step).await?)
}

async fn scale(app: Arc<App>, cx: &Context) -> kube::Result<Action> {
    if !cx.is_current(&app).await? {
        return Ok(Action::await_change());
    }
    let pod_api = cx.api::<Pod>();
    let claim_api = cx.api::<PersistentVolumeClaim>();
    let pods = pod_api.list(&Default::default()).await?.items;
    let claims = claim_api.list(&Default::default()).await?.items;

    let mut members = Vec::new();
    for index in 0..app.data["spec"]["members"].as_u64().unwrap() {
        let (pod, claim) = member(&app, &index.to_string());
        let stored_pod = find(&pods, &pod.name_any());
        let stored_claim = find(&claims, &claim.name_any());
        if let Some(pod) = stored_pod
            && stored_claim.is_some_and(is_terminating)
        {
            // A deleted claim stays for as long as a pod uses it.
            delete(&pod_api, pod).await?;
        }
        if stored_pod
            .into_iter()
            .chain(stored_claim)
            .any(is_terminating)
        {
            return Ok(Action::requeue(secs(10)));
        }

        if stored_claim.is_none() {
            apply(&claim_api, &claim).await?;
        }
        let image = "/spec/containers/0/image";
        if stored_pod.is_none_or(|stored| stored.data.pointer(image) != pod.data.pointer(image)) {
            apply(&pod_api, &pod).await?;
        }
        members.push(pod.name_any());
    }

    let is_surplus =
        |object: &DynamicObject| owns(&app, object) && !members.contains(&object.name_any());
    for pod in &pods {
        if is_surplus(pod) {
            delete(&pod_api, pod).await?;
        }
    }
    for claim in &claims {
        let is_released = match find(&pods, &claim.name_any()) {
            Some(pod) => is_terminating(pod),
            None => !cx.has(Bug::DeletesClaimOnlyWhilePodTerminates),
        };
        if is_surplus(claim) && is_released {
            delete(&claim_api, claim).await?;
        }
    }
    cx.report(&app, json!({})).await
}

async fn clean_up(app: Arc<App>, cx: &Context) -> kube::Result<Action> {
    let claims = cx.api::<PersistentVolumeClaim>();
    for claim in claims.list(&Default::default()).await? {
        let is_selected = if cx.has(Bug::SelectsClaimsByName) {
            claim
                .owner_references()
                .iter()
                .any(|owner| owner.name == app.name_any())
        } else {
            owns(&app, &claim)
        };
        if is_selected {
            delete(&claims, &claim).await?;
        }
    }
    Ok(Action::await_change())
}

fn find<'a>(objects: &'a [DynamicObject], name: &str) -> Option<&'a DynamicObject> {
    objects.iter().find(|object| object.name_any() == name)
}

/// Returns the pod and the claim of a member, which have the same name.
fn member(app: &App, index: &str) -> (DynamicObject, DynamicObject) {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources });
    let claim = child::<PersistentVolumeClaim>(app, index, json!({ "spec": spec }));

    let drain = json!({ "preStop": { "sleep": { "seconds": 5 } } });
    let spec = json!({
        "containers": [{ "name": "member", "image": "ring:1", "lifecycle": drain }],
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": claim.name_any() } }],
    });
    (child::<Pod>(app, index, json!({ "spec": spec })), claim)
}
