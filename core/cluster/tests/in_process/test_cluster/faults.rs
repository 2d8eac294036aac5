//! Faults of the API, processes, crash points and runs.

mod api;
mod crash_points;
mod explore;
mod operator;
mod processes;
mod runs;

use kube::api::PostParams;
use luthier::testing::{Builder, Failure, FailureKind, Identity, Process, Result, TestCluster};
use operator::{Bucket, BucketSpec, Cloud, Mistake};
use std::fmt::Debug;

fn api_only() -> Builder {
    TestCluster::builder().api_only()
}

/// Installs the resource and starts the operator as `op`.
async fn start(c: &TestCluster, mistake: Mistake) -> Result<(Process, Cloud)> {
    c.install::<Bucket>().await?;
    let cloud = Cloud::default();
    let inside = cloud.clone();
    let program = move |client| operator::run(client, inside.clone(), mistake);
    Ok((c.process("op", Identity::admin(), program), cloud))
}

async fn create(c: &TestCluster, name: &str) -> Result {
    let bucket = Bucket::new(name, BucketSpec {});
    c.api().create(&PostParams::default(), &bucket).await?;
    Ok(())
}

async fn provision(c: &TestCluster, name: &str) -> Result {
    create(c, name).await?;
    c.until(name, is_ready).await.map(drop)
}

fn is_ready(bucket: &Bucket) -> bool {
    bucket.status.as_ref().is_some_and(|status| status.ready)
}

fn buckets(cloud: &Cloud) -> Vec<String> {
    cloud.lock().expect("no holder panics").clone()
}

#[track_caller]
fn assert_failure<T: Debug>(result: Result<T, Failure>, kind: FailureKind, parts: &[&str]) {
    assert_eq!(
        result.as_ref().err().map(Failure::kind),
        Some(kind),
        "{result:?}"
    );
    crate::test_cluster::fixtures::assert_fails(result, parts);
}
