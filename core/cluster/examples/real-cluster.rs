//! A durable server and a worker with containers and pod addresses. Run it as root.
use luthier::cluster::{ControlPlane, Env, NetworkKind, run_if_asked, shutdown_signal};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    run_if_asked(); // first, because each pod starts this program again as its shim
    tokio::runtime::Runtime::new()?.block_on(async {
        let server = ControlPlane::builder(Env::real()).data_dir("luthier-data");
        let server = server.listen("0.0.0.0:6443").start().await?;
        let worker = server.local_worker("node-1");
        let worker = worker.with_network_kind(NetworkKind::Ptp).start().await?;
        println!("export KUBECONFIG=luthier-data/kubeconfig");
        shutdown_signal().await?;
        worker.shutdown().await?;
        server.stop().await;
        Ok(())
    })
}
