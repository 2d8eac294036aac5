use super::*;
use crate::{ContainerRuntime, ContainerRuntimeExt, SandboxConfig, StreamRequest};

async fn container(runtime: &Simulated, pod: &str, image: &str) -> (SandboxId, ContainerId) {
    let sandbox = runtime
        .create_sandbox(&SandboxConfig::new(pod, 0u32))
        .await
        .unwrap();
    let config = ContainerConfig::new("main", image);
    let id = runtime.create(&sandbox.id, &config).await.unwrap();
    (sandbox.id, id)
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_pods_run_without_a_task_each() {
    let env = Env::simulated(1);
    let runtime = Simulated::new(env.clone());
    let pods: Vec<_> = (0..10_000).map(|i| format!("pod-{i}")).collect();
    let all = pods.iter().map(|pod| async {
        let (_, id) = container(&runtime, pod, "x").await;
        runtime.start(&id).await.unwrap();
    });
    futures::future::join_all(all).await;
    let views = runtime.views().await.unwrap();
    assert_eq!(views.len(), 10_000);
    assert!(
        views
            .iter()
            .all(|p| p.container("main").unwrap().state.is_running())
    );
    assert!(env.stragglers().is_empty());
    assert!(env.now().0 < Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn exec_and_port_probes_succeed_only_while_ready() {
    let env = Env::simulated(1);
    let late = Program::new().with_ready_after(Some(Duration::from_secs(5)));
    let runtime = Simulated::new(env.clone()).with_programs(move |_| late.clone());
    let (sandbox, id) = container(&runtime, "a", "x").await;
    runtime.start(&id).await.unwrap();
    let probe = || runtime.exec_sync(&id, &[], Duration::from_secs(1));
    let port = || {
        runtime.open(StreamRequest::PortForward {
            sandbox: sandbox.clone(),
            port: 80,
        })
    };
    assert_eq!(probe().await.unwrap().code, 1);
    assert!(port().await.is_err());
    env.sleep(Duration::from_secs(5)).await;
    assert_eq!(probe().await.unwrap().code, 0);
    let session = port().await.unwrap();
    session.input.send("GET / HTTP/1.1\r\n\r\n").await;
    assert!(
        session
            .collect()
            .await
            .unwrap()
            .0
            .starts_with(b"HTTP/1.1 200")
    );
    runtime.reprogram(&id, Program::new().with_ready_after(None));
    assert_eq!(probe().await.unwrap().code, 1);
}

#[tokio::test(start_paused = true)]
async fn container_out_of_memory_exits_as_oom_killed() {
    let oom_program = Program::new().with_oom(Duration::from_secs(1));
    let runtime = Simulated::new(Env::simulated(1)).with_programs(move |_| oom_program.clone());
    let (_, id) = container(&runtime, "a", "x").await;
    runtime.start(&id).await.unwrap();
    let exit = runtime
        .until("a", |p| p.by_id(&id)?.state.exit().cloned())
        .await
        .unwrap();
    assert_eq!(
        (exit.code, exit.oom, &*exit.reason),
        (137, true, "OOMKilled")
    );
}

#[tokio::test(start_paused = true)]
async fn cpu_time_accumulates_across_changes_of_usage() {
    let env = Env::simulated(1);
    let runtime = Simulated::new(env.clone());
    let (_, id) = container(&runtime, "a", "x").await;
    runtime.start(&id).await.unwrap();
    for millicores in [500, 100] {
        assert!(runtime.set_usage(&id, millicores, 4096));
        env.sleep(Duration::from_secs(10)).await;
    }
    let stats = &runtime.stats(None).await.unwrap()[0].containers[0];
    assert_eq!(
        (stats.cpu_usage, stats.memory_working_set),
        (6_000_000_000, 4096)
    );
}
