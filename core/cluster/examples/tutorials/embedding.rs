use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use luthier::cluster::{ControlPlane, Env, NetworkKind, RuntimeKind, shutdown_signal};
use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    luthier::cluster::run_if_asked();
    tokio::runtime::Runtime::new()?.block_on(serve())
}

async fn serve() -> Result<(), Box<dyn Error>> {
    let builder = ControlPlane::builder(Env::real())
        .data_dir("data")
        .with_node_ip([127, 0, 0, 1])
        .listen("127.0.0.1:6443");
    let builder = builder.admit::<Pod>(|request| {
        if !request.object.labels().contains_key("team") {
            return Err("every pod needs the label team".into());
        }
        Ok(())
    });
    let cluster = builder.start().await?;

    let worker = cluster
        .local_worker("node-1")
        .with_built_in_runtime(RuntimeKind::Process.into())
        .with_network_kind(NetworkKind::Host)
        .start()
        .await?;
    worker.ready().await?;

    println!("ready, as process {}", std::process::id());
    shutdown_signal().await?;
    worker.shutdown().await?;
    cluster.stop().await;
    Ok(())
}
