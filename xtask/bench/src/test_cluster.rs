//! The `test-cluster` benchmark: a `TestCluster` with real containers.

use crate::{
    Outcome,
    measurements::{Measurements, median},
};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use luthier::{
    env::Env,
    testing::{ContainerOptions, ProgramImage, TestCluster, is_pod_ready},
};
use std::{path::Path, time::Duration};

luthier::testing::enable_containers!();

const RUNS: usize = 9;
const PARALLEL_CLUSTERS: usize = 8;
const STEPS: [&str; 4] = [
    "start to a Ready node",
    "loading an image",
    "apply to a Ready pod",
    "removal of the cluster",
];
const POD: &str = "{ apiVersion: v1, kind: Pod, metadata: { name: app },
                     spec: { containers: [{ name: app, image: 'app:1' }] } }";

/// Measures the steps of a test with an empty cache, with a filled one, and beside seven others.
pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let cache = tempfile::tempdir()?;
    let first = test(cache.path()).await?;
    let mut alone = vec![];
    for _ in 0..RUNS {
        alone.push(test(cache.path()).await?);
    }
    let tests = (0..PARALLEL_CLUSTERS).map(|_| test(cache.path()));
    let parallel = try_join_all(tests).await?;

    for (index, step) in STEPS.iter().enumerate() {
        let what = format!("test cluster: {step}");
        let of_step = |runs: &[[Duration; 4]]| median(runs.iter().map(|run| run[index]).collect());
        measurements.time(format!("{what}, the first time"), first[index]);
        measurements.time(&what, of_step(&alone));
        measurements.time(
            format!("{what}, {PARALLEL_CLUSTERS} at once"),
            of_step(&parallel),
        );
    }
    Ok(())
}

/// Runs one test, and returns the time of each of [`STEPS`].
async fn test(cache: &Path) -> Outcome<[Duration; 4]> {
    // The benchmark's own program stands in for a large operator.
    let image = ProgramImage::new("app:1", "sleep")
        .with_program(std::env::current_exe()?)
        .with_args(["600"]);
    let options = ContainerOptions::default().with_cache_dir(cache);
    let env = Env::real();
    let mut last = env.now();
    let mut lap = || {
        let earlier = std::mem::replace(&mut last, env.now());
        last - earlier
    };

    let builder = TestCluster::builder().with_container_options(options);
    let cluster = builder.start().await?;
    let started = lap();
    cluster.load_image(&image).await?;
    let loaded = lap();
    cluster.apply_yaml(POD).await?;
    cluster.until::<Pod>("app", is_pod_ready).await?;
    let ready = lap();
    // The drop blocks, and must not delay the other clusters.
    env.blocking(move || drop(cluster)).await?;
    Ok([started, loaded, ready, lap()])
}
