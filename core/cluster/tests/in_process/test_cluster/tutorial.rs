//! The operator of `docs/start/operator.md`, with its own tests and what they print.
#![allow(dead_code, reason = "a system test runs the operator's `main`")]

use luthier::testing::{Identity, TestCluster};
use luthier_lab::manual::block;

/// Runs one of the tutorial's tests in a new process, and returns what it prints.
fn output_of(test: &str) -> String {
    let this_program = std::env::current_exe().expect("the test should have a path");
    let mut command = std::process::Command::new(this_program);
    command.args([
        &format!("test_cluster::tutorial::tests::{test}"),
        "--exact",
        "--nocapture",
    ]);
    luthier_lab::output(&mut command).expect("the tutorial's test should pass")
}

#[test]
fn tests_print_what_the_tutorial_shows() {
    let retries = output_of("site_is_published_although_requests_fail");
    block("operator-retries").assert_printed_in(&retries);

    let crashes = output_of("site_is_published_after_a_crash_at_any_write");
    block("operator-crashes").assert_printed_in(&crashes);
}

#[test]
fn search_finds_nothing_in_the_operator_of_the_tutorial() {
    let explorer = TestCluster::builder()
        .api_only()
        .explore(tests::publish_shop);
    crate::test_cluster::fixtures::search_each_kind(explorer);
}

async fn publish_once(site: Arc<Site>, writer: Writer) -> ReconcileResult {
    let maps = kube::Api::<ConfigMap>::default_namespaced(writer.client());
    let name = kube::ResourceExt::name_any(&*site);
    if maps.get_opt(&name).await?.is_some() {
        return Ok(Next::Done);
    }
    publish(site, writer).await
}

#[test]
fn crash_finds_the_bug_that_the_tutorial_adds() {
    fn careless(parts: &Parts) -> Controller<Site> {
        Controller::new("sites", parts, &parts.informers.all(), publish_once)
            .owns(&parts.informers.all::<ConfigMap>())
    }

    let cluster = TestCluster::builder().api_only();
    let outcome = cluster.try_each_crash_point(async |c| {
        c.install::<Site>().await?;
        let _op = c.process_with_env("op", Identity::admin(), |env, client| {
            let operator = Operator::new(env, client).with_crd::<Site>();
            operator.with_loop(careless).run()
        });
        let text = "open".to_owned();
        c.apply_object(&Site::new("shop", SiteSpec { text }))
            .await?;
        c.until("shop", |site: &Site| site.status.is_some()).await?;
        c.settle().await
    });

    block("operator-report").assert_printed_in(&outcome.unwrap_err().to_string());
    assert!(include_str!("tutorial.rs").contains(&block("operator-bug").text));
}

include!("../../../examples/tutorials/operator.rs");
