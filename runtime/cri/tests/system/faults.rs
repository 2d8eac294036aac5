//! Cancelled calls, and a daemon that hangs, dies or is absent.

use crate::node::{MINUTE, TestNode, container, run, sh};
use futures::FutureExt;
use luthier_env::{Env, error_chain};
use luthier_runtime::{ContainerRuntime, ContainerRuntimeExt, ErrorKind, Mount, SandboxConfig};
use luthier_runtime_cri::{CriOptions, CriRuntime};
use std::{fs, time::Duration};

#[tokio::test]
async fn unusable_endpoint_is_rejected_with_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    let absent = directory.path().join("sock").display().to_string();
    for (endpoint, owner, expected) in [
        ("relative.sock", "a", "expected a socket"),
        (&*absent, "../a", "must consist of letters"),
        (&*absent, "a", "No such file"),
    ] {
        let options = CriOptions::new(endpoint, owner).with_connect_timeout(Duration::ZERO);
        let error = error_chain(&CriRuntime::connect(Env::real(), options).await.unwrap_err());
        assert!(
            error.contains(endpoint) && error.contains(expected),
            "{error}"
        );
    }
}

#[tokio::test]
async fn container_starts_once_despite_cancellations_stale_caches_and_a_killed_daemon() {
    let mut node = TestNode::new();
    let (runtime, stale) = (node.connect("").await, node.connect("").await);
    fs::create_dir(node.path("out")).unwrap();
    let script = "trap 'exit 5' TERM; echo started >>/out/$0; until [ -e /out/$0.end ]; do sleep 0.05; done; exit 7";
    let [first, second] = ["first", "second"].map(|name| {
        container(name, script)
            .with_args([name.to_owned()])
            .with_mounts([Mount::new(node.path("out"), "/out")])
    });

    let pod = SandboxConfig::new("p", 0u32);
    assert!(runtime.create_sandbox(&pod).now_or_never().is_none());
    let sandbox = runtime.create_sandbox(&pod).await.unwrap().id;
    assert_eq!(stale.create_sandbox(&pod).await.unwrap().id, sandbox);
    assert!(runtime.create(&sandbox, &first).now_or_never().is_none());
    let id = runtime.create(&sandbox, &first).await.unwrap();
    assert_eq!(stale.create(&sandbox, &first).await.unwrap(), id);
    assert!(runtime.start(&id).now_or_never().is_none());
    runtime.start(&id).await.unwrap();
    stale.start(&id).await.unwrap();
    drop(stale);
    let (_, other) = run(&runtime, second).await;
    node.until("it handles TERM", async || node.path("out/second").exists())
        .await;

    node.daemon.signal("STOP");
    let probe = runtime
        .exec_sync(&id, &sh("true"), Duration::from_secs(1))
        .await;
    assert_eq!(probe.unwrap_err().kind, ErrorKind::Unavailable);

    let before = runtime.view("p").await.unwrap();
    node.daemon.kill();
    let status = runtime.status().await.unwrap();
    assert!(
        !status.ready && status.message.contains("containerd is unavailable"),
        "{status:?}"
    );
    fs::write(node.path("out/first.end"), "").unwrap();
    runtime.stop(&other, MINUTE).await.unwrap();
    assert_eq!(runtime.view("p").await.unwrap(), before);
    node.daemon.restart().unwrap();
    // At its start, containerd 2 takes the shim of an ended task for a leaked one, and deletes the
    // task with its exit code (`loadShim` in core/runtime/v2).
    let is_version_1 = node
        .daemon
        .ctr(&["version"])
        .unwrap()
        .contains("Version:  1.");
    let code = if is_version_1 { 7 } else { 255 };
    assert_eq!(node.exit(&runtime, &id).await.code, code);
    assert_eq!(node.exit(&runtime, &other).await.code, 5);
    assert!(runtime.status().await.unwrap().ready);
    assert_eq!(
        fs::read_to_string(node.path("out/first")).unwrap(),
        "started\n"
    );

    node.daemon
        .ctr(&["tasks", "kill", "--signal", "KILL", &sandbox.0])
        .unwrap();
    let is_dead = runtime.until("p", |pod| (!pod.sandbox()?.ready).then_some(()));
    node.env.timeout(MINUTE, is_dead).await.unwrap().unwrap();
    node.purge("").await;
}
