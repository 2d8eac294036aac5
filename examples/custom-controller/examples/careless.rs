//! The example's operator with one mistake, for `luthier explore` to find: its cleanup fails if the
//! listing is already gone. `docs/sdk/explore.md` follows that search.
//!
//! ```text
//! cargo build -p luthier-example-controller --example careless
//! luthier explore examples/custom-controller/scenario -- target/debug/examples/careless
//! ```

use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::{Api, Client, ResourceExt};
use luthier::operator::{
    Controller, Env, Next, Operator, Parts, ReconcileResult, Writer, shutdown_signal,
};
use luthier_example_controller::{WebApp, apply, listed_app};
use std::{error::Error, sync::Arc};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    Operator::new(Env::real(), Client::try_default().await?)
        .with_crd::<WebApp>()
        .with_loop(careless_web_apps)
        .run_until(shutdown_signal())
        .await?;
    Ok(())
}

fn careless_web_apps(parts: &Parts) -> Controller<WebApp> {
    Controller::new("webapps", parts, &parts.informers.all(), apply)
        .owns(&parts.informers.all::<Deployment>())
        .watches(&parts.informers.namespaced("kube-public"), listed_app)
        .with_finalizer("example.luthier.dev/listing", unlist)
}

async fn unlist(app: Arc<WebApp>, writer: Writer) -> ReconcileResult {
    let listings = Api::<ConfigMap>::namespaced(writer.client(), "kube-public");
    let name = format!("{}.{}", app.namespace().unwrap_or_default(), app.name_any());
    // The mistake: on a second attempt, the answer is 404.
    listings.delete(&name, &Default::default()).await?;
    Ok(Next::Done)
}
