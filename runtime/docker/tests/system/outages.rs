//! Restarts of the agent and the daemon, and interrupted calls.

use crate::test_node::{SERVE, TestNode, container, exec, run};
use futures::FutureExt;
use luthier_env::error_chain;
use luthier_runtime::{ContainerRuntime, ErrorKind, Mount, SandboxNetwork};
use std::{fs, time::Duration};

#[tokio::test]
async fn output_while_the_agent_is_down_is_logged_once_across_both_rotations() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let pod = runtime.create_sandbox(&node.pod()).await.unwrap().id;
    let script = "echo 0; until [ -e /go ]; do sleep 0.05; done; printf '%9000d\n' $(seq 2500)";
    let id = run(&runtime, &pod, container("c", script)).await;
    node.until("a line is logged", async || node.log("c") == ["0"])
        .await;
    drop(runtime);
    // The tasks of the old runtime end before the container continues
    node.until("its tasks end", async || node.env.stragglers().is_empty())
        .await;
    #[expect(clippy::disallowed_methods, reason = "rotates a log")]
    fs::rename(node.path("logs/c"), node.path("logs/c.1")).unwrap();
    node.docker(&format!("exec -d {id} touch /go"));
    node.docker(&format!("wait {id}"));
    let of_docker = node.docker(&format!("inspect -f {{{{.LogPath}}}}.1 {id}"));
    assert!(fs::exists(of_docker).unwrap(), "Docker has not rotated");

    assert_eq!(node.exit(&node.open().await, &id).await.code, 0);
    let lines = [node.log("c.1"), node.log("c")].concat();
    assert!(
        lines
            .iter()
            .map(|line| line[line.len().saturating_sub(4)..]
                .trim()
                .parse::<u32>()
                .unwrap())
            .eq(0..=2500)
    );
}

#[tokio::test]
async fn daemon_outage_is_reported_and_starts_no_container_again() {
    let mut node = TestNode::new();
    let runtime = node.open().await;
    let pod = runtime.create_sandbox(&node.pod()).await.unwrap();
    let id = run(
        &runtime,
        &pod.id,
        container("c", &format!("echo run; {SERVE}")),
    )
    .await;
    let waiting = runtime
        .create(&pod.id, &container("w", "echo run"))
        .await
        .unwrap();
    let before = runtime.view("p").await.unwrap();
    let is_ready = async || runtime.status().await.is_ok();

    node.daemon.signal("STOP");
    let reason = error_chain(&runtime.status().await.unwrap_err());
    assert!(reason.contains("no response in 5s"), "{reason}");
    node.daemon.kill();
    assert_eq!(
        runtime.start(&waiting).await.unwrap_err().kind,
        ErrorKind::Unavailable
    );
    assert_eq!(runtime.view("p").await.unwrap(), before);

    node.daemon.restart().unwrap();
    node.until("the runtime is ready", &is_ready).await;
    assert_eq!(runtime.view("p").await.unwrap(), before);
    let SandboxNetwork::AttachTo(namespace) = &pod.network else {
        panic!("{pod:?}")
    };
    luthier_lab::within(&fs::File::open(namespace).unwrap(), || ()).unwrap();
    assert_eq!(exec(&runtime, &id, "echo alive").await, "alive\n");
    runtime.start(&waiting).await.unwrap();
    assert_eq!(node.exit(&runtime, &waiting).await.code, 0);

    node.daemon.set_live_restore(false);
    node.daemon.restart().unwrap();
    node.exit(&runtime, &id).await;
    let is_stopped = async || !runtime.view("p").await.unwrap().sandboxes[0].ready;
    node.until("the sandbox is not ready", is_stopped).await;
    runtime.start(&id).await.unwrap();
    assert_eq!(runtime.create_sandbox(&node.pod()).await.unwrap(), pod);
    assert_eq!(node.docker("ps -q"), "");
    assert_eq!([node.log("c"), node.log("w")], [["run"], ["run"]]);
    runtime.remove_sandbox(&pod.id).await.unwrap();
}

#[tokio::test]
async fn interrupted_calls_run_a_container_at_most_once_and_leave_nothing() {
    let mut node = TestNode::new();
    let mut runtime = node.open().await;
    let env = node.env.clone();
    let pod = node.pod();
    let delays = [0, 5, 20, 60, 150].map(Duration::from_millis);
    for delay in delays {
        let _ = env.timeout(delay, runtime.create_sandbox(&pod)).await;
    }
    let pod = runtime.create_sandbox(&pod).await.unwrap().id;
    let faults = ["caller", "agent", "daemon"];
    for (n, (fault, delay)) in faults
        .iter()
        .flat_map(|f| delays[2..].iter().map(move |d| (*f, *d)))
        .enumerate()
    {
        let runs = node.path(&format!("runs-{n}"));
        fs::write(&runs, "").unwrap();
        let config =
            container(&format!("c{n}"), "echo >>/runs").with_mounts([Mount::new(&runs, "/runs")]);
        let _ = env.timeout(delay / 4, runtime.create(&pod, &config)).await;
        let id = runtime.create(&pod, &config).await.unwrap();
        let _ = runtime.start(&id).now_or_never();
        env.sleep(delay).await;
        if fault == "agent" {
            drop(runtime);
            runtime = node.open().await;
        } else if fault == "daemon" {
            node.daemon.restart().unwrap();
        }
        node.until("start succeeds", async || runtime.start(&id).await.is_ok())
            .await;
        let exit = node.exit(&runtime, &id).await;
        runtime.start(&id).await.unwrap();
        let count = fs::read(runs).unwrap().len();
        let may_fail = fault != "caller" && exit.code != 0;
        assert!(
            count == 1 || count == 0 && may_fail,
            "{fault}, {delay:?}: {count} runs, {exit:?}"
        );
    }
    let view = runtime.view("p").await.unwrap();
    assert_eq!((view.sandboxes.len(), view.containers.len()), (1, 9));
    drop(runtime);
    node.purge(0).await;
    assert_eq!(node.docker("ps -aq"), "");
}
