//! The controller of the README.
#![allow(dead_code, reason = "a system test runs its `main`")]

use luthier::testing::{Disturbance, DisturbanceSet};

include!("../../../examples/tutorials/readme_controller.rs");

#[test]
fn search_finds_nothing_in_the_controller_of_the_readme() {
    let explorer = TestCluster::builder().api_only().explore(async |c| {
        c.process_with_env("greeter", Identity::admin(), |env, client| {
            Operator::new(env, client).with_loop(greeter).run()
        });
        c.apply_yaml("{ apiVersion: v1, kind: ServiceAccount, metadata: { name: ann } }")
            .await?;
        c.settle().await
    });
    let report = explorer.with_disturbance_set(DisturbanceSet::V2).run();

    let mut kinds = report.coverage().iter();
    assert!(kinds.any(|it| it.disturbance == Disturbance::DeletedChild && it.effective > 0));
}
