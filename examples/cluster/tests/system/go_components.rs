//! The upstream kube-scheduler and kube-controller-manager, which use protobuf, replacing
//! Luthier's.

use crate::testbed::Testbed;
use luthier_lab::{Daemon, Image, require};
use std::process::Command;

const SCHEDULER: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: { name: scheduler }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: scheduler }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin }
subjects: [{ kind: ServiceAccount, name: scheduler, namespace: default }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: scheduler }
data:
  kubeconfig: |
    apiVersion: v1
    kind: Config
    current-context: pod
    contexts: [{ name: pod, context: { cluster: pod, user: pod } }]
    users: [{ name: pod, user: { tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token } }]
    clusters:
    - name: pod
      cluster:
        server: https://kubernetes.default.svc
        certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
---
apiVersion: v1
kind: Pod
metadata: { name: scheduler }
spec:
  nodeName: node-0
  serviceAccountName: scheduler
  volumes: [{ name: config, configMap: { name: scheduler } }]
  containers:
  - name: scheduler
    image: kube-scheduler:1
    command: [kube-scheduler, --kubeconfig=/config/kubeconfig, --secure-port=0]
    volumeMounts: [{ name: config, mountPath: /config }]
";

fn controller_manager(testbed: &Testbed) -> Daemon {
    testbed.sh("kubectl config view --raw -o 'jsonpath={..certificate-authority-data}' | base64 -d >ca.crt");
    let mut command = Command::new(require::program("kube-controller-manager"));
    command
        .arg("--kubeconfig")
        .arg(testbed.cluster.kubeconfig());
    command.args(["--root-ca-file=ca.crt", "--secure-port=0"]);
    command.args(["--allocate-node-cidrs", "--cluster-cidr=10.42.0.0/16"]);
    command.arg("--flex-volume-plugin-dir=plugins");
    command.current_dir(testbed.path());
    let log = testbed.path().join("kube-controller-manager.log");
    Daemon::start(command, &log, "acquired lease").unwrap()
}

#[test]
fn upstream_scheduler_in_a_pod_and_controller_manager_run_the_cluster() {
    let mut testbed = Testbed::new(1, &["kube-scheduler", "kube-controller-manager"]);
    let scheduler = Image::busybox().unwrap().with_program("kube-scheduler");
    testbed.push("kube-scheduler:1", &scheduler.unwrap());
    let without_ours = ["--disable-controller-manager", "--disable-scheduler"];
    testbed.cluster.start(0, &without_ours).unwrap();
    let manager = controller_manager(&testbed);
    testbed.sh("kubectl wait --for=create serviceaccount/default --timeout 1m");
    testbed.sh("kubectl wait --for=create configmap/kube-root-ca.crt --timeout 1m");
    testbed.apply(SCHEDULER);

    testbed.sh("kubectl create deployment web --image=busybox --replicas=3 -- sh -c 'trap exit TERM; httpd -h /etc; sleep 1000 & wait'");
    testbed.sh("kubectl expose deployment web --port 80");
    testbed.sh("kubectl rollout status deployment/web --timeout 2m");
    let schedulers =
        "kubectl get events --field-selector reason=Scheduled -o 'jsonpath={..reportingInstance}'";
    testbed.sh(&format!(
        "until {schedulers} | grep default-scheduler-scheduler; do sleep 0.5; done"
    ));
    testbed.sh("until kubectl exec scheduler -- wget -qO- http://web/group | grep nogroup; do sleep 0.5; done");

    // Garbage collection, in the background and in the foreground
    testbed.sh("kubectl create job once --image=busybox -- true");
    testbed.sh("kubectl wait --for=condition=Complete job/once --timeout 2m");
    testbed.sh("kubectl delete job once --cascade=foreground --timeout 2m");
    assert_eq!(testbed.sh("kubectl get pods -l job-name=once -o name"), "");
    testbed.sh("kubectl delete deployment web");
    testbed.sh("kubectl wait --for=delete replicasets,pods -l app=web --timeout 2m");

    for log in [manager.log(), testbed.sh("kubectl logs scheduler")] {
        let failed = log.lines().filter(|line| line.contains("Failed to watch"));
        assert_eq!(failed.collect::<Vec<_>>(), [""; 0]);
    }
}
