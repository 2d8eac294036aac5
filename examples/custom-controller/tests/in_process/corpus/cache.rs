//! An operator that gets each child, and then creates or replaces it.

use super::bug::Bug;
use super::context::{App, Context, child, is_terminating, resource};
use super::scenario::Subject;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::Service};
use kube::{Api, ResourceExt, api::DynamicObject, runtime::controller::Action};
use luthier::operator::testing::Result;
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[
        Bug::PanicsOnIncompleteReference,
        Bug::IgnoresStorageChange,
        Bug::DropsFinalizersOfService,
        Bug::KeepsEditedServiceSpec,
    ],
    schema: "{ type: object, required: [version, gibibytes], properties: {
        version: { type: integer, minimum: 1 },
        gibibytes: { type: integer, minimum: 1, maximum: 100 },
        password: { type: object, properties: {
            name: { type: string }, key: { type: string } } } } }",
    spec: "{ version: 6, gibibytes: 1, password: { name: login, key: password } }",
    change: r#"{ "version": 7 }"#,
    ..Subject::new("cache", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let owned = [resource::<Deployment>(), resource::<Service>()];
    let controller = cx.controller(Default::default(), &owned);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    if is_terminating(&app) {
        return Ok(Action::await_change());
    }

    let deployment = deployment(&app, &cx);
    create_or_replace(cx.api::<Deployment>(), deployment, |stored, updated| {
        if cx.has(Bug::IgnoresStorageChange) {
            let volumes = &stored.data["spec"]["template"]["spec"]["volumes"];
            updated.data["spec"]["template"]["spec"]["volumes"] = volumes.clone();
        }
    })
    .await?;

    create_or_replace(cx.api::<Service>(), service(&app), |stored, updated| {
        if cx.has(Bug::DropsFinalizersOfService) {
            updated.metadata.finalizers = None;
        }
        if cx.has(Bug::KeepsEditedServiceSpec) {
            updated.data["spec"] = stored.data["spec"].clone();
        }
    })
    .await?;
    Ok(cx.report(&app, json!({})).await?)
}

/// Gives the stored object the labels and spec of `desired`. `adjust` may change the update.
async fn create_or_replace(
    api: Api<DynamicObject>,
    desired: DynamicObject,
    adjust: impl Fn(&DynamicObject, &mut DynamicObject),
) -> kube::Result<()> {
    let name = desired.name_any();
    let Some(stored) = api.get_opt(&name).await? else {
        return api.create(&Default::default(), &desired).await.map(drop);
    };

    let mut updated = stored.clone();
    updated.labels_mut().extend(desired.labels().clone());
    updated.data["spec"] = desired.data["spec"].clone();
    adjust(&stored, &mut updated);
    if updated.labels() != stored.labels() || !contains(&stored.data, &updated.data) {
        api.replace(&name, &Default::default(), &updated).await?;
    }
    Ok(())
}

/// Compares two values, and allows `stored` further fields, such as the server's defaults.
fn contains(stored: &Value, desired: &Value) -> bool {
    match (stored, desired) {
        (_, Value::Object(fields)) => fields
            .iter()
            .all(|(key, value)| contains(&stored[key], value)),
        (Value::Array(stored), Value::Array(desired)) => {
            stored.len() == desired.len() && stored.iter().zip(desired).all(|(a, b)| contains(a, b))
        }
        _ => stored == desired,
    }
}

fn deployment(app: &App, cx: &Context) -> DynamicObject {
    let spec = &app.data["spec"];
    let mut env = vec![json!({ "name": "MODE", "value": "standalone" })];
    if let Some(password) = spec.get("password") {
        let is_complete = password["name"].is_string() && password["key"].is_string();
        if is_complete || cx.has(Bug::PanicsOnIncompleteReference) {
            let name = password["name"].as_str().unwrap();
            let key = password["key"].as_str().unwrap();
            let source = json!({ "secretKeyRef": { "name": name, "key": key } });
            env.push(json!({ "name": "PASSWORD", "valueFrom": source }));
        }
    }

    let labels = json!({ "app": app.name_any() });
    let image = format!("cache:{}", spec["version"]);
    let size = format!("{}Gi", spec["gibibytes"]);
    let body = json!({ "spec": {
        "replicas": 1,
        "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": {
            "containers": [{ "name": "cache", "image": image, "env": env }],
            "volumes": [{ "name": "data", "emptyDir": { "sizeLimit": size } }],
        } },
    } });
    with_version(app, child::<Deployment>(app, "server", body))
}

fn service(app: &App) -> DynamicObject {
    let selector = json!({ "app": app.name_any() });
    let spec = json!({ "clusterIP": "None", "selector": selector, "ports": [{ "port": 6379 }] });
    with_version(
        app,
        child::<Service>(app, "headless", json!({ "spec": spec })),
    )
}

fn with_version(app: &App, mut object: DynamicObject) -> DynamicObject {
    let version = app.data["spec"]["version"].to_string();
    object.labels_mut().insert("version".into(), version);
    object
}
