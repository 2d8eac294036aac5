//! Tests against a real Docker Engine, in a network namespace of its own.

#![allow(clippy::unwrap_used, reason = "tests")]

mod images;
mod outages;
mod pods;
mod test_node;

use futures::{FutureExt, StreamExt, stream};
use luthier_lab::{Image, Registry};
use luthier_runtime::{
    Auth, ContainerRuntime, PullRequest,
    testing::{Fault, ShellFixture, TestResult, strict_test_cases},
};
use luthier_runtime_docker::DockerRuntime;
use std::sync::Arc;
use test_node::{IMAGE, TestNode};

const PRIVATE_IMAGE: &str = "127.0.0.1:5001/app:1";

/// Each case has an owner of its own, and four share the daemon at a time.
#[tokio::test]
async fn docker_passes_the_contract() {
    let node = &Arc::new(TestNode::new());
    let _registry = private_registry(node);
    // The agent's network publishes the ports.
    let mut cases = strict_test_cases();
    cases.retain(|case| case.lie != Fault::NoPorts);
    let cases = stream::iter(cases).enumerate().map(|(n, case)| async move {
        let env = node.env.clone();
        let options = node.options(n);
        let open = move || {
            let opened = DockerRuntime::open(env.clone(), options.clone());
            async { Ok(Arc::new(opened.await?) as Arc<dyn ContainerRuntime>) }.boxed()
        };
        let logs = node.path(&format!("logs-{n}"));
        let fixture = ShellFixture::new(node.env.clone(), IMAGE, logs, open);
        let login = Auth::Basic("u".into(), "secret".into());
        let shared = node.clone();
        let fixture = fixture
            .await
            .unwrap()
            .with_private_image(PullRequest::new(PRIVATE_IMAGE).with_auth(login))
            .with_reboot(move || remove_containers(&shared, n));
        let result = case.check(Arc::new(fixture)).await;
        node.purge(n).await;
        let word = match &result {
            TestResult::Passed => "yes",
            TestResult::Failed(_) => "NO",
            TestResult::NotClaimed => "-",
        };
        eprintln!("CLAUSE ContainerRuntime | docker | {word} | {}", case.name);
        (case.name, result)
    });
    let mut failed: Vec<_> = cases.buffer_unordered(4).collect().await;
    failed.retain(|(_, result)| *result != TestResult::Passed);
    assert_eq!(failed, []);
    assert_eq!(node.docker("ps -aq"), "");
}

fn private_registry(node: &TestNode) -> Registry {
    let image = Image::busybox().unwrap().with_file("/private", "");
    node.registry
        .push(&image.archive(PRIVATE_IMAGE).unwrap())
        .unwrap();
    let directory = node.path("private");
    std::fs::create_dir(&directory).unwrap();
    std::os::unix::fs::symlink(node.path("registry/storage"), directory.join("storage")).unwrap();
    Registry::start_private(&directory, ([127, 0, 0, 1], 5001).into()).unwrap()
}

fn remove_containers(node: &TestNode, owner: usize) {
    let ids = node.docker(&format!("ps -aq --filter label=luthier.owner={owner}"));
    node.docker(&format!("rm -f {}", ids.replace('\n', " ")));
}
