//! An operator that polls, and has no watch. It keeps a ConfigMap for each group in the spec.

use super::bug::Bug;
use super::context::{App, Context, apply, child, delete, is_terminating, owns};
use super::scenario::Subject;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use luthier::operator::testing::secs;
use serde_json::json;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[Bug::KeepsRemovedGroup],
    schema: "{ type: object, required: [groups], properties: {
        groups: { type: object, additionalProperties: { type: integer, minimum: 0 } } } }",
    spec: "{ groups: { primary: 1, secondary: 2 } }",
    change: r#"{ "groups": { "secondary": 3 } }"#,
    ..Subject::new("shards", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    loop {
        let delay = if poll(&cx).await.is_ok() { 30 } else { 5 };
        cx.env.sleep(secs(delay)).await;
    }
}

async fn poll(cx: &Context) -> kube::Result<()> {
    for app in cx.apps().list(&Default::default()).await? {
        if !is_terminating(&app) {
            reconcile(&app, cx).await?;
        }
    }
    Ok(())
}

async fn reconcile(app: &App, cx: &Context) -> kube::Result<()> {
    let maps = cx.api::<ConfigMap>();
    let mut surplus = maps.list(&Default::default()).await?.items;
    surplus.retain(|map| owns(app, map));

    for (group, weight) in app.data["spec"]["groups"].as_object().unwrap() {
        let data = json!({ "weight": weight.to_string() });
        let desired = child::<ConfigMap>(app, group, json!({ "data": data }));
        let stored = surplus
            .extract_if(.., |map| map.name_any() == desired.name_any())
            .next();
        if stored.is_none_or(|map| map.data["data"]["weight"] != data["weight"]) {
            apply(&maps, &desired).await?;
        }
    }

    if !cx.has(Bug::KeepsRemovedGroup) {
        for map in &surplus {
            delete(&maps, map).await?;
        }
    }
    cx.report(app, json!({})).await.map(drop)
}
