//! An operator that generates two passwords once, and publishes the name of the user.

use super::bug::Bug;
use super::context::{App, Context, apply, child, is_terminating, resource};
use super::scenario::Subject;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{ResourceExt, runtime::controller::Action};
use luthier::operator::testing::Result;
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[Bug::ChecksOnlyFirstSecret, Bug::OmitsOwnerReference],
    schema: "{ type: object, required: [user], properties: { user: { type: string } } }",
    spec: "{ user: ann }",
    change: r#"{ "user": "bob" }"#,
    ..Subject::new("login", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let owned = [resource::<Secret>(), resource::<ConfigMap>()];
    let controller = cx.controller(Default::default(), &owned);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    if is_terminating(&app) {
        return Ok(Action::await_change());
    }

    let secrets = cx.api::<Secret>();
    for role in ["client", "internal"] {
        let password = cx.env.fresh_rng("password").text("0123456789abcdef", 24);
        let secret = child::<Secret>(
            &app,
            role,
            json!({ "stringData": { "password": password } }),
        );
        if secrets.get_opt(&secret.name_any()).await?.is_none() {
            secrets.create(&Default::default(), &secret).await?;
        } else if cx.has(Bug::ChecksOnlyFirstSecret) {
            break;
        }
    }

    let data = json!({ "user": app.data["spec"]["user"] });
    let mut settings = child::<ConfigMap>(&app, "settings", json!({ "data": data }));
    if cx.has(Bug::OmitsOwnerReference) {
        settings.metadata.owner_references = None;
    }
    apply(&cx.api::<ConfigMap>(), &settings).await?;
    Ok(cx.report(&app, json!({})).await?)
}
