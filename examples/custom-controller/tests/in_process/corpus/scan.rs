//! An operator that keeps one Job with a generated name for the current image.

use super::bug::Bug;
use super::context::{App, Context, child, delete, is_terminating, owns, resource};
use super::scenario::Subject;
use k8s_openapi::api::batch::v1::Job;
use kube::{ResourceExt, runtime::controller::Action};
use luthier::operator::testing::Result;
use serde_json::json;
use std::sync::Arc;

pub(super) const SUBJECT: Subject = Subject {
    bugs: &[Bug::GeneratesSecondJob],
    schema: "{ type: object, required: [image], properties: { image: { type: string } } }",
    spec: "{ image: 'web:1' }",
    change: r#"{ "image": "web:2" }"#,
    ..Subject::new("scan", |cx| Box::pin(run(cx)))
};

async fn run(cx: Context) {
    let controller = cx.controller(Default::default(), &[resource::<Job>()]);
    cx.run(controller, reconcile).await;
}

async fn reconcile(app: Arc<App>, cx: Arc<Context>) -> Result<Action> {
    if is_terminating(&app) {
        return Ok(Action::await_change());
    }
    let jobs = cx.api::<Job>();
    let args = json!([app.data["spec"]["image"]]);

    let mut current = Vec::new();
    for job in jobs.list(&Default::default()).await? {
        if !owns(&app, &job) || is_terminating(&job) {
            continue;
        }
        if job.data["spec"]["template"]["spec"]["containers"][0]["args"] == args {
            current.push(job.name_any());
        } else {
            delete(&jobs, &job).await?;
        }
    }
    if cx.has(Bug::GeneratesSecondJob) {
        current.retain(|name| app.data["status"]["job"] == *name);
    }

    if current.is_empty() {
        let container = json!({ "name": "scan", "image": "scanner:1", "args": args });
        let template = json!({ "spec": { "restartPolicy": "Never", "containers": [container] } });
        let mut job = child::<Job>(&app, "scan-", json!({ "spec": { "template": template } }));
        job.metadata.generate_name = job.metadata.name.take();
        current.push(jobs.create(&Default::default(), &job).await?.name_any());
    }
    Ok(cx.report(&app, json!({ "job": current[0] })).await?)
}
