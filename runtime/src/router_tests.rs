//! Tests of [`Router`] over two simulated runtimes.

use crate::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, Error, ErrorKind,
    NO_GRACE, PodStatus, Result, Router, RuntimeStatus, RuntimeWrapper, SandboxConfig, SandboxId,
    Simulated, Wrapped,
};
use luthier_env::Env;

fn runtimes() -> (Simulated, Simulated) {
    let new = || Simulated::new(Env::simulated(1));
    (new(), new().with_id_prefix("other-"))
}

fn router(default: &Simulated, other: impl ContainerRuntime) -> Router {
    Router::new(default.clone())
        .with_handler("other", other)
        .unwrap()
}

async fn run(router: &Router, uid: &str, handler: &str) -> Result<(SandboxId, ContainerId)> {
    let config = SandboxConfig::new(uid, 0u32).with_runtime_handler(handler);
    let sandbox = router.create_sandbox(&config).await?.id;
    let id = router
        .create(&sandbox, &ContainerConfig::new("c", "web"))
        .await?;
    router.start(&id).await?;
    Ok((sandbox, id))
}

#[tokio::test(start_paused = true)]
async fn pod_runs_in_its_handlers_runtime_and_is_found_by_the_next_router() {
    let (default, other) = runtimes();
    let first = router(&default, other.clone());
    run(&first, "a", "").await.unwrap();
    let (sandbox, id) = run(&first, "b", "other").await.unwrap();
    assert_eq!(other.views().await.unwrap()[0].pod_uid, "b");
    assert!(first.handler("other").is_some() && first.handler("runsc").is_none());
    let moved = run(&first, "b", "").await.unwrap_err();
    assert!(matches!(moved.kind, ErrorKind::WrongState(_)), "{moved}");

    let next = router(&default, other.clone());
    next.stop(&id, NO_GRACE).await.unwrap();
    next.until("b", |pod| pod.by_id(&id)?.state.exit().cloned())
        .await
        .unwrap();
    for _ in 0..2 {
        next.remove_sandbox(&sandbox).await.unwrap();
    }
    assert_eq!(next.views().await.unwrap(), default.views().await.unwrap());
}

#[derive(Debug)]
struct Unreachable(Simulated);

fn unavailable<T>() -> Result<T> {
    Err(Error::new(ErrorKind::Unavailable, "call", "daemon"))
}

#[async_trait::async_trait]
impl RuntimeWrapper for Unreachable {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.0
    }
    async fn status(&self) -> Result<RuntimeStatus> {
        unavailable()
    }
    async fn view(&self, _: &str) -> Result<PodStatus> {
        unavailable()
    }
    async fn views(&self) -> Result<Vec<PodStatus>> {
        unavailable()
    }
}

#[tokio::test(start_paused = true)]
async fn pods_of_an_unreachable_runtime_are_not_reported_as_absent() {
    let (default, other) = runtimes();
    let first = router(&default, other.clone());
    let (_, reachable) = run(&first, "a", "").await.unwrap();
    let (sandbox, _) = run(&first, "b", "other").await.unwrap();

    let next = router(&default, Wrapped(Unreachable(other)));
    let status = next.status().await.unwrap();
    assert!(!status.ready && status.message.starts_with("handler other: "));
    assert!(next.view("b").await.is_err() && next.views().await.is_err());
    assert!(next.stop_sandbox(&sandbox).await.is_err());
    next.remove(&reachable).await.unwrap();
    assert!(next.view("a").await.unwrap().containers.is_empty());
}
