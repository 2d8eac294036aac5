//! An operator on Luthier's `Controller`, whose two replicas elect a leader.

use super::context::{App, Context, app_resource};
use super::scenario::Subject;
use k8s_openapi::api::core::v1::ConfigMap;
use luthier::operator::{Controller, Next, ObjectKey, Operator, Parts, ReconcileResult, Writer};
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    schema: "{ type: object, required: [text], properties: { text: { type: string } } }",
    spec: "{ text: open }",
    change: r#"{ "text": "closed" }"#,
    processes: &["first", "second"],
    ..Subject::new("mirror", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let operator = Operator::new(cx.env, cx.client)
        .with_loop(controller)
        .with_election(ObjectKey::new("default", "mirror"), cx.name);
    operator.run().await.unwrap();
}

fn controller(parts: &Parts) -> Controller<App> {
    let apps = parts.informers.dynamic(&app_resource()).start();
    Controller::new("mirror", parts, &apps, reconcile).owns(&parts.informers.all::<ConfigMap>())
}

async fn reconcile(app: Arc<App>, writer: Writer) -> ReconcileResult {
    let map = json!({ "data": { "text": app.data["spec"]["text"] } });
    writer.apply_owned::<ConfigMap>(&*app, map).await?;
    let status = json!({ "observedGeneration": app.metadata.generation });
    writer.apply_status(&*app, status).await?;
    Ok(Next::Done)
}
