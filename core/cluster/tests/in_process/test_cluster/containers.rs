//! The settings that rule out real containers. The tests that run some are in `tests/system`.

use crate::test_cluster::fixtures::assert_fails;
use luthier::testing::{ProgramImage, Result, TestCluster};

#[tokio::test]
async fn what_containers_rule_out_fails_with_the_reason() -> Result {
    let builder = TestCluster::builder().with_containers();
    assert_fails(builder.clone().with_nodes(2).start().await, &["one node"]);
    assert_fails(builder.clone().api_only().start().await, &["api_only"]);
    let shared = builder.with_shared_caches().start().await;
    assert_fails(shared, &["with_shared_caches"]);

    let simulated = TestCluster::builder().api_only().start().await?;
    assert_fails(simulated.fetch("http://web/").await, &["with_containers"]);
    let loaded = simulated
        .load_image(&ProgramImage::new("web", "busybox"))
        .await;
    assert_fails(loaded, &["with_containers"]);
    Ok(())
}

#[test]
#[should_panic(expected = "real containers need real time")]
fn containers_are_refused_in_virtual_time() {
    let builder = TestCluster::builder().with_containers();
    builder.run(1, async |_| Ok(()));
}
