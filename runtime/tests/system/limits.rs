//! The limits of host programs, which need cgroups.

use crate::process::{MINUTE, TestNode, ended, lines, run};
use luthier_runtime::{ContainerConfig, ContainerRuntime, Resources};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cgroup_memory_limit_covers_all_processes_of_a_container() {
    luthier_lab::require::root();
    let node = TestNode::new();
    let runtime = node.open().await;
    assert!(runtime.capabilities().limits, "this test needs cgroups");
    let mut limits = Resources::default();
    limits.memory_limit = Some(32 << 20);
    limits.pids_limit = Some(20);
    let limited = |c: ContainerConfig| c.with_resources(limits);
    // The inner shell buffers all its input and is OOM-killed; the outer one continues
    let script = "sh -c 'x=$(head -c 200000000 /dev/zero | tr \"\\0\" x)'; echo $?; exit 2";
    let (_, id) = run(&node, &runtime, script, limited).await.unwrap();
    let exit = ended(&runtime, &id).await;
    assert_eq!((exit.code, exit.oom, &*exit.reason), (2, true, "OOMKilled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_changes_the_limits_of_a_running_container() {
    luthier_lab::require::root();
    let node = TestNode::new();
    let runtime = node.open().await;
    assert!(runtime.capabilities().resize, "this test needs cgroups");
    // The shell blocks without forking
    let script = "echo begun; read never";
    let stdin = |c: ContainerConfig| c.with_stdin(true);
    let (_, id) = run(&node, &runtime, script, stdin).await.unwrap();
    lines(&node, 1).await;
    let mut limits = Resources::default();
    limits.pids_limit = Some(1);
    runtime.update(&id, &limits).await.unwrap();
    // With a pids limit of 1, the exec's shell cannot fork
    let script = ["sh", "-c", "sleep 0 & wait"].map(str::to_owned);
    let refused = runtime.exec_sync(&id, &script, MINUTE).await;
    assert!(refused.is_err() || refused.unwrap().code != 0);
    limits.pids_limit = Some(50);
    runtime.update(&id, &limits).await.unwrap();
    let works = runtime.exec_sync(&id, &script, MINUTE).await.unwrap();
    assert_eq!(works.code, 0);
}
