//! Kills an agent repeatedly while it starts pods.

use crate::test_node::TestNode;
use luthier_env::Env;
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ProcessOptions, ProcessRuntime, SandboxConfig, Shim, State,
};
use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

const PODS: usize = 8;

/// Starts every pod, resuming from the state that a previous agent left.
async fn bring_up(runtime: &ProcessRuntime, starts: &Path) {
    for pod in (0..PODS).map(|i| format!("pod-{i}")) {
        let view = runtime.view(&pod).await.unwrap();
        let attempt = match view.sandbox() {
            Some(s) if s.ready => s.attempt,
            Some(s) => s.attempt + 1,
            None => 0,
        };
        let config = SandboxConfig::new(&*pod, attempt);
        let sandbox = runtime.create_sandbox(&config).await.unwrap().id;
        let script = format!("echo {pod}/{attempt} >>{}; sleep 1000", starts.display());
        let container =
            ContainerConfig::new("main", "host:/bin/sh").with_args(["-c".into(), script]);
        let id = runtime.create(&sandbox, &container).await.unwrap();
        runtime.start(&id).await.unwrap();
    }
}

/// The body of the agent subprocess. It does nothing when run as an ordinary test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent() {
    let Ok(run_dir) = std::env::var("TEST_RUN_DIR") else {
        return;
    };
    let starts = std::env::var("TEST_STARTS").unwrap();
    let shim = Shim::Path(env!("CARGO_BIN_EXE_luthier-shim").into());
    let options = ProcessOptions::new(run_dir).with_shim(shim);
    let runtime = ProcessRuntime::open(Env::real(), options).await.unwrap();
    bring_up(&runtime, starts.as_ref()).await;
    std::future::pending::<()>().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_container_starts_twice_when_the_agent_is_killed_repeatedly() {
    let node = TestNode::new();
    let dir = tempfile::tempdir().unwrap();
    let starts = dir.path().join("starts");
    let mut rng = node.env.rng("moments");
    for _ in 0..20 {
        let mut agent = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "killed_agent::agent"])
            .env("TEST_RUN_DIR", node.options().run_dir)
            .env("TEST_STARTS", &starts)
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let delay = Duration::from_millis(10 + rng.below(120));
        node.env.sleep(delay).await;
        agent.kill().unwrap();
        agent.wait().unwrap();
    }
    let runtime = node.open().await;
    bring_up(&runtime, &starts).await;
    let running: Vec<_> = runtime
        .views()
        .await
        .unwrap()
        .into_iter()
        .flat_map(|pod| pod.containers)
        .filter(|c| matches!(c.state, State::Running { .. }))
        .collect();
    assert_eq!(running.len(), PODS);
    // Each container appends a line to the file when it starts
    let counts = loop {
        let text = fs::read_to_string(&starts).unwrap_or_default();
        let mut counts = BTreeMap::new();
        for line in text.lines() {
            *counts.entry(line.to_owned()).or_insert(0) += 1;
        }
        if counts.len() >= PODS {
            break counts;
        }
        node.env.sleep(Duration::from_millis(2)).await;
    };
    assert!(counts.values().all(|times| *times == 1), "{counts:?}");
}
