//! `/var/lib/kubelet` and the log directories, as the pods of add-ons mount them.

use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Runtime, require};

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: data, emptyDir: {medium: Memory}}]
  containers:
  - name: main
    image: busybox
    command: [sh, -c, "echo needle >/data/file; for i in `seq 9999`; do echo $i; usleep 50000; done"]
    volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: v1
kind: Pod
metadata: {name: add-on}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
  - {name: logs, hostPath: {path: /var/log}}
  - {name: pods, hostPath: {path: /var/lib/kubelet/pods}}
  containers:
  - name: main
    image: busybox
    command: [sleep, "1000"]
    volumeMounts:
    - {name: logs, mountPath: /var/log, readOnly: true}
    - {name: pods, mountPath: /pods, mountPropagation: HostToContainer}
"#;

/// Follows the log of `app` as a shipper does, until it has read from the file after a rotation.
const SHIPPER: &str = r#"
link=$(echo /var/log/containers/app_default_main-*.log)
until [ -s $link ]; do sleep 0.1; done; exec 3<$link; first=$(stat -Lc %i /proc/self/fd/3)
until [ -s $link ] && now=$(stat -Lc %i $link) && [ $now != $first ]; do cat <&3; sleep 0.1; done
cat - $link <&3
"#;

fn testbed() -> Testbed {
    let mut testbed = Testbed::new(1, &[]);
    testbed.cluster.use_standard_paths().unwrap();
    testbed
}

fn start_pods(testbed: &Testbed) {
    testbed.sh("kubectl wait --for=create serviceaccount/default --timeout 1m");
    testbed.apply(PODS);
    testbed.sh("kubectl wait --for=condition=Ready pod --all --timeout 2m");
}

/// Checks that the add-on reads the volume of `app` and the log of its current container, and
/// cannot write among the logs.
fn assert_add_on_reads_app(testbed: &Testbed) {
    let script = r#"id=$(kubectl get pod app -o 'jsonpath={.status.containerStatuses[0].containerID}')
        kubectl exec add-on -- sh -c "find /pods -name file | xargs cat
            grep -om1 ' stdout F ' /var/log/containers/app_default_main-${id#*://}.log" 2>&1 || true"#;
    eventually("the add-on reads the volume and the log", || {
        check(testbed.sh(script), |text| text == "needle\n stdout F \n")
    });

    let write = "kubectl exec add-on -- touch /var/log/pods/x /var/log/containers/x 2>&1 || true";
    let errors = testbed.sh(write);
    assert_eq!(
        errors.matches("Read-only file system").count(),
        2,
        "{errors}"
    );
}

fn assert_down_leaves_nothing(testbed: &mut Testbed) {
    testbed.cluster.down(0).unwrap();
    let left =
        "find /var/lib /var/log -maxdepth 1 -name 'kubelet*' -o -name pods -o -name containers";
    assert_eq!(testbed.on_host(0, left), "");
}

#[test]
fn add_ons_find_volumes_and_logs_across_a_kill_a_rotation_and_a_reboot() {
    let mut testbed = testbed();
    let flags = ["--container-log-max-size=1Ki"];
    testbed.cluster.start_all(&flags).unwrap();
    start_pods(&testbed);
    assert_add_on_reads_app(&testbed);

    testbed.cluster.kill(0);
    testbed.cluster.start_all(&flags).unwrap();
    assert_add_on_reads_app(&testbed);
    testbed.file("shipper.sh", SHIPPER);
    let shipped = testbed.sh("kubectl exec -i add-on -- sh <shipper.sh");
    let number = |line: &str| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap();
    let numbers = Vec::from_iter(shipped.lines().map(number));
    assert!(numbers.len() > 10, "{shipped}");
    assert!(numbers.windows(2).all(|n| n[0] + 1 == n[1]), "{shipped}");

    testbed.cluster.power_cycle(0).unwrap();
    testbed.cluster.start_all(&flags).unwrap();
    assert_add_on_reads_app(&testbed);
    assert_down_leaves_nothing(&mut testbed);
}

#[test]
fn node_beside_a_kubelet_says_so_and_takes_the_paths_under_its_pods_once_they_are_free() {
    let mut testbed = testbed();
    let condition = |testbed: &Testbed, expected: &str| {
        let reason = r#"{.status.conditions[?(@.type=="StandardPathsUnavailable")].reason}"#;
        eventually("the Node's condition", || {
            let found = testbed.sh(&format!("kubectl get node node-0 -o 'jsonpath={reason}'"));
            check(found, |text| text == expected)
        });
    };
    testbed.on_host(
        0,
        "mkdir -p /var/lib/kubelet/pods; touch /var/lib/kubelet/config.yaml",
    );

    testbed.cluster.start_all(&[]).unwrap();
    condition(&testbed, "NotEmpty");
    let cause = "/var/lib/kubelet has files";
    assert!(testbed.cluster.log(0).contains(cause));
    assert_eq!(testbed.on_host(0, "ls /var/log"), "");
    start_pods(&testbed);
    testbed.sh("kubectl delete pod add-on");

    testbed.cluster.kill(0);
    testbed.on_host(
        0,
        "rm /var/lib/kubelet/config.yaml; rmdir /var/lib/kubelet/pods /var/lib/kubelet",
    );
    testbed.cluster.start_all(&[]).unwrap();
    condition(&testbed, "");
    start_pods(&testbed);
    assert_add_on_reads_app(&testbed);
    assert_eq!(
        testbed.sh("kubectl get pod app -o 'jsonpath={..restartCount}'"),
        "0"
    );

    testbed.sh("kubectl delete pod app --grace-period 1");
    eventually("the pod's directory is removed", || {
        let pods = testbed.on_host(0, "ls /var/lib/kubelet/pods");
        check(pods, |text| text.lines().count() == 1)
    });
    assert_down_leaves_nothing(&mut testbed);
}

#[test]
fn add_ons_find_volumes_and_logs_with_containerd_and_docker() {
    for runtime in [Runtime::Containerd, Runtime::Docker] {
        require::runtime(runtime);
        let mut testbed = testbed();
        testbed.cluster.set_runtime(runtime).unwrap();
        testbed.cluster.start_all(&[]).unwrap();

        start_pods(&testbed);

        assert_add_on_reads_app(&testbed);
        assert_down_leaves_nothing(&mut testbed);
    }
}
