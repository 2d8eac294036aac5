//! Tests of the operator kit against an API server.

mod children;
mod dynamic;
mod finalizers;
mod informers;
mod operators;
mod own_writes;
mod repeats;
mod roles;
mod scenarios;
mod start;
mod webhooks;
mod writes;

use kube::CustomResource;
use luthier::{
    kube::{Controller, Operator, Parts},
    testing::{Builder, Identity, Process, Result, TestCluster},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(group = "kit.test", version = "v1", kind = "Site")]
#[kube(namespaced, status = "SiteStatus")]
pub(crate) struct SiteSpec {
    secret: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
pub(crate) struct SiteStatus {
    count: u32,
}

fn site(name: &str, secret: &str) -> Site {
    let secret = secret.to_owned();
    Site::new(name, SiteSpec { secret })
}

fn api_only() -> Builder {
    TestCluster::builder().api_only()
}

/// Returns parts whose requests are subject to faults, as the actor `op`.
fn parts(c: &TestCluster) -> Parts {
    Parts::new(c.env().clone(), c.client_as("op", Identity::admin()))
}

/// Installs the definition of Sites, and runs a controller in the process `op`.
async fn start(
    c: &TestCluster,
    make: impl Fn(&Parts) -> Controller<Site> + Clone + Send + Sync + 'static,
) -> Result<Process> {
    c.install::<Site>().await?;
    let run = move |env, client| Operator::new(env, client).with_loop(make.clone()).run();
    Ok(c.process_with_env("op", Identity::admin(), run))
}
