//! A Kubernetes-style API that serves only one custom resource, `Reminder`.
//!
//! From the type [`ReminderSpec`] and one control loop, it gets validation, watches, server-side
//! apply, RBAC, and support in every Kubernetes client. It has no pods, nodes or namespaces.
//!
//! ```text
//! $ cargo run -p luthier-example-own-api
//! $ export KUBECONFIG=own-api-data/kubeconfig
//! $ kubectl apply -f examples/own-api/tea.yaml
//! $ kubectl get reminders --watch
//! ```

use async_trait::async_trait;
use kube::{
    Api, Client, CustomResource, CustomResourceExt,
    api::{Patch, PatchParams, PostParams},
    runtime::{conditions::is_crd_established, wait::await_condition},
};
use luthier::{
    ControlPlane,
    core::{ControlLoop, Ctx, Next, Options, Runner, Sources},
    env::{Cancel, Env},
    kube::{Informers, KubeSources, ObjectKey, Objects, time},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{error::Error, time::Duration};

/// The desired state of a `Reminder`: a text to print after a delay.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "example.luthier.dev",
    version = "v1",
    kind = "Reminder",
    status = "ReminderStatus",
    printcolumn = r#"{"name": "Text", "type": "string", "jsonPath": ".spec.text"}"#,
    printcolumn = r#"{"name": "Rung", "type": "boolean", "jsonPath": ".status.rung"}"#
)]
pub struct ReminderSpec {
    /// The text to print.
    pub text: String,
    /// The delay in seconds, counted from the reminder's creation.
    #[schemars(range(min = 1))]
    pub seconds: u32,
}

/// The observed state of a `Reminder`.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
pub struct ReminderStatus {
    /// Whether the text has been printed.
    pub rung: bool,
}

/// A control loop that prints each reminder when it is due.
#[derive(Debug)]
struct ReminderLoop {
    informers: Informers,
    reminders: Objects<Reminder>,
}

#[async_trait]
impl ControlLoop for ReminderLoop {
    type Key = ObjectKey;
    type Error = kube::Error;

    fn name(&self) -> &'static str {
        "reminders"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.reminders);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next, kube::Error> {
        let is_pending = |r: &Reminder| r.status.is_none();
        let Some(reminder) = self.reminders.get(key).filter(|r| is_pending(r)) else {
            return Ok(Next::Done);
        };
        let now = time(cx.env.wall());
        let created = reminder
            .metadata
            .creation_timestamp
            .as_ref()
            .unwrap_or(&now);
        let age = Duration::try_from(now.0.duration_since(created.0)).unwrap_or_default();
        let due = Duration::from_secs(reminder.spec.seconds.into());
        if age < due {
            return Ok(Next::After(due - age));
        }
        println!("{key}: {}", reminder.spec.text);
        let status = Patch::Merge(json!({ "status": ReminderStatus { rung: true } }));
        Api::<Reminder>::all(self.informers.client().clone())
            .patch_status(&key.name, &PatchParams::default(), &status)
            .await?;
        Ok(Next::Done)
    }
}

/// Starts an API server with the `Reminder` resource, and a control loop that runs until `stop` is
/// cancelled.
///
/// # Errors
/// If the control plane does not start, or the CustomResourceDefinition cannot be created.
pub async fn start(env: &Env, stop: Cancel) -> Result<ControlPlane, Box<dyn Error + Send + Sync>> {
    let api = ControlPlane::builder(env.clone())
        .with_api(|api| api.with_groups(|group| group == "apiextensions.k8s.io"))
        .without_controllers()
        .without_scheduler()
        .start()
        .await?;
    let client: Client = api.admin();
    let definitions = Api::all(client.clone());
    let (definition, name) = (Reminder::crd(), Reminder::crd_name());
    definitions
        .create(&PostParams::default(), &definition)
        .await?;
    await_condition(definitions, name, is_crd_established()).await?;

    let informers = Informers::new(env.clone(), client);
    let reminders = informers.all();
    let mut runner = Runner::new(env.clone());
    runner.add(
        ReminderLoop {
            informers,
            reminders,
        },
        Options::default(),
    );
    env.spawn("loops", runner.run(stop)).detach();
    Ok(api)
}
