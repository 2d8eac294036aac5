//! A plain kube-rs operator, which knows nothing of Luthier, and the mistakes that can be planted.

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, CustomResource, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{
        Controller,
        controller::Action,
        finalizer::{self, Event, finalizer},
    },
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const FINALIZER: &str = "example.com/bucket";

#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Bucket", namespaced)]
#[kube(status = "BucketStatus")]
pub(crate) struct BucketSpec {}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
pub(crate) struct BucketStatus {
    pub(crate) ready: bool,
    pub(crate) checks: i64,
}

/// A mock of a storage service: the names of its buckets.
pub(crate) type Cloud = Arc<Mutex<Vec<String>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mistake {
    None,
    /// Asks its status, not the cloud, whether the bucket exists.
    CreatesTwice,
    /// Removes its finalizer before it deletes the bucket.
    LosesCleanup,
    /// Counts its reconciles in the status, and so triggers the next one.
    RewritesStatus,
    /// Sends the same status at every resync.
    RepeatsStatus,
}

struct Context {
    client: Client,
    cloud: Cloud,
    mistake: Mistake,
}

pub(crate) async fn run(client: Client, cloud: Cloud, mistake: Mistake) {
    let context = Context {
        client: client.clone(),
        cloud,
        mistake,
    };
    let retry = |_, _: &_, _| Action::requeue(Duration::from_secs(5));
    Controller::new(Api::<Bucket>::all(client.clone()), Default::default())
        .owns(Api::<ConfigMap>::all(client), Default::default())
        .run(reconcile, retry, Arc::new(context))
        .for_each(async |_| {})
        .await;
}

async fn reconcile(
    bucket: Arc<Bucket>,
    cx: Arc<Context>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let api = Api::<Bucket>::default_namespaced(cx.client.clone());
    finalizer(&api, FINALIZER, bucket, |event| async {
        match event {
            Event::Apply(bucket) => apply(&api, &bucket, &cx).await,
            Event::Cleanup(bucket) => clean_up(&api, &bucket, &cx).await,
        }
    })
    .await
}

async fn apply(api: &Api<Bucket>, bucket: &Bucket, cx: &Context) -> kube::Result<Action> {
    let (name, old) = (bucket.name_any(), bucket.status.clone().unwrap_or_default());
    let exists = match cx.mistake {
        Mistake::CreatesTwice => old.ready,
        _ => cx.cloud.lock().expect("no holder panics").contains(&name),
    };
    if !exists {
        cx.cloud
            .lock()
            .expect("no holder panics")
            .push(name.clone());
    }
    let status = BucketStatus {
        ready: true,
        checks: old.checks + i64::from(cx.mistake == Mistake::RewritesStatus),
    };
    if status != old || cx.mistake == Mistake::RepeatsStatus {
        let patch = Patch::Merge(json!({ "status": status }));
        api.patch_status(&name, &PatchParams::default(), &patch)
            .await?;
    }
    Ok(Action::requeue(Duration::from_secs(20)))
}

async fn clean_up(api: &Api<Bucket>, bucket: &Bucket, cx: &Context) -> kube::Result<Action> {
    let name = bucket.name_any();
    if cx.mistake == Mistake::LosesCleanup {
        let patch = Patch::Merge(json!({ "metadata": { "finalizers": null } }));
        api.patch(&name, &PatchParams::default(), &patch).await?;
    }
    let mut cloud = cx.cloud.lock().expect("no holder panics");
    cloud.retain(|other| *other != name);
    Ok(Action::await_change())
}
