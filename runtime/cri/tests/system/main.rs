//! The CRI runtime on a real containerd.
#![allow(clippy::unwrap_used, reason = "tests")]

mod faults;
mod images;
mod node;
mod pods;
mod snapshots;

#[allow(dead_code, reason = "a private module, which `snapshots` tests")]
#[path = "../../src/mounts.rs"]
mod mounts;

/// The one message that `mounts` uses.
mod api {
    pub(crate) mod containerd {
        pub(crate) struct Mount {
            pub(crate) kind: String,
            pub(crate) source: String,
            pub(crate) options: Vec<String>,
        }
    }
}

use futures::FutureExt;
use luthier_runtime::{
    ContainerRuntime,
    testing::{ShellFixture, TestResult, strict_test_cases},
};
use luthier_runtime_cri::CriRuntime;
use node::{IMAGE, TestNode};
use std::sync::Arc;

#[tokio::test]
async fn containerd_keeps_the_contract() {
    let node = TestNode::new();
    let mut failed = vec![];
    for (number, case) in strict_test_cases().into_iter().enumerate() {
        let owner = number.to_string();
        let env = node.env.clone();
        let options = node.options(&owner);
        let open = move || {
            let connect = CriRuntime::connect(env.clone(), options.clone());
            async { Ok(Arc::new(connect.await?) as Arc<dyn ContainerRuntime>) }.boxed()
        };
        let fixture = ShellFixture::new(node.env.clone(), IMAGE, node.path(&owner), open);
        let result = case.check(Arc::new(fixture.await.unwrap())).await;
        node.purge(&owner).await;
        let word = match &result {
            TestResult::Passed => "yes",
            TestResult::Failed(_) => "NO",
            TestResult::NotClaimed => "-",
        };
        eprintln!(
            "CLAUSE ContainerRuntime | containerd | {word} | {}",
            case.name
        );
        if result != TestResult::Passed {
            failed.push((case.name, result));
        }
    }
    assert_eq!(failed, []);
}
