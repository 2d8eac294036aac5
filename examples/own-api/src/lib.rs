//! A Kubernetes-style API for one custom resource, `Reminder`, inside an axum application.
//!
//! From the type [`ReminderSpec`] and one controller, it gets validation, watches, server-side
//! apply, admission, and support in every Kubernetes client. It has namespaces, RBAC and Secrets, and
//! no pods or nodes. [`Users`] authenticates the service's own users, and [`serve`] is the web
//! application. `docs/sdk/own-api.md` explains both.
//!
//! | route | response |
//! |---|---|
//! | `/` | the application's own page |
//! | any other | the API, such as `/apis/example.luthier.dev/v1/reminders` and `/readyz` |
//!
//! By default the state is in the directory `own-api-data`:
//!
//! ```text
//! $ cargo run -p luthier-example-own-api
//! $ export KUBECONFIG=own-api-data/kubeconfig
//! $ kubectl apply -f examples/own-api/tea.yaml
//! $ kubectl get reminders --watch
//! ```
//!
//! With a database, start any number of replicas, each at an address of its own:
//!
//! ```text
//! $ openssl rand -out secrets.key 32
//! $ token=$(openssl rand -hex 16)
//! $ echo "$token ann reminder-users" > users
//! $ cargo run -p luthier-example-own-api -- --database postgres://localhost/reminders \
//!     --secrets-key secrets.key --users users --http 127.0.0.1:8080
//! $ curl -H "Authorization: Bearer $token" 127.0.0.1:8080/apis/example.luthier.dev/v1/reminders
//! ```

mod users;
mod web;

pub use users::{InvalidLine, USERS_GROUP, Users};
pub use web::serve;

use kube::{CustomResource, CustomResourceExt, ResourceExt};
use luthier::{
    cluster::{Builder, ControlPlane, Env},
    operator::{Controller, Next, ReconcileResult, Writer, install_crds, time},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{error::Error, sync::Arc, time::Duration};

/// The desired state of a `Reminder`: a text to print after a delay.
#[derive(CustomResource, Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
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

/// Starts an API server with the `Reminder` resource, its controller, and the role of
/// [`USERS_GROUP`]. `builder` may have a port, and a data directory or a store.
///
/// # Errors
/// If the control plane does not start, or the definition or the role cannot be installed.
pub async fn start(
    env: &Env,
    builder: Builder,
) -> Result<ControlPlane, Box<dyn Error + Send + Sync>> {
    let api = builder
        .without_workloads()
        .admit::<Reminder>(|request| match &request.old_object {
            Some(old) if old.status.is_some() && old.spec != request.object.spec => {
                Err("a reminder that has rung cannot be changed".into())
            }
            _ => Ok(()),
        })
        .with_loop(|parts| Controller::new("reminders", parts, &parts.informers.all(), ring))
        .start()
        .await?;
    install_crds(env, &api.admin(), [Reminder::crd()]).await?;
    users::install_role(api.admin()).await?;
    Ok(api)
}

/// Prints a reminder when it is due.
async fn ring(reminder: Arc<Reminder>, writer: Writer) -> ReconcileResult {
    if reminder.status.is_some() {
        return Ok(Next::Done);
    }
    let now = time(writer.env().wall()).0;
    let created = reminder.creation_timestamp().map_or(now, |time| time.0);
    let age = Duration::try_from(now.duration_since(created)).unwrap_or_default();
    let due = Duration::from_secs(reminder.spec.seconds.into());
    if age < due {
        return Ok(Next::After(due - age));
    }
    println!("{}: {}", reminder.name_any(), reminder.spec.text);
    let status = ReminderStatus { rung: true };
    writer.apply_status(&*reminder, status).await?;
    Ok(Next::Done)
}
