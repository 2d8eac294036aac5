//! The examples that configure, extend or restore servers and stores.

use super::{
    machines::{ISSUE, Machine, Machines},
    tutorials::{self, CLUSTER_READY, SERVER_READY},
};
use luthier_lab::manual::block;

const NODE_READY: &str = " is ready";
const ETCD_READY: &str = "clients of etcd are served";

/// The nginx configuration of an extender that accepts the node `a`.
const EXTENDER: &str = r#"
daemon off; master_process off; pid nginx.pid; error_log stderr notice;
events {}
http {
    access_log extender.log;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    uwsgi_temp_path tmp; scgi_temp_path tmp;
    server { listen 127.0.0.1:8888; return 200 '{"NodeNames":["a"]}'; }
}"#;

const GPUS: &str = "
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: { name: gpu }
spec: {}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: { name: a }
spec:
  driver: gpu.io
  nodeName: a
  pool: { name: a, generation: 1, resourceSliceCount: 1 }
  devices:
  - { name: gpu-16, capacity: { memory: { value: 16Gi } } }
  - { name: gpu-80, capacity: { memory: { value: 80Gi } } }
";

/// Returns the manifest of a pod that has `field` in its spec, and exits at once.
fn pod(name: &str, field: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{ name: {name} }}
spec:
  {field}
  restartPolicy: Never
  containers: [{{ name: main, image: 'host:/bin/true', command: [/bin/true] }}]
"
    )
}

#[test]
fn examples_that_need_flags_work_as_written() {
    let machines = Machines::new(&["nginx"]);
    let [a, ..] = machines.all();
    a.file("nginx.conf", EXTENDER);
    let _extender = a.spawn("nginx -e stderr -p $PWD -c nginx.conf", "event method");
    a.file("scheduler.yaml", block("scheduler-config").text);
    a.file("config.yaml", block("reservations").text);
    a.file("policy.yaml", block("audit-policy").text);
    let up = "luthier up --scheduler-config scheduler.yaml --enable-pod-groups -c config.yaml \
        --audit-policy-file policy.yaml --audit-log-path audit.log";
    let _cluster = a.spawn(up, CLUSTER_READY);
    a.sh("kubectl wait --for=create serviceaccount/default --timeout=2m");

    a.apply(&pod("packed", "schedulerName: packing"));
    a.sh("kubectl wait pod/packed --for=condition=PodScheduled --timeout=2m");
    a.sh("grep 'POST /licences/filter' extender.log");
    gang_is_bound_with_its_eighth_pod(&a);
    claim_gets_the_large_device(&a);
    reservation_is_not_allocatable(&a);
    audit_log_has_the_write_of_a_secret_without_its_value(&a);
}

fn reservation_is_not_allocatable(a: &Machine<'_>) {
    let cpu = |field| {
        a.sh(&format!(
            "kubectl get node a -o jsonpath={{.status.{field}.cpu}}"
        ))
    };
    let cores: u32 = cpu("capacity").parse().unwrap();
    assert_eq!(cpu("allocatable"), format!("{}m", cores * 1000 - 250));
}

fn audit_log_has_the_write_of_a_secret_without_its_value(a: &Machine<'_>) {
    a.sh("kubectl create secret generic audited --from-literal=password=hidden");
    let log = a.sh("until grep ResponseComplete audit.log | grep audited; do sleep 0.1; done");
    assert!(!log.contains("password"), "{log}");
}

fn gang_is_bound_with_its_eighth_pod(a: &Machine<'_>) {
    let group = block("pod-group").text;
    let (_, field) = group.split_once("# in each pod's spec: ").unwrap();
    let member = |n: u32| pod(&format!("member-{n}"), field);
    a.apply(&group);
    a.apply(&(1..8).map(member).collect::<String>());
    a.sh("kubectl wait pod/member-{1..7} --for=condition=PodScheduled=false --timeout=2m");
    a.apply(&member(8));
    a.sh("kubectl wait pod/member-{1..8} --for=condition=PodScheduled --timeout=2m");
}

fn claim_gets_the_large_device(a: &Machine<'_>) {
    a.apply(&format!("{}---{GPUS}", block("claim-template").text));
    let claim = "resourceClaims: [{ name: gpu, resourceClaimTemplateName: large }]";
    // The claim of a pod that has ended is deleted.
    a.apply(&pod("gpu", claim).replace("Never", "Always"));
    a.sh("kubectl wait pod/gpu --for=condition=PodScheduled --timeout=2m");
    let device = "{.items[*].status.allocation.devices.results[*].device}";
    let allocated = a.sh(&format!(
        "kubectl get resourceclaims -o jsonpath='{device}'"
    ));
    assert_eq!(allocated, "gpu-80");
}

#[test]
fn examples_for_settings_servers_and_backups_work_as_written() {
    let machines = Machines::new(&["busybox", "nginx"]);
    let [a, b, c, _] = machines.all();
    let others = tutorials::three_machines([&a, &b, &c]);
    b.sh("kubectl delete deployment web");

    let first = a.start(&block("change-setting"), SERVER_READY);
    a.sh("kubectl create service nodeport low --tcp 80 --node-port 20000");

    b.sh("kubectl create secret generic saved --from-literal=k=v");
    a.run(&block("backup"));
    a.run(&block("full-backup"));
    a.sh("kubectl create secret generic later");
    drop((first, others));
    a.sh("luthier down; rm -r luthier-data");

    let restored = a.start(&block("restore"), NODE_READY);
    let kubectl = |args: &str| a.sh(&format!("kubectl --kubeconfig new/kubeconfig {args}"));
    assert_eq!(kubectl("get secrets -o name"), "secret/saved\n");
    let value = kubectl("get secret saved -o jsonpath={.data.k} | base64 -d");
    assert_eq!(value, "v");
    let members = a.sh("luthier member list --kubeconfig new/kubeconfig 2>&1");
    assert!(members.contains("no member list"), "{members}");

    drop(restored);
    a.sh("luthier down --data-dir new");
    let _whole = a.start(&block("full-restore"), NODE_READY);
    assert_eq!(a.sh("kubectl get secrets -o name"), "secret/saved\n");
}

#[test]
fn examples_for_etcd_work_as_written() {
    let machines = Machines::new(&["openssl"]);
    let [a, b, c, gateway] = machines.all();
    a.sh(&format!(
        "{ISSUE} issue server ca; issue client ca; issue peer peer-ca
        for machine in b c; do cp *.pem *.key ../$machine; done"
    ));
    let _members = [&a, &b, &c].map(|machine| machine.start(&block("etcd-member"), "waiting"));
    let _first = a.start(&block("external-etcd"), SERVER_READY);
    a.sh("kubectl create secret generic shared --from-literal=k=v");
    b.sh("mkdir -p luthier-data; cp -a ../a/luthier-data/pki luthier-data");
    let _second = b.start(&block("external-etcd"), SERVER_READY);
    let value = b.sh("kubectl get secret shared -o jsonpath={.data.k} | base64 -d");
    assert_eq!(value, "v");

    let _small = gateway.spawn("luthier etcd --quota-backend-bytes 100000", ETCD_READY);
    gateway.file("large", vec![b'x'; 60_000]);
    let refusal = gateway.sh("etcdctl put unwanted/a < large; ! etcdctl put wanted < large 2>&1");
    assert!(refusal.contains("database space exceeded"), "{refusal}");
    gateway.run(&block("recover-quota"));
    gateway.sh("etcdctl put wanted < large");
}
