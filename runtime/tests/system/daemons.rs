//! The cleanup of processes that have left their container's session.

use crate::process::{TestNode, ended, is_alive, kill_shim, lines, run};
use luthier_runtime::{ContainerConfig, ContainerRuntime, ErrorKind};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn background_processes_are_killed_when_the_main_process_exits() {
    luthier_lab::require::program("setsid");
    let node = TestNode::new();
    let runtime = node.open().await;
    let script = "setsid sleep 1000 </dev/null >/dev/null 2>&1 & echo $!; exit 5";
    let (_, id) = run(&node, &runtime, script, |c| c).await.unwrap();
    assert_eq!(ended(&runtime, &id).await.code, 5);
    let pid = lines(&node, 1).await.remove(0);
    assert!(!is_alive(&pid), "{pid} is still running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_shim_leaves_no_process_and_its_containers_report_unknown_status() {
    luthier_lab::require::program("setsid");
    let node = TestNode::new();
    let runtime = node.open().await;
    let script = "setsid sleep 1000 & echo $!; echo $$; wait";
    let (sandbox, id) = run(&node, &runtime, script, |c| c).await.unwrap();
    let pids = lines(&node, 2).await;
    kill_shim(&node);
    let exit = ended(&runtime, &id).await;
    assert_eq!((exit.code, &*exit.reason), (137, "ContainerStatusUnknown"));
    assert!(!pids.iter().any(|pid| is_alive(pid)));
    let view = runtime.view("p").await.unwrap();
    assert!(!view.sandbox().unwrap().ready);
    let next = ContainerConfig::new("next", "host:/bin/sh");
    let refused = runtime.create(&sandbox, &next).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::WrongState(_)));
}
