//! An operator that takes one step in each reconcile. It restarts a pod when its settings change.

use super::bug::Bug;
use super::context::{App, Context, apply, child, delete, is_terminating, resource};
use super::scenario::Subject;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{ResourceExt, runtime::controller::Action};
use luthier::operator::testing::{Result, secs};
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[
        Bug::RestartsOnlyAfterWritingConfig,
        Bug::GoesOnWithoutContainer,
        Bug::DoesNotWatchConfigMaps,
    ],
    schema: "{ type: object, required: [banner], properties: { banner: { type: string } } }",
    spec: "{ banner: staging }",
    change: r#"{ "banner": "production" }"#,
    ..Subject::new("flow", |cx| Box::pin(run(cx)))
};

const IMAGE: &str = "flow:1";

async fn run(cx: Context) {
    let mut owned = vec![resource::<Pod>()];
    if !cx.has(Bug::DoesNotWatchConfigMaps) {
        owned.push(resource::<ConfigMap>());
    }
    let controller = cx.controller(Default::default(), &owned);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    if is_terminating(&app) {
        return Ok(Action::await_change());
    }
    let banner = &app.data["spec"]["banner"];

    let maps = cx.api::<ConfigMap>();
    let config = child::<ConfigMap>(&app, "config", json!({ "data": { "banner": banner } }));
    let stored = maps.get_opt(&config.name_any()).await?;
    let has_changed = stored.is_none_or(|map| map.data["data"]["banner"] != *banner);
    if has_changed {
        apply(&maps, &config).await?;
    }

    let pods = cx.api::<Pod>();
    let container = json!({ "name": "flow", "image": IMAGE, "args": [banner] });
    let desired = child::<Pod>(
        &app,
        "node",
        json!({ "spec": { "containers": [container] } }),
    );
    let Some(pod) = pods.get_opt(&desired.name_any()).await? else {
        pods.create(&Default::default(), &desired).await?;
        return Ok(Action::await_change());
    };

    let running = &pod.data["spec"]["containers"][0];
    let is_outdated = if cx.has(Bug::RestartsOnlyAfterWritingConfig) {
        has_changed
    } else {
        running["args"] != container["args"]
    };
    if is_outdated || running["image"] != IMAGE {
        delete(&pods, &pod).await?;
        // A watcher that lists again does not report the deletions that it has missed.
        return Ok(Action::requeue(secs(10)));
    }

    let console = console(&cx, &pod.name_any()).await?;
    Ok(cx.report(&app, json!({ "console": console })).await?)
}

/// Returns the name of the container in which an administrator's commands run.
async fn console(cx: &Context, pod: &str) -> Result<String> {
    let pod: Pod = match cx.api::<Pod>().get(pod).await {
        Ok(pod) => pod.try_parse()?,
        Err(_) if cx.has(Bug::GoesOnWithoutContainer) => Pod::default(),
        Err(error) => return Err(error.into()),
    };
    Ok(pod.spec.unwrap_or_default().containers[0].name.clone())
}
