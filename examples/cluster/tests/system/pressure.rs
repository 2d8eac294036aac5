//! Eviction of real containers under memory and disk pressure, and the node's metrics endpoints.

use crate::{
    containers::{IMAGE, sandbox},
    sandbox::Sandbox,
};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

/// A file system of 64 MiB that only this thread and its children see.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Self {
        let (none, tmpfs) = (None::<&str>, Some("tmpfs"));
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).unwrap();
        fs::create_dir_all(&path).unwrap();
        mount(
            tmpfs,
            &path,
            tmpfs,
            MsFlags::empty(),
            Some("size=64m,mode=755"),
        )
        .unwrap();
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        while umount2(&self.0, MntFlags::MNT_DETACH).is_ok() {}
    }
}

/// Returns the flag that leaves 400 MiB to pods, so that no other load on the machine matters.
fn reserve_most_memory() -> String {
    let text = fs::read_to_string("/proc/meminfo").unwrap();
    let kib = |name: &str| {
        let value = text
            .split_whitespace()
            .skip_while(|word| *word != name)
            .nth(1);
        value.map_or(0, |value| value.parse::<u64>().unwrap())
    };
    let reserved = kib("MemTotal:") - kib("Hugetlb:") - (400 << 10);
    format!("--system-reserved=memory={reserved}Ki")
}

/// Creates a pod that runs `script`, which must print a line once it holds its resources.
fn create(sandbox: &Sandbox, name: &str, script: &str, requests: Value, class: &str) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "priorityClassName": class,
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "emptyDir": {}}],
        "containers": [{
            "name": "main", "image": IMAGE,
            "command": ["sh", "-c", format!("trap exit TERM; ({script}; sleep 600) & wait")],
            "resources": {"requests": requests},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    }});
    sandbox.file("pod.json", pod.to_string());
    sandbox.sh("kubectl create -f pod.json");
}

fn start(sandbox: &Sandbox, name: &str, script: &str, requests: Value) {
    create(sandbox, name, script, requests, "");
    sandbox.sh(&format!(
        "until [ -n \"$(kubectl logs {name})\" ]; do sleep 0.5; done"
    ));
}

/// Starves `resource` with a hog of high priority, beside a pod within its request and two above.
fn starve(sandbox: &Sandbox, resource: &str, script: fn(u32) -> String, events: [&str; 2]) {
    let name = |role| format!("{resource}-{role}");
    start(
        sandbox,
        &name("within"),
        &script(20),
        json!({resource: "35Mi"}),
    );
    start(
        sandbox,
        &name("burst"),
        &script(12),
        json!({resource: "11Mi"}),
    );
    start(sandbox, &name("plain"), &script(8), json!({}));
    create(sandbox, &name("hog"), &script(220), json!({}), "high");
    for reason in events {
        sandbox.sh(&format!(
            "until [ -n \"$(kubectl get events -o name --field-selector reason={reason})\" ]
             do sleep 0.5; done"
        ));
    }
    let evicted = sandbox.sh(&format!(
        "kubectl get events --field-selector reason=Evicted --no-headers \
           -o custom-columns=V:.metadata.resourceVersion,N:.involvedObject.name |
         sort -n | grep -o '{resource}-.*'"
    ));
    assert_eq!(
        Vec::from_iter(evicted.lines()),
        ["plain", "burst", "hog"].map(name)
    );
    let status = |pod: &str| {
        sandbox.sh(&format!(
            "kubectl get pod {pod} -o jsonpath='{{.status.phase}} {{.status.reason}} \
             {{.status.conditions[?(@.type==\"DisruptionTarget\")].reason}} {{.status.message}}'"
        ))
    };
    for status in evicted.lines().map(status) {
        let expected = format!(
            "Failed Evicted TerminationByKubelet The node was low on resource: {resource}. \
             Threshold quantity: "
        );
        assert!(status.starts_with(&expected), "{status}");
    }
    assert_eq!(status(&name("within")).trim(), "Running");
    start(sandbox, &name("after"), "echo ready", json!({}));
}

#[test]
fn memory_hog_evicts_pods_in_order_and_the_node_recovers() {
    let sandbox = sandbox();
    let _up = sandbox.up(&[
        &reserve_most_memory(),
        "--eviction-hard=memory.available<200Mi",
        "--eviction-pressure-transition-period=1s",
    ]);
    sandbox.sh("kubectl create priorityclass high --value 1000");
    // dd keeps its buffer while it waits for the reader.
    let hold = |mib| format!("dd if=/dev/zero bs={mib}M | (head -c 1 | wc; sleep 600)");
    starve(
        &sandbox,
        "memory",
        hold,
        ["NodeHasInsufficientMemory", "NodeHasSufficientMemory"],
    );
    check_access_by_token(&sandbox);
}

#[test]
fn full_disk_evicts_pods_in_order_and_the_node_recovers() {
    let sandbox = sandbox();
    let _disk = SmallDisk::mount(sandbox.data().join("agent"));
    let _up = sandbox.up(&[
        "--eviction-hard=nodefs.available<5%",
        "--eviction-minimum-reclaim=nodefs.available=30Mi",
        "--eviction-pressure-transition-period=1s",
    ]);
    sandbox.sh("kubectl create priorityclass high --value 1000");
    let write = |mib| format!("dd if=/dev/zero of=/data/file bs=1M count={mib}");
    starve(
        &sandbox,
        "ephemeral-storage",
        write,
        ["NodeHasDiskPressure", "NodeHasNoDiskPressure"],
    );

    let summary = sandbox.sh(
        "node=$(kubectl get nodes -o jsonpath='{.items[0].metadata.name}')
         kubectl get --raw /api/v1/nodes/$node/proxy/stats/summary",
    );
    let summary: Value = serde_json::from_str(&summary).unwrap();
    assert_eq!(summary["node"]["fs"]["capacityBytes"], 64 << 20);
    for path in [
        "/cpu/usageCoreNanoSeconds",
        "/rlimit/curproc",
        "/runtime/imageFs/capacityBytes",
    ] {
        assert!(
            summary["node"].pointer(path).and_then(Value::as_u64) > Some(0),
            "{summary}"
        );
    }
    let mut pods = summary["pods"].as_array().unwrap().iter();
    let pod = pods
        .find(|pod| pod["podRef"]["name"] == "ephemeral-storage-within")
        .unwrap();
    assert_eq!(pod["volume"][0]["name"], "data");
    assert_eq!(pod["volume"][0]["usedBytes"].as_u64().unwrap() >> 20, 20);
}

/// Scrapes the node directly with a service account's token, as metrics-server does.
fn check_access_by_token(sandbox: &Sandbox) {
    let port = sandbox.sh(
        "kubectl get nodes -o jsonpath='{.items[0].status.daemonEndpoints.kubeletEndpoint.Port}'",
    );
    let token = sandbox.sh(
        "kubectl create clusterrole scrape --verb get --resource nodes/metrics >&2
         kubectl create clusterrolebinding scrape --clusterrole scrape \
           --serviceaccount default:default >&2
         until kubectl auth can-i -q get nodes --subresource metrics \
           --as system:serviceaccount:default:default; do sleep 0.1; done
         kubectl create token default",
    );
    let get = |token: &str, path: &str| {
        format!(
            "kubectl --kubeconfig /dev/null --insecure-skip-tls-verify -s https://$IP:{port} \
             get --raw {path} --token {token}"
        )
    };
    for (path, line) in [
        (
            "/metrics",
            "kubelet_evictions{eviction_signal=\"allocatableMemory.available\"} 3\n",
        ),
        (
            "/metrics/resource",
            "{container=\"main\",namespace=\"default\",pod=\"memory-within\"}",
        ),
    ] {
        let text = sandbox.sh(&get(&token, path));
        assert!(text.contains(line), "{text}");
    }
    for (token, path, error) in [
        (&*token, "/stats/summary", "subresource(s)=[stats]"),
        (&token, "/pods", "subresource(s)=[pods proxy]"),
        (&token, "/healthz", "subresource(s)=[healthz proxy]"),
        (&token, "/logs/", "subresource(s)=[log]"),
        (
            &token,
            "/containerLogs/default/memory-within/main",
            "subresource(s)=[proxy]",
        ),
        ("invalid", "/metrics", "You must be logged in"),
    ] {
        let text = sandbox.fails(&get(token, path));
        assert!(text.contains(error), "{text}");
    }
}
