use luthier::cluster::{Builder, ControlPlane, Env, api::extend::Resource};
use serde::{Deserialize, Serialize};
use std::{error::Error, path::Path};

#[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Site", namespaced)]
struct SiteSpec {
    text: String,
}

/// Returns the builder of a server to which `cluster` passes the requests for Sites.
fn aggregated(cluster: kube::Client, dir: &Path, address: &str) -> Result<Builder, Box<dyn Error>> {
    let sites = Resource::of::<Site>()?;
    Ok(ControlPlane::builder(Env::real())
        .aggregated_by(cluster)
        .with_api(|api| api.with_resource(sites))
        .data_dir(dir)
        .listen(address)
        .with_tls_san("sites.sites.svc")) // the name of the Service, which the cluster verifies
}
