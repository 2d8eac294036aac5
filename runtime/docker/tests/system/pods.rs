//! Namespaces, streams, and living beside the machine's own containers.

use crate::test_node::{IMAGE, SERVE, TIMEOUT, TestNode, container, exec, run, sh};
use luthier_runtime::{ContainerRuntime, ContainerUser, Dns, ErrorKind, StreamRequest, User};
use luthier_runtime_docker::DockerRuntime;
use std::process::Command;

#[tokio::test]
async fn containers_of_a_pod_share_its_settings_and_serve_streams() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let dns = Dns {
        servers: vec!["10.43.0.10".into()],
        ..Dns::default()
    };
    let config = node
        .pod()
        .with_hostname("web")
        .with_dns(dns)
        .with_share_pids(true);
    let config = config
        .with_runtime_handler("second")
        .with_sysctls([("kernel.shmmni".into(), "77".into())]);
    let pod = runtime.create_sandbox(&config).await.unwrap().id;
    let server = run(
        &runtime,
        &pod,
        container("server", "echo shm >/dev/shm/f; nc -ll -p 80 -e cat"),
    )
    .await;
    let user = User {
        uid: Some(7),
        gid: Some(8),
        supplemental_groups: vec![9],
    };
    let env = [("a-b".into(), "1".into()), ("a-b".into(), "2".into())];
    let id = run(
        &runtime,
        &pod,
        container("c", SERVE).with_user(user).with_env(env),
    )
    .await;
    let listens = async || {
        runtime
            .dial(&pod, ([127, 0, 0, 1], 80).into())
            .await
            .is_ok()
    };
    node.until("the server listens", listens).await;
    let script = "hostname; id -u; id -G; cd /proc/sys; cat /etc/resolv.conf /dev/shm/f kernel/shmmni \
        net/ipv6/conf/default/disable_ipv6; ps | grep -q '[n]c -ll' && tr '\\0' '\\n' </proc/$$/environ | grep a-b";
    let expected = "web\n7\n8 9\nnameserver 10.43.0.10\nshm\n77\n0\na-b=2\n";
    assert_eq!(exec(&runtime, &id, script).await, expected);
    let views = runtime.views().await.unwrap();
    let reported = &views[0].by_id(&id).unwrap().user;
    assert_eq!(*reported, Some(ContainerUser::new(7, 8, [8, 9])));
    assert_eq!(
        node.docker(&format!("inspect -f {{{{.HostConfig.Runtime}}}} {id}")),
        "second"
    );

    let forward = |port| {
        runtime.open(StreamRequest::PortForward {
            sandbox: pod.clone(),
            port,
        })
    };
    assert!(
        forward(81)
            .await
            .unwrap_err()
            .to_string()
            .contains("refused")
    );
    let session = forward(80).await.unwrap();
    session.input.send("ping").await;
    assert_eq!(session.collect().await.unwrap().0, b"ping");

    let open = |script, tty| {
        runtime.open(StreamRequest::Exec {
            container: server.clone(),
            command: sh(script),
            stdin: true,
            tty,
        })
    };
    let mut session = open(
        "stty raw -echo; printf '\\1'; head -c 2; stty size; exit 4",
        true,
    )
    .await
    .unwrap();
    session.output.next().await;
    session.input.resize(100, 40).await;
    // Docker's default keys for detaching
    session.input.send("\x10\x11").await;
    assert_eq!(
        session.collect().await.unwrap(),
        (b"\x10\x1140 100\n".into(), vec![], 4)
    );

    let mut abandoned = open("sleep 777 & echo begun; wait", false).await.unwrap();
    abandoned.output.next().await;
    drop(abandoned);
    node.until("the command is killed", async || {
        !exec(&runtime, &id, "ps").await.contains("sleep 777")
    })
    .await;
    let missing = runtime
        .exec_sync(&id, &["/nope".into()], TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        matches!(&missing.kind, ErrorKind::CannotRun(why) if why.contains("/nope")),
        "{missing}"
    );
}

#[tokio::test]
async fn commands_of_a_user_are_noticed_and_purge_removes_only_what_the_runtime_made() {
    let node = TestNode::new();
    let iptables = luthier_lab::require::program("iptables");
    let firewall = |args: &[&str]| luthier_lab::output(Command::new(&iptables).args(args)).unwrap();
    // Docker leaves the policy alone where forwarding was already on
    firewall(&["-P", "FORWARD", "DROP"]);
    // Without a bridge network, a daemon that restarts adds no rule of its own
    firewall(&["-F", "FORWARD"]);
    let rules = firewall(&["-S"]);
    let options = node
        .options(0)
        .with_pod_interfaces("l0")
        .with_pod_interfaces("luthier01234567");
    let runtime = DockerRuntime::open(node.env.clone(), options)
        .await
        .unwrap();
    node.until("pods are accepted", async || {
        firewall(&["-S"]).matches("luthier-0").count() == 5
    })
    .await;
    let pod = runtime
        .create_sandbox(&node.pod().with_host_network(true))
        .await
        .unwrap()
        .id;
    let done = run(&runtime, &pod, container("done", "exit 3")).await;
    let serving = run(&runtime, &pod, container("serving", SERVE)).await;
    let exit = node.exit(&runtime, &done).await;

    node.docker(&format!("restart -t 0 {serving}"));
    node.exit(&runtime, &serving).await;
    node.until("only the sandbox runs", async || {
        node.docker("ps -q --no-trunc") == pod.0
    })
    .await;
    node.docker(&format!("commit {done} copy"));
    node.docker("container prune -f");
    drop(runtime);
    node.docker("create --name copied copy");
    node.docker(&format!("create --name plain {IMAGE}"));
    let runtime = node.open().await;
    assert_eq!(node.exit(&runtime, &done).await, exit);
    drop(runtime);

    node.purge(0).await;
    node.purge(0).await;
    assert_eq!(node.docker("ps -a --format {{.Names}}"), "plain\ncopied");
    assert_eq!(firewall(&["-S"]), rules);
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
    let options = node.options(0).with_cdi_spec_dirs(spec_dirs);
    let runtime = DockerRuntime::open(node.env.clone(), options)
        .await
        .unwrap();

    let pod = runtime.create_sandbox(&node.pod()).await.unwrap().id;
    let config = container("c", SERVE).with_cdi_devices(["v.io/gpu=a".to_owned()]);
    let id = run(&runtime, &pod, config).await;
    let script = "echo $GPU $(grep -c ^kind /spec) $(busybox stat -c '%t:%T %a %g' /gpu/a) \
        $(grep -cw '^Groups:.*44' /proc/1/status)";
    assert_eq!(exec(&runtime, &id, script).await, "a 1 78:7 640 44 1\n");
    drop(runtime);
    node.purge(0).await;
}
