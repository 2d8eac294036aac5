//! An operator with server-side apply and kube-runtime's finalizer. It keeps a StatefulSet, and a
//! volume in the cloud.

use super::bug::Bug;
use super::context::{
    App, Context, FINALIZER, accepting_stale_lists, apply, child, delete, owns, resource,
};
use super::scenario::{Ending, Subject};
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Event, finalizer};
use kube::{ResourceExt, api::DynamicObject};
use luthier::operator::testing::Result;
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[Bug::ResizesOnlyAfterDeletingSet, Bug::DeletesSetByName],
    schema: "{ type: object, required: [gibibytes], properties: {
        gibibytes: { type: integer, minimum: 1, maximum: 100 } } }",
    spec: "{ gibibytes: 10 }",
    change: r#"{ "gibibytes": 15 }"#,
    endings: &[Ending::Changed, Ending::Recreated],
    ..Subject::new("broker", |cx| Box::pin(run(cx)))
};

const SIZE_POINTER: &str = "/spec/volumeClaimTemplates/0/spec/resources/requests/storage";

async fn run(cx: Context) {
    let controller = cx.controller(accepting_stale_lists(), &[resource::<StatefulSet>()]);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    let step = |event| async {
        match event {
            Event::Apply(app) => deploy(app, &cx).await,
            Event::Cleanup(app) => clean_up(app, &cx).await,
        }
    };
    Ok(finalizer(&cx.apps(), FINALIZER, app, step).await?)
}

async fn deploy(app: Arc<App>, cx: &Context) -> kube::Result<Action> {
    if !cx.is_current(&app).await? {
        return Ok(Action::await_change());
    }
    let sets = cx.api::<StatefulSet>();
    let desired = stateful_set(&app);

    // Claim templates are immutable, so a new size needs a new StatefulSet.
    let stored = sets.get_opt(&desired.name_any()).await?;
    let outdated =
        stored.filter(|set| set.data.pointer(SIZE_POINTER) != desired.data.pointer(SIZE_POINTER));
    if let Some(set) = &outdated {
        delete(&sets, set).await?;
    }

    let uid = app.uid().unwrap();
    let is_new = !cx.cloud.lock().unwrap().contains_key(&uid);
    if is_new || outdated.is_some() || !cx.has(Bug::ResizesOnlyAfterDeletingSet) {
        let size = app.data["spec"]["gibibytes"].clone();
        cx.cloud.lock().unwrap().insert(uid, size);
    }

    apply(&sets, &desired).await?;
    cx.report(&app, json!({})).await
}

async fn clean_up(app: Arc<App>, cx: &Context) -> kube::Result<Action> {
    let sets = cx.api::<StatefulSet>();
    if let Some(set) = sets.get_opt(&stateful_set(&app).name_any()).await?
        && (owns(&app, &set) || cx.has(Bug::DeletesSetByName))
    {
        delete(&sets, &set).await?;
    }
    cx.cloud.lock().unwrap().remove(&app.uid().unwrap());
    Ok(Action::await_change())
}

fn stateful_set(app: &App) -> DynamicObject {
    let labels = json!({ "app": app.name_any() });
    let requests = json!({ "storage": format!("{}Gi", app.data["spec"]["gibibytes"]) });
    let spec = json!({
        "replicas": 1,
        "selector": { "matchLabels": labels },
        "template": {
            "metadata": { "labels": labels },
            "spec": { "containers": [{ "name": "broker", "image": "broker:1" }] },
        },
        "volumeClaimTemplates": [{
            "metadata": { "name": "data" },
            "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": requests } },
        }],
    });
    child::<StatefulSet>(app, "server", json!({ "spec": spec }))
}
