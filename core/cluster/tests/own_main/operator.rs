//! Programs that know nothing of Luthier.
#![expect(
    clippy::disallowed_methods,
    reason = "operators use the system directly"
)]

use bytes::Bytes;
use futures::StreamExt;
use http_body_util::{BodyExt, Empty};
use hyper_util::{client::legacy, rt::TokioExecutor};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Pod},
    jiff::Timestamp,
};
use kube::{
    Api, Client, ResourceExt,
    api::Patch,
    runtime::{Controller, controller::Action, reflector::Store},
};
use serde_json::json;
use std::{env, future::pending, io, net::TcpListener, process, sync::Arc, thread, time::Duration};
use tokio::io::AsyncReadExt;

type Error = Box<dyn std::error::Error + Send + Sync>;

struct Context {
    maps: Api<ConfigMap>,
    cache: Store<ConfigMap>,
    lifetime_seconds: i64,
}

/// Registers each ConfigMap at `$CLOUD`, and marks it as expired at the age in its argument.
#[tokio::main]
pub(super) async fn main() -> Result<(), Error> {
    // Only the first call in a process succeeds.
    tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new())?;
    let lifetime_seconds = env::args().nth(1).ok_or("no lifetime")?.parse()?;
    let metrics = TcpListener::bind("[::]:8080")?;
    thread::spawn(move || metrics.accept());

    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    if let Err(error) = maps.list(&Default::default()).await {
        eprintln!("cannot list: {error}");
        process::exit(1);
    }
    let controller = Controller::new(maps.clone(), Default::default()).shutdown_on_signal();
    let context = Context {
        maps,
        cache: controller.store(),
        lifetime_seconds,
    };
    let reconcile =
        |map, context| async { reconcile(map, context).await.map_err(io::Error::other) };
    let retry = |_, _: &io::Error, _| Action::requeue(Duration::from_secs(5));
    let results = controller.run(reconcile, retry, Arc::new(context));
    results.for_each(async |_| {}).await;
    println!("stopped");
    Ok(())
}

async fn reconcile(map: Arc<ConfigMap>, context: Arc<Context>) -> Result<Action, Error> {
    let name = map.name_any();
    let created = map.creation_timestamp().ok_or("no timestamp")?;
    let left = created.0.as_second() + context.lifetime_seconds - Timestamp::now().as_second();
    let annotations = if !map.annotations().contains_key("registered") {
        let client = legacy::Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
        let url = format!("{}/{name}", env::var("CLOUD")?);
        let response = client.get(url.parse()?).await?;
        if !response.status().is_success() {
            return Err(response.status().to_string().into());
        }
        // In the order of a hash map.
        let known = Vec::from_iter(context.cache.state().iter().map(|map| map.name_any()));
        json!({ "registered": known.join(",") })
    } else if map.annotations().contains_key("expired") {
        return Ok(Action::await_change());
    } else if left > 0 {
        return Ok(Action::requeue(Duration::from_secs(left.unsigned_abs())));
    } else {
        json!({ "expired": "true" })
    };
    let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
    context
        .maps
        .patch(&name, &Default::default(), &patch)
        .await?;
    Ok(Action::await_change())
}

/// Calls the cloud as a gRPC client does, and names a ConfigMap after the response's trailer.
#[tokio::main]
pub(super) async fn publish_trailer() -> Result<(), Error> {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    let client = builder.http2_only(true).build_http::<Empty<Bytes>>();
    let response = client.get("http://cloud.test/call".parse()?).await?;
    let body = response.into_body().collect().await?;
    let etag = body.trailers().ok_or("no trailers")?["etag"].to_str()?;

    let mut map = ConfigMap::default();
    map.metadata.name = Some(format!("etag-{etag}"));
    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    maps.create(&Default::default(), &map).await?;
    pending().await
}

/// Runs `id` in the pod `db`, and names a ConfigMap after the output.
#[tokio::main]
pub(super) async fn exec() -> Result<(), Error> {
    let client = Client::try_default().await?;
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let mut session = pods.exec("db", ["id"], &Default::default()).await?;
    let mut stdout = session.stdout().ok_or("no stdout")?;
    let mut user = String::new();
    stdout.read_to_string(&mut user).await?;

    let mut map = ConfigMap::default();
    map.metadata.name = Some(user);
    let maps = Api::<ConfigMap>::default_namespaced(client);
    maps.create(&Default::default(), &map).await?;
    pending().await
}
