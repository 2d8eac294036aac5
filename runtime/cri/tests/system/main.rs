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
use luthier_lab::Image;
use luthier_runtime::{
    Auth, ContainerRuntime, PullRequest,
    testing::{Fault, ShellFixture, TestResult, inject_fault, strict_test_cases},
};
use luthier_runtime_cri::CriRuntime;
use node::{IMAGE, TestNode};
use std::sync::Arc;

const PRIVATE_IMAGE: &str = "private.test/app:1";

#[tokio::test]
async fn containerd_keeps_the_contract() {
    let node = TestNode::new();
    let _registry = images::private_registry(&node);
    let image = Image::busybox().unwrap().with_file("/private", "");
    node.registry
        .push(&image.archive(PRIVATE_IMAGE).unwrap())
        .unwrap();

    let mut failed = vec![];
    for (number, case) in strict_test_cases().into_iter().enumerate() {
        let owner = number.to_string();
        if matches!(case.lie, Fault::NoPorts | Fault::NoCredentials) {
            let owner = format!("liar{number}");
            let result = case
                .check(inject_fault(fixture(&node, &owner).await, case.lie))
                .await;
            node.purge(&owner).await;
            assert!(matches!(result, TestResult::Failed(_)), "{}", case.name);
            eprintln!("CLAUSE ContainerRuntime | liar | caught | {}", case.name);
        }
        let result = case.check(fixture(&node, &owner).await).await;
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
        // The fixture cannot reboot the daemon's machine.
        let is_skipped = case.lie == Fault::HidesLoss && result == TestResult::NotClaimed;
        if result != TestResult::Passed && !is_skipped {
            failed.push((case.name, result));
        }
    }
    assert_eq!(failed, []);
}

async fn fixture(node: &TestNode, owner: &str) -> Arc<ShellFixture> {
    let env = node.env.clone();
    let options = node.options(owner);
    let open = move || {
        let connect = CriRuntime::connect(env.clone(), options.clone());
        async { Ok(Arc::new(connect.await?) as Arc<dyn ContainerRuntime>) }.boxed()
    };
    let fixture = ShellFixture::new(node.env.clone(), IMAGE, node.path(owner), open).await;

    let login = Auth::Basic("user".into(), "secret".into());
    // The pods' gateway is an address of the test's own network namespace.
    let published = ([10, 88, 0, 1], 18080).into();
    Arc::new(
        fixture
            .unwrap()
            .with_private_image(PullRequest::new(PRIVATE_IMAGE).with_auth(login))
            .with_server("httpd -p 8080", published),
    )
}
