//! An operator that writes its finalizer itself. It keeps a bucket in the cloud, under an account
//! that a ConfigMap describes, and publishes the bucket's address.

use super::bug::Bug;
use super::context::{App, Context, FINALIZER, apply, child, delete, is_terminating, resource};
use super::scenario::{Ending, Subject};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DynamicObject, Patch};
use kube::{ResourceExt, runtime::controller::Action};
use luthier::operator::testing::Result;
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[
        Bug::TakesAnyFinalizerForItsOwn,
        Bug::GoesOnAfterFinalizing,
        Bug::CleanupNeedsReferencedObject,
        Bug::FailsIfAlreadyDeleted,
    ],
    schema: "{ type: object, required: [account], properties: {
        account: { type: string, minLength: 1 }, public: { type: boolean } } }",
    spec: "{ account: sales, public: false }",
    change: r#"{ "public": true }"#,
    referenced: Some(
        "{ apiVersion: v1, kind: ConfigMap, metadata: { name: sales }, data: { region: north } }",
    ),
    endings: &[Ending::Changed, Ending::Deleted],
    ..Subject::new("bucket", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let controller = cx.controller(Default::default(), &[resource::<ConfigMap>()]);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    let mut app = App::clone(&app);
    if is_terminating(&app) {
        if has_finalizer(&app) {
            clean_up(&app, &cx).await?;
            app.finalizers_mut().retain(|name| name != FINALIZER);
            app = write_finalizers(&app, &cx).await?;
            // The response to the write that deletes an object may still list its finalizers.
            app.finalizers_mut().retain(|name| name != FINALIZER);
        }
        if !cx.has(Bug::GoesOnAfterFinalizing) {
            return Ok(Action::await_change());
        }
    }

    let is_protected = if cx.has(Bug::TakesAnyFinalizerForItsOwn) {
        !app.finalizers().is_empty()
    } else {
        has_finalizer(&app)
    };
    if !is_protected {
        app.finalizers_mut().push(FINALIZER.into());
        app = write_finalizers(&app, &cx).await?;
    }

    let account = account(&app, &cx).await?;
    let region = &account.data["data"]["region"];
    let bucket = json!({ "region": region, "public": app.data["spec"]["public"] });
    cx.cloud.lock().unwrap().insert(app.uid().unwrap(), bucket);
    apply(&cx.api::<ConfigMap>(), &address(&app)).await?;
    Ok(cx.report(&app, json!({})).await?)
}

async fn clean_up(app: &App, cx: &Context) -> kube::Result<()> {
    if cx.has(Bug::CleanupNeedsReferencedObject) {
        account(app, cx).await?;
    }
    cx.cloud.lock().unwrap().remove(&app.uid().unwrap());

    let maps = cx.api::<ConfigMap>();
    let address = address(app);
    if cx.has(Bug::FailsIfAlreadyDeleted) {
        maps.delete(&address.name_any(), &Default::default())
            .await
            .map(drop)
    } else {
        delete(&maps, &address).await
    }
}

fn has_finalizer(app: &App) -> bool {
    app.finalizers().iter().any(|name| name == FINALIZER)
}

async fn write_finalizers(app: &App, cx: &Context) -> kube::Result<App> {
    let patch = Patch::Merge(json!({ "metadata": {
        "resourceVersion": app.resource_version(),
        "finalizers": app.finalizers(),
    } }));
    cx.apps()
        .patch(&app.name_any(), &Default::default(), &patch)
        .await
}

async fn account(app: &App, cx: &Context) -> kube::Result<DynamicObject> {
    let name = app.data["spec"]["account"].as_str().unwrap();
    cx.api::<ConfigMap>().get(name).await
}

fn address(app: &App) -> DynamicObject {
    let url = format!("https://cloud.test/{}", app.name_any());
    child::<ConfigMap>(app, "address", json!({ "data": { "url": url } }))
}
