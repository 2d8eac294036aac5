//! Tests of a container's access to the node, by default and with settings that Pod Security
//! rejects.

use super::{
    TestNode,
    pod::{Pod, script},
};
use luthier_runtime::Mount;
use std::fs;

/// The 14 capabilities that containerd grants by default.
const DEFAULT_CAPABILITIES: u64 = 0xa804_25fb;

fn own_capabilities() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    u64::from_str_radix(line.unwrap().trim(), 16).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_container_has_14_capabilities_and_none_inheritable_or_ambient() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let probe = "echo $(grep -E '^Cap(Inh|Eff|Amb):' /proc/self/status)";
    let (none, default) = (0, DEFAULT_CAPABILITIES & own_capabilities());
    let expected = format!("CapInh: {none:016x} CapEff: {default:016x} CapAmb: {none:016x}");
    assert_eq!(pod.output(script(probe)).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn privileged_pod_has_the_nodes_capabilities_namespaces_and_mounted_files() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| {
        c.with_privileged(true)
            .with_host_network(true)
            .with_host_pid(true)
            .with_host_ipc(true)
    })
    .await;
    let files = node.dir.path().join("files");
    fs::create_dir(&files).unwrap();
    let probe = "echo $(grep ^CapEff: /proc/self/status); echo -n written >/node/canary
        for kind in net pid ipc; do busybox readlink /proc/self/ns/$kind; done";
    let config = script(probe)
        .with_privileged(true)
        .with_mounts([Mount::new(&files, "/node")]);
    let mut expected = format!("CapEff: {:016x}", own_capabilities());
    for kind in ["net", "pid", "ipc"] {
        let namespace = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        expected = format!("{expected}\n{}", namespace.display());
    }
    assert_eq!(pod.output(config).await, expected);
    assert_eq!(fs::read_to_string(files.join("canary")).unwrap(), "written");
}
