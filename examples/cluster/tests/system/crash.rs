//! Recovery from SIGKILL during writes, and cleanup by `luthier down`.

use crate::sandbox::Sandbox;
use std::{collections::BTreeSet, fs, process::Command};

/// Returns the command lines of all processes that contain `mark`.
fn processes_with(mark: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        if let Ok(command) = fs::read(entry.path().join("cmdline")) {
            let command = String::from_utf8_lossy(&command).replace('\0', " ");
            if command.contains(mark) {
                all.insert(command);
            }
        }
    }
    all
}

#[test]
fn acknowledged_writes_and_pods_survive_sigkill() {
    let sandbox = Sandbox::new();
    kill_and_restart(&sandbox);
}

pub(crate) fn kill_and_restart(sandbox: &Sandbox) {
    let mark = format!("marked-at-{};", sandbox.address);
    let mut up = sandbox.up(&["--keep"]);
    sandbox.file(
        "pod.yaml",
        "
apiVersion: v1
kind: Pod
metadata: { name: steady }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: main, image: 'host:/bin/sh', command: [/bin/sh, -c, ': MARK while sleep 0.1; do :; done'] }]
".replace("MARK", &mark),
    );
    sandbox.sh(
        "kubectl apply -f pod.yaml; kubectl wait --for=condition=Ready pod/steady --timeout 120s",
    );
    let id = "kubectl get pod steady -o jsonpath='{.status.containerStatuses[0].containerID} {.status.containerStatuses[0].restartCount}'";
    let before = sandbox.sh(id);

    let write = "kubectl create --raw /api/v1/namespaces/default/configmaps -f";
    let many = format!(
        "for i in $(seq 500); do echo '{{\"metadata\":{{\"name\":\"c'$i'\"}},\"data\":{{\"i\":\"'$i'\"}}}}' > $i.json; done
         for worker in 1 2 3 4; do
           (for i in $(seq $worker 4 500); do {write} $i.json >> acknowledged.$worker 2>/dev/null && echo >> acknowledged.$worker || exit 0; done) &
         done
         until [ $(cat acknowledged.* 2>/dev/null | wc -l) -gt 60 ]; do sleep 0.02; done
         kill -9 {pid}; wait",
        pid = up.id()
    );
    sandbox.sh(&many);
    assert!(!up.wait(), "the killed process must not exit successfully");
    let left = processes_with(&mark);
    assert_eq!(left.len(), 1, "the pod must keep running: {left:?}");

    let _up = sandbox.up(&["--keep"]);
    sandbox.sh(
        "kubectl get configmaps -o json > now.json
         cat acknowledged.* | while read -r object; do
           [ -n \"$object\" ] || continue
           version=$(echo \"$object\" | grep -o '\"resourceVersion\":\"[0-9]*\"')
           grep -q \"$(echo $version | sed 's/:/: /')\" now.json || { echo lost $object >&2; exit 1; }
         done",
    );
    assert_eq!(
        sandbox.sh(id),
        before,
        "the container must not be restarted"
    );
}

#[test]
fn down_leaves_no_mounts_cgroups_or_processes() {
    let sandbox = Sandbox::new();
    let _up = sandbox.up(&["--keep"]);
    sandbox.file(
        "pod.yaml",
        "
apiVersion: v1
kind: Pod
metadata: { name: held }
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: host:/bin/sh
    command: [/bin/sh, -c, ': marked-by-this-test-too; while sleep 0.1; do :; done']
    volumeMounts: [{ name: scratch, mountPath: /mnt }]
  volumes: [{ name: scratch, emptyDir: { medium: Memory } }]
",
    );
    sandbox.sh(
        "kubectl apply -f pod.yaml; kubectl wait --for=condition=Ready pod/held --timeout 120s",
    );
    let data = sandbox.data().display().to_string();
    sandbox.sh(&format!(
        "luthier down --max-grace-period 0 --data-dir {data}"
    ));
    let id = fs::read_to_string(sandbox.data().join("id")).unwrap();
    let left = |script: &str| {
        let out = Command::new("sh").args(["-c", script]).output().unwrap();
        String::from_utf8(out.stdout).unwrap()
    };
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(&data) && !mounts.contains(id.trim()),
        "{mounts}"
    );
    let id = id.trim();
    assert_eq!(
        left(&format!(
            "find /sys/fs/cgroup /run/luthier -name '*{id}*' 2>/dev/null"
        )),
        ""
    );
    assert_eq!(
        left(&format!(
            "pgrep -af 'marked-by-this-test-too|{data}' | grep -v pgrep"
        )),
        ""
    );
}
