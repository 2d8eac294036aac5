//! A pod's network, PID and user namespaces, read from inside its containers.

use super::{
    MINUTE, TestNode, kill_shims,
    pod::{Pod, idle, open, script, user},
    shims,
};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ContainerRuntimeExt, IdRange, Mount, SandboxConfig,
    SandboxNetwork, StreamRequest,
};
use std::{
    collections::BTreeMap,
    fs,
    net::TcpListener,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::PathBuf,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const FIRST_HOST_ID: u32 = 196_608;
const GET: &str = "GET /new HTTP/1.0\r\n\r\n";

fn with_users(config: SandboxConfig) -> SandboxConfig {
    config.with_user_namespace(IdRange::new(FIRST_HOST_ID, 65536))
}

fn sysctls(all: &[(&str, &str)]) -> BTreeMap<String, String> {
    all.iter().map(|&(k, v)| (k.into(), v.into())).collect()
}

fn netns(pod: &Pod<'_>) -> PathBuf {
    match &pod.sandbox.network {
        SandboxNetwork::AttachTo(path) => path.clone(),
        other => panic!("{other:?}"),
    }
}

fn has_mounts(node: &TestNode) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    mounts.contains(node.dir.path().to_str().unwrap())
}

/// Starts a web server for the image's files. It listens when this returns.
async fn serve(pod: &Pod<'_>, address: &str) {
    let id = pod.start(idle().with_user(user(33))).await.unwrap();
    let daemon = format!("busybox httpd -p {address} -h /");
    assert_eq!(pod.exec(&id, &daemon, false).await, "");
}

async fn forward(pod: &Pod<'_>, port: u16) -> luthier_runtime::Result<String> {
    let sandbox = pod.sandbox.id.clone();
    let request = StreamRequest::PortForward { sandbox, port };
    let session = pod.runtime.open(request).await?;
    session.input.send(GET).await;
    Ok(String::from_utf8(session.collect().await?.0).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_of_a_pod_share_localhost_in_their_own_network_namespace() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    serve(&pod, "127.0.0.1:80").await;
    let probe = r"ls /sys/class/net | grep -x -e lo -e eth0; busybox readlink /proc/self/ns/net
        printf 'GET /new HTTP/1.0\r\n\r\n' | busybox nc 127.0.0.1 80 | busybox tail -1";
    let inode = fs::metadata(netns(&pod)).unwrap().ino();
    assert_ne!(inode, fs::metadata("/proc/self/ns/net").unwrap().ino());
    let expected = format!("lo\nnet:[{inode}]\nnew");
    assert_eq!(pod.output(script(probe)).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_host_network_stays_in_the_nodes_network() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_host_network(true)).await;
    assert_eq!(pod.sandbox.network, SandboxNetwork::Host);
    let inside = pod
        .output(script("busybox readlink /proc/self/ns/net"))
        .await;
    assert_eq!(
        PathBuf::from(inside),
        fs::read_link("/proc/self/ns/net").unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_and_dial_reach_the_pod_and_not_the_node() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    serve(&pod, "127.0.0.1:80").await;
    assert!(forward(&pod, 80).await.unwrap().ends_with("new"));
    let (runtime, id) = (&pod.runtime, &pod.sandbox.id);
    let stream = runtime.dial(id, ([127, 0, 0, 1], 80).into()).await.unwrap();
    let mut stream = tokio::net::TcpStream::from_std(stream).unwrap();
    stream.write_all(GET.as_bytes()).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    assert!(page.ends_with("new"), "{page}");

    let mock = TcpListener::bind("127.0.0.1:0").unwrap();
    let on_node = mock.local_addr().unwrap();
    for error in [
        runtime.dial(id, on_node).await.unwrap_err(),
        forward(&pod, on_node.port()).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("refused"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_falls_back_to_ipv6_localhost() {
    let node = TestNode::new();
    if !fs::exists("/proc/sys/net/ipv6").unwrap() {
        return eprintln!("SKIPPED on this kernel: port-forward to ::1, which needs IPv6");
    }
    let pod = Pod::new(&node, |c| c).await;
    serve(&pod, "[::1]:81").await;
    assert!(forward(&pod, 81).await.unwrap().ends_with("new"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sysctls_and_their_defaults_are_set_inside_the_pod_only() {
    for (users, groups) in [(false, "0\t2147483647"), (true, "0\t65535")] {
        let node = TestNode::new();
        let wanted = sysctls(&[("net.ipv4.tcp_fin_timeout", "17"), ("kernel/shmmni", "99")]);
        let with = |c| if users { with_users(c) } else { c }.with_sysctls(wanted);
        let pod = Pod::new(&node, with).await;
        let read = "cd /proc/sys/net/ipv4
            cat tcp_fin_timeout ../../kernel/shmmni ip_unprivileged_port_start ping_group_range";
        assert_eq!(
            pod.output(script(read)).await,
            format!("17\n99\n0\n{groups}")
        );
        assert_ne!(
            fs::read_to_string("/proc/sys/kernel/shmmni").unwrap(),
            "99\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sysctl_that_the_kernel_rejects_fails_the_sandbox_and_leaves_nothing() {
    let node = TestNode::new();
    let runtime = open(&node).await;
    let config = super::pod(&node).with_sysctls(sysctls(&[("net.ipv4.tcp_fin_timeout", "x")]));
    let error = runtime
        .create_sandbox(&config)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("net.ipv4.tcp_fin_timeout=x"), "{error}");
    let left = fs::read_dir(node.options().process.run_dir).unwrap();
    assert_eq!((left.count(), shims(&node).len()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sysctl_of_an_interface_is_set_when_the_first_container_starts() {
    let node = TestNode::new();
    let wanted = sysctls(&[("net.ipv4.conf.eth0.arp_ignore", "2")]);
    let pod = Pod::new(&node, |c| c.with_sysctls(wanted)).await;
    let error = pod.start(idle()).await.unwrap_err().to_string();
    assert!(error.contains("eth0.arp_ignore"), "{error}");
    // Stands in for the network plugin
    let mut rename = std::process::Command::new(super::BUSYBOX);
    rename
        .arg("nsenter")
        .arg(format!("-n{}", netns(&pod).display()));
    rename.args([
        super::BUSYBOX,
        "sh",
        "-c",
        "ip link set lo down; ip link set lo name eth0",
    ]);
    assert!(rename.status().unwrap().success());
    let read = script("cat /proc/sys/net/ipv4/conf/eth0/arp_ignore /sys/class/net/eth0/ifindex");
    assert_eq!(pod.output(read).await, "2\n1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_agent_finds_the_network_namespace_even_without_its_mount() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    serve(&pod, "127.0.0.1:80").await;
    let path = netns(&pod);
    drop(pod);
    nix::mount::umount(&path).unwrap();
    let pod = Pod::new(&node, |c| c).await;
    let view = pod.runtime.view("p").await.unwrap();
    assert_eq!(view.sandboxes[0].network, SandboxNetwork::AttachTo(path));
    assert!(forward(&pod, 80).await.unwrap().ends_with("new"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_and_purge_leave_no_mount_or_process_even_after_the_shim_was_killed() {
    for (killed, purged) in [(false, false), (false, true), (true, false), (true, true)] {
        let node = TestNode::new();
        let pod = Pod::new(&node, |c| with_users(c).with_share_pids(true)).await;
        pod.start(idle()).await.unwrap();
        if killed {
            // As with runc, a start is reported just before the exec. Until then the container's
            // process has the shim's command line.
            let executed = async {
                while shims(&node).len() > 2 {
                    tokio::task::yield_now().await;
                }
            };
            node.env.timeout(MINUTE, executed).await.unwrap();

            assert_eq!(kill_shims(&node), 2);
            let stopped = pod
                .runtime
                .until("p", |p| (!p.sandbox()?.ready).then_some(()));
            node.env.timeout(MINUTE, stopped).await.unwrap().unwrap();
        }
        assert!(has_mounts(&node));
        if purged {
            luthier_runtime_oci::purge(&node.env, &node.options()).await
        } else {
            pod.runtime.remove_sandbox(&pod.sandbox.id).await
        }
        .unwrap();
        assert!(!has_mounts(&node) && !netns(&pod).exists());
        // A shim exits just after it has replied to its last request
        let gone = async {
            while !shims(&node).is_empty() {
                tokio::task::yield_now().await;
            }
        };
        node.env.timeout(MINUTE, gone).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_pid_namespace_has_a_confined_init_that_reaps_orphans() {
    for users in [false, true] {
        let node = TestNode::new();
        let with = |c| if users { with_users(c) } else { c }.with_share_pids(true);
        let pod = Pod::new(&node, with).await;
        let first = pod.start(idle()).await.unwrap();
        // The loop ends once the orphan has been reaped
        let orphan =
            "p=$(sh -c 'true & echo $!'); while [ -d /proc/$p ]; do :; done; cat /proc/1/comm";
        assert_eq!(pod.output(script(orphan)).await, "pause");
        let pid = pod
            .exec(&first, "sleep 999 >/dev/null 2>&1 & echo $!", false)
            .await;
        let probe = script(&format!("test -d /proc/{pid} && echo seen"));
        assert_eq!(pod.output(probe).await, "seen");
        // In a user namespace, not even CAP_SYS_PTRACE opens these directories
        let quiet = if users { "2>/dev/null" } else { "" };
        let init = script(&format!(
            "grep -e ^Uid -e CapPrm /proc/1/status
            busybox find /proc/1/root/ /proc/1/fd/ -mindepth 1 {quiet}"
        ));
        let tracer = init.with_add_capabilities(["SYS_PTRACE".to_owned()]);
        let confined = "Uid:\t65535\t65535\t65535\t65535\nCapPrm:\t0000000000000000";
        assert_eq!(pod.output(tracer).await, confined);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_sees_the_processes_of_its_target_only_when_it_names_one() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let target = pod.start(idle()).await.unwrap();
    let probe = || script("test $$ = 1 && echo own; busybox readlink /proc/self/ns/pid");
    let targets = pod
        .exec(&target, "busybox readlink /proc/1/ns/pid", false)
        .await;
    assert!(pod.output(probe()).await.starts_with("own\n"));
    assert_eq!(pod.output(probe().with_pid_target(target)).await, targets);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_of_a_user_namespace_is_unprivileged_and_owns_its_image_and_volumes() {
    for host_network in [false, true] {
        let node = TestNode::new();
        let pod = Pod::new(&node, |c| with_users(c).with_host_network(host_network)).await;
        let volume = node.dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::set_permissions(node.dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        fs::write(volume.join("old"), "").unwrap();
        chown(volume.join("old"), Some(33), Some(34)).unwrap();
        let mounts = [
            Mount::new(&volume, "/data"),
            Mount::new(&volume, "/fixed").with_read_only(true),
        ];
        let probe = "echo $(cat /proc/self/uid_map /proc/self/gid_map); hostname >/dev/stdout
            touch /new /bin/x x /data/new /dev/shm/x /etc/hosts; touch /fixed/x 2>&1
            echo $(busybox stat -c %u:%g / /bin/busybox . /data/new /data/old)";
        let map = format!("0 {FIRST_HOST_ID} 65536");
        let hostname = if host_network {
            nix::unistd::gethostname().unwrap().into_string().unwrap()
        } else {
            "pod-host".into()
        };
        let expected = format!(
            "{map} {map}\n{hostname}\ntouch: /fixed/x: Read-only file system\n0:0 0:0 0:0 0:0 33:34"
        );
        assert_eq!(
            pod.output(script(probe).with_mounts(mounts.clone())).await,
            expected
        );
        let running = pod.start(idle().with_mounts(mounts)).await.unwrap();
        assert_eq!(pod.exec(&running, probe, false).await, expected);
        assert_eq!(pod.exec(&running, probe, true).await, expected);
        assert_eq!(fs::metadata(volume.join("new")).unwrap().uid(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_namespace_supports_other_users_terminals_read_only_roots_and_privilege() {
    let node = TestNode::new();
    let pod = Pod::new(&node, with_users).await;
    let probe = || script("id -u >/dev/stdout; touch /x 2>&1").with_user(user(33));
    for config in [
        probe(),
        probe().with_tty(true),
        probe().with_privileged(true),
    ] {
        let seen = pod.output(config.with_read_only_root(true)).await;
        assert_eq!(seen, "33\ntouch: /x: Read-only file system");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_namespace_rejects_what_it_cannot_confine() {
    let node = TestNode::new();
    let pod = Pod::new(&node, with_users).await;
    for (config, fault) in [
        (ContainerConfig::new("h", "host:/bin/sh"), "hostUsers"),
        (idle().with_user(user(65536)), "65536 is outside"),
        (
            idle().with_mounts([Mount::new("/proc", "/p")]),
            "idmapped mount of /proc",
        ),
    ] {
        let error = pod.start(config).await.unwrap_err().to_string();
        assert!(error.contains(fault), "{error}");
    }
}
