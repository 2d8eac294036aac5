//! A real worker on a simulated runtime, in real time.

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use luthier::{
    ControlPlane,
    env::Env,
    runtime::{
        self, ContainerRuntime, NetworkOwner, RuntimeStatus, RuntimeWrapper, Simulated, Wrapped,
    },
    testing::{Result, is_node_ready},
};
use std::{net::Ipv4Addr, time::Duration};

#[derive(Debug)]
struct NotReady(Simulated);

#[luthier::async_trait]
impl RuntimeWrapper for NotReady {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.0
    }

    async fn status(&self) -> runtime::Result<RuntimeStatus> {
        let mut status = self.0.status().await?;
        status.ready = false;
        Ok(status)
    }
}

#[tokio::test]
async fn ready_condition_of_an_earlier_run_does_not_make_a_worker_ready() -> Result {
    let env = Env::real();
    let dir = tempfile::tempdir()?;
    let server = ControlPlane::builder(env.clone())
        .data_dir(dir.path())
        .listen("127.0.0.1:0")
        .with_node_ip(Ipv4Addr::LOCALHOST)
        .without_controllers()
        .start()
        .await?;
    let nodes = Api::<Node>::all(server.admin());
    let runtime = || Simulated::new(env.clone()).with_network(NetworkOwner::Host);
    let builder = || {
        let builder = server.local_worker("node-1");
        builder.with_bind_address(Ipv4Addr::LOCALHOST.into())
    };

    // Like a crash, a stop leaves the status as it is.
    let first = builder().with_runtime(runtime()).start().await?;
    first.ready().await?;
    first.stop().await;
    assert!(is_node_ready(&nodes.get("node-1").await?));

    let broken = Wrapped(NotReady(runtime()));
    let second = builder().with_runtime(broken).start().await?;
    let waited = env.timeout(Duration::from_millis(300), second.ready());
    let (waited, node) = tokio::join!(waited, nodes.get("node-1"));

    assert!(waited.is_err(), "{waited:?}");
    assert!(!is_node_ready(&node?));
    second.stop().await;
    server.stop().await;
    Ok(())
}
