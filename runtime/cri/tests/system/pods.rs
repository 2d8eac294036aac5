//! Sessions, settings and ownership.

use crate::node::{MINUTE, TestNode, container, exec, run, sh};
use luthier_runtime::{
    ContainerRuntime, ContainerUser, ErrorKind, Feature, Output, Resources, SandboxConfig,
    SandboxNetwork, StreamRequest,
};

#[tokio::test]
async fn sessions_carry_bulk_data_terminal_sizes_and_connections() {
    let node = TestNode::new();
    let runtime = node.connect("").await;
    let (sandbox, id) = run(
        &runtime,
        container("web", "httpd -f -p 127.0.0.1:80 -h /etc"),
    )
    .await;
    let open = async |command, tty| {
        let request = StreamRequest::Exec {
            container: id.clone(),
            command,
            stdin: true,
            tty,
        };
        runtime.open(request).await.unwrap()
    };

    let mut session = open(sh("cat; exit 3"), false).await;
    let send = async {
        for _ in 0..256 {
            assert!(session.input.send(vec![7; 64 << 10]).await);
        }
        session.input.close().await;
    };
    let receive = async {
        let mut bytes = 0;
        loop {
            match session.output.next().await.unwrap() {
                Output::Stdout(data) => bytes += data.len(),
                Output::End(code) => return (bytes, code.unwrap()),
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(tokio::join!(send, receive).1, (16 << 20, 3));

    let mut session = open(
        sh("until stty size 2>&1 | grep '33 111'; do sleep 0.05; done"),
        true,
    )
    .await;
    session.input.resize(111, 33).await;
    let output = node
        .env
        .timeout(MINUTE, session.output.next())
        .await
        .unwrap();
    assert!(
        matches!(&output, Some(Output::Stdout(text)) if text.starts_with(b"33")),
        "{output:?}"
    );

    let missing = vec!["/no/such/program".to_owned()];
    let sync = runtime.exec_sync(&id, &missing, MINUTE).await.unwrap_err();
    for error in [
        sync,
        open(missing, false).await.collect().await.unwrap_err(),
    ] {
        assert!(matches!(error.kind, ErrorKind::CannotRun(_)), "{error}");
    }

    let address = ([127, 0, 0, 1], 80).into();
    node.until("httpd listens", async || {
        runtime.dial(&sandbox, address).await.is_ok()
    })
    .await;
    let forward = |port| {
        runtime.open(StreamRequest::PortForward {
            sandbox: sandbox.clone(),
            port,
        })
    };
    let session = forward(80).await.unwrap();
    session.input.send("GET /group HTTP/1.0\r\n\r\n").await;
    assert!(
        session
            .collect()
            .await
            .unwrap()
            .0
            .ends_with(b"nogroup:x:65534:\n")
    );
    let refused = forward(81).await.unwrap().collect().await.unwrap_err();
    assert!(refused.to_string().contains("refused"), "{refused}");

    // The daemon decides: containerd has checkpoints since 2.0, and only with CRIU.
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("web.tar");
    match runtime.checkpoint(&id, &archive, MINUTE).await {
        Ok(()) => assert!(archive.is_file()),
        Err(error) => assert!(error.to_string().contains("CheckpointContainer"), "{error}"),
    }
    node.purge("").await;
}

#[tokio::test]
async fn pod_keeps_its_settings_across_a_restart_and_is_hidden_from_another_owner() {
    let node = TestNode::new();
    let (first, stranger) = (node.connect("").await, node.connect("other").await);
    let pod = SandboxConfig::new("p", 0u32)
        .with_hostname("web")
        .with_labels([("app".to_owned(), "web".to_owned())]);
    let unknown = first
        .create_sandbox(&pod.clone().with_runtime_handler("runsc"))
        .await;
    assert!(matches!(
        unknown.unwrap_err().kind,
        ErrorKind::Unsupported(_)
    ));
    let sandbox = first
        .create_sandbox(&pod.clone().with_runtime_handler("second"))
        .await
        .unwrap();
    assert_eq!(
        sandbox.network,
        SandboxNetwork::Done(vec![[10, 88, 0, 2].into()])
    );
    drop(first);

    let runtime = node.connect("").await;
    assert_eq!(
        runtime.view("p").await.unwrap().sandboxes[0].labels,
        pod.labels
    );
    let mut main = container("main", "exec sleep 1000");
    (main.user.gid, main.user.supplemental_groups) = (Some(20), vec![30]);
    main.resources.memory_limit = Some(32 << 20);
    let (_, id) = run(&runtime, main).await;
    let script = "echo $HOSTNAME $(id -u) $(id -G) $(wc -c </proc/interrupts)";
    assert_eq!(exec(&runtime, &id, script).await, "web 0 20 30 0\n");
    let reports_users = runtime.capabilities().supports("", Feature::StrictGroups);
    assert_eq!(
        runtime.view("p").await.unwrap().by_id(&id).unwrap().user,
        reports_users.then(|| ContainerUser::new(0, 20, [20, 30]))
    );
    let mut larger = Resources::default();
    larger.memory_limit = Some(64 << 20);
    runtime.update(&id, &larger).await.unwrap();
    let script = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null";
    assert_eq!(exec(&runtime, &id, script).await, "67108864\n");
    let debug = container("debug", "[ $$ != 1 ] && grep -q 1000 /proc/1/cmdline");
    let (_, debug) = run(&runtime, debug.with_pid_target(id.clone())).await;
    assert_eq!(node.exit(&runtime, &debug).await.code, 0);

    stranger.remove_sandbox(&sandbox.id).await.unwrap();
    node.purge("other").await;
    assert_eq!(stranger.views().await.unwrap(), []);
    assert_eq!(exec(&runtime, &id, "echo alive").await, "alive\n");
    node.purge("").await;
    assert_eq!(
        node.daemon.ctr(&["containers", "list", "--quiet"]).unwrap(),
        ""
    );
}

#[tokio::test]
async fn edits_of_a_cdi_device_reach_the_container() {
    let node = TestNode::new();
    let spec = node.path("cdi/gpu.yaml");
    std::fs::create_dir(node.path("cdi")).unwrap();
    let text = format!(
        "cdiVersion: 0.7.0
kind: v.io/gpu
devices:
- name: a
  containerEdits:
    env: [GPU=a]
    additionalGids: [44]
    mounts: [{{hostPath: {}, containerPath: /spec, options: [ro, bind]}}]
    deviceNodes: [{{path: /gpu/a, type: c, major: 120, minor: 7, fileMode: 0640, gid: 44}}]",
        spec.display()
    );
    std::fs::write(spec, text).unwrap();
    let spec_dirs = luthier_runtime::cdi::SpecDirs::new([node.path("cdi")]);
    let options = node.options("").with_cdi_spec_dirs(spec_dirs);
    let runtime = luthier_runtime_cri::CriRuntime::connect(node.env.clone(), options);
    let runtime = runtime.await.unwrap();

    let config = container("c", "sleep 1000").with_cdi_devices(["v.io/gpu=a".to_owned()]);
    let (_, id) = run(&runtime, config).await;
    let script = "echo $GPU $(grep -c ^kind /spec) $(busybox stat -c '%t:%T %a %g' /gpu/a) \
        $(grep -cw '^Groups:.*44' /proc/1/status)";
    assert_eq!(exec(&runtime, &id, script).await, "a 1 78:7 640 44 1\n");
    drop(runtime);
    node.purge("").await;
}
