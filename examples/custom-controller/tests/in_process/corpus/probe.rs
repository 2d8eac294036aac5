//! An operator that probes a target periodically, and keeps the times in its status.

use super::bug::Bug;
use super::context::{App, Context};
use super::scenario::Subject;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use luthier::operator::testing::{Result, secs};
use serde_json::json;
use std::{sync::Arc, time::Duration};

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[Bug::ReconcilesOnOwnStatus],
    schema: "{ type: object, required: [target], properties: { target: { type: string } } }",
    spec: "{ target: blue }",
    change: r#"{ "target": "green" }"#,
    ..Subject::new("probe", |cx| Box::pin(run(cx)))
};

const PROBE_INTERVAL: Duration = Duration::from_secs(45);
const PROBE_DURATION: Duration = Duration::from_millis(200);

async fn run(cx: Context) {
    let controller = cx.controller(Default::default(), &[]);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    let now = Timestamp::from_nanosecond(cx.env.wall().0.into())?;
    let status = &app.data["status"];
    let is_observed = status["observedGeneration"] == json!(app.metadata.generation);

    // Each write of the status causes a reconcile, which must not probe again.
    if is_observed
        && !cx.has(Bug::ReconcilesOnOwnStatus)
        && let Some(last) = status["lastProbe"].as_str()
    {
        let age = now.duration_since(last.parse()?).unsigned_abs();
        if age < PROBE_INTERVAL {
            return Ok(Action::requeue((PROBE_INTERVAL - age).max(secs(1))));
        }
    }

    cx.env.sleep(PROBE_DURATION).await;
    let now = json!(now.to_string());
    let since = if is_observed {
        &status["upSince"]
    } else {
        &now
    };
    let target = &app.data["spec"]["target"];
    let status = json!({ "target": target, "lastProbe": now, "upSince": since });
    cx.report(&app, status).await?;
    Ok(Action::requeue(PROBE_INTERVAL))
}
