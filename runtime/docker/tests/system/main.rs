//! Tests against a real Docker Engine, in a network namespace of its own.

#![allow(clippy::unwrap_used, reason = "tests")]

mod images;
mod outages;
mod pods;
mod test_node;

use futures::{FutureExt, StreamExt, stream};
use luthier_runtime::{
    ContainerRuntime,
    testing::{ShellFixture, TestResult, strict_test_cases},
};
use luthier_runtime_docker::DockerRuntime;
use std::sync::Arc;
use test_node::{IMAGE, TestNode};

/// Each case has an owner of its own, and four share the daemon at a time.
#[tokio::test]
async fn docker_passes_the_contract() {
    let node = &TestNode::new();
    let cases = stream::iter(strict_test_cases())
        .enumerate()
        .map(|(n, case)| async move {
            let env = node.env.clone();
            let options = node.options(n);
            let open = move || {
                let opened = DockerRuntime::open(env.clone(), options.clone());
                async { Ok(Arc::new(opened.await?) as Arc<dyn ContainerRuntime>) }.boxed()
            };
            let logs = node.path(&format!("logs-{n}"));
            let fixture = ShellFixture::new(node.env.clone(), IMAGE, logs, open);
            let result = case.check(Arc::new(fixture.await.unwrap())).await;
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
