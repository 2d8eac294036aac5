use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use luthier::cluster::{ControlPlane, Env};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = ControlPlane::builder(Env::real()).start().await?;
    let namespaces = Api::<Namespace>::all(cluster.admin());
    for namespace in namespaces.list(&Default::default()).await? {
        println!("{}", namespace.name_any());
    }
    cluster.stop().await;
    Ok(())
}
