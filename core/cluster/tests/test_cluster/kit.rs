//! Tests of the operator kit against an API server.

mod dynamic;
mod finalizers;
mod informers;
mod operators;
mod writes;

use kube::CustomResource;
use luthier::{
    kube::Parts,
    testing::{Builder, Identity, TestCluster},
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
