//! The examples that use a one-node cluster with default settings, starting with the tutorials.

use super::{
    features,
    machines::{ISSUE, Machine, Machines},
    tutorials,
};
use crate::{applications::nginx, images::HTPASSWD};
use luthier_lab::{Daemon, Image, Registry, manual::block};

#[test]
fn examples_for_one_node_work_as_written() {
    let programs = ["busybox", "curl", "docker-registry", "nginx", "openssl"];
    let machines = Machines::new(&programs);
    let [a, _, _, gateway] = machines.all();
    let _mirror = start_mirror(&gateway);
    a.file("luthier-data/registries.yaml", block("registries").text);
    a.sh("cp ../gateway/mirror-ca.pem luthier-data");
    let mut cluster = tutorials::first_cluster(&a);
    tutorials::application(&a);

    assert!(a.run(&block("nginx")).ends_with("Welcome"));
    features::examples_have_their_effects(&a);
    health_checks_and_the_store_respond(&a);
    host_program_logs(&a);
    service_map_lists_the_pod(&a);
    image_is_imported_listed_and_removed(&a);
    claim_gets_a_directory(&a);
    pod_has_metrics(&a);
    scheduler_is_a_target(&a);
    refused_pod_names_the_field(&a);
    storage_version_is_read_without_the_webhook(&a);
    server_gets_the_label(&a);

    cluster.signal("INT");
    assert!(cluster.wait());
    a.sh("luthier check luthier-data");
}

/// Serves `hub/nginx` and `hub/busybox` at the second endpoint of the example, with TLS and a password.
fn start_mirror(gateway: &Machine<'_>) -> Daemon {
    let directory = gateway.directory().join("registry");
    let open = Registry::start(&directory, "127.0.0.1:5000".parse().unwrap()).unwrap();
    let archive = nginx("Welcome").archive("docker.io/hub/nginx:latest");
    open.push(&archive.unwrap()).unwrap();
    let busybox = Image::busybox().unwrap();
    let archive = busybox.archive("docker.io/hub/busybox:latest");
    open.push(&archive.unwrap()).unwrap();
    gateway.file("htpasswd", HTPASSWD.replacen("u:", "node:", 1));
    // The first endpoint refuses connections.
    gateway.sh("ip address add 10.0.0.4/24 dev eth0");
    gateway.sh(&format!("{ISSUE} issue mirror mirror-ca"));
    let registry = "env REGISTRY_HTTP_ADDR=10.0.0.5:443 \
        REGISTRY_HTTP_TLS_CERTIFICATE=mirror.pem REGISTRY_HTTP_TLS_KEY=mirror.key \
        REGISTRY_AUTH_HTPASSWD_REALM=test REGISTRY_AUTH_HTPASSWD_PATH=htpasswd \
        docker-registry serve registry/config.json";
    gateway.spawn(registry, "listening on")
}

fn health_checks_and_the_store_respond(a: &Machine<'_>) {
    let checks = a.run(&block("health-checks"));
    assert!(checks.contains("[+]etcd ok"), "{checks}");
    assert!(checks.trim_end().ends_with("\nok"), "{checks}");
    let status = a.run(&block("admin-socket"));
    assert!(status.starts_with("unix://"), "{status}");
    assert!(status.contains("etcd_server_has_leader 1"), "{status}");
}

fn host_program_logs(a: &Machine<'_>) {
    let log = a.start(&block("host-program"), "hello").log();
    assert!(log.starts_with("hello\n"), "{log}");
}

fn service_map_lists_the_pod(a: &Machine<'_>) {
    let pod = a.sh("kubectl get pods -l app=web -o jsonpath={.items[0].status.podIP}");
    let map = a.run(&block("list-endpoints"));
    assert!(map.contains(&format!("{pod} . 80")), "{map}");
}

fn image_is_imported_listed_and_removed(a: &Machine<'_>) {
    let archive = Image::busybox().unwrap().archive("docker.io/library/app:1");
    a.file("app.tar", archive.unwrap());
    let output = a.run(&block("image-commands"));
    assert!(output.contains("app:1"), "{output}");
    let list = a.sh("luthier image list");
    assert!(list.contains("nginx") && !list.contains("app:1"), "{list}");
}

const WRITER: &str = "
apiVersion: v1
kind: Pod
metadata: { name: writer }
spec:
  restartPolicy: Never
  volumes: [{ name: data, persistentVolumeClaim: { claimName: data } }]
  containers:
  - name: writer
    image: nginx
    command: [sh, -c, echo kept > /data/file]
    volumeMounts: [{ name: data, mountPath: /data }]
";

fn claim_gets_a_directory(a: &Machine<'_>) {
    a.apply(&format!("{}---{WRITER}", block("volume-claim").text));
    a.sh("kubectl wait pod/writer --for=jsonpath={.status.phase}=Succeeded --timeout=2m");
    let written = a.sh("cat luthier-data/storage/pvc-*_default_data/file");
    assert_eq!(written, "kept\n");
}

const POD_WITH_NFS: &str = "
apiVersion: v1
kind: Pod
metadata: { name: web }
spec:
  volumes: [{ name: data, nfs: { server: 10.0.0.5, path: / } }]
  containers: [{ name: web, image: nginx, volumeMounts: [{ name: data, mountPath: /data }] }]
";

const MEASURED: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: measured }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
---
apiVersion: v1
kind: Pod
metadata: { name: measured }
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{ name: data, persistentVolumeClaim: { claimName: measured } }]
  containers:
  - name: main
    image: nginx
    resources: { limits: { cpu: 500m, memory: 64Mi } }
    readinessProbe: { tcpSocket: { port: 80 }, periodSeconds: 1 }
    volumeMounts: [{ name: data, mountPath: /data }]
";

fn pod_has_metrics(a: &Machine<'_>) {
    a.file("measured.yaml", MEASURED);
    a.sh("kubectl apply -f measured.yaml
          kubectl wait --for=condition=Ready pod/measured --timeout 120s");
    let node = a.sh("kubectl get pod measured -o jsonpath={.spec.nodeName}");
    let get = |path: &str| format!("kubectl get --raw /api/v1/nodes/{node}/proxy{path}");

    // A scrape does not wait long for the first measurement of a claim.
    let metrics = get("/metrics");
    a.sh(&format!(
        "until {metrics} | grep 'claim=.measured'; do sleep 0.2; done"
    ));

    let paths = ["/metrics", "/metrics/cadvisor", "/metrics/probes"];
    let text = paths.map(|path| a.sh(&get(path))).join("\n");
    let value = |start: &str, part: &str| -> f64 {
        let mut lines = text.lines();
        let line = lines.find(|line| line.starts_with(start) && line.contains(part));
        let line = line.unwrap_or_else(|| panic!("no {start} with {part} in {text}"));
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    let pod = "pod=\"measured\"";
    let limit = value("container_spec_memory_limit_bytes{container=\"main\"", pod);
    assert_eq!(limit, f64::from(64 << 20));
    for (start, part) in [
        ("container_cpu_usage_seconds_total{container=\"main\"", pod),
        ("container_cpu_usage_seconds_total{container=\"\"", pod),
        ("container_cpu_cfs_periods_total", pod),
        ("container_processes", pod),
        ("container_network_receive_bytes_total", pod),
        ("container_memory_working_set_bytes", "id=\"/\""),
        ("prober_probe_total", "Readiness\",result=\"successful"),
        ("kubelet_volume_stats_capacity_bytes", "measured"),
        ("volume_manager_total_volumes", "actual"),
        ("kubelet_runtime_operations_total", "start_container"),
        ("kubelet_certificate_manager_server_ttl_seconds", ""),
        ("rest_client_requests_total", "code=\"200\""),
        ("process_open_fds", ""),
    ] {
        assert!(value(start, part) > 0.0, "{start} with {part}");
    }
    a.sh("kubectl delete -f measured.yaml");
}

fn scheduler_is_a_target(a: &Machine<'_>) {
    a.run(&block("control-plane-targets"));
    let target = a.sh("kubectl get endpointslice kube-scheduler -n kube-system \
         -o jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}");
    let text = a.sh(&format!("kubectl -s https://{target} get --raw /metrics"));
    for part in [
        "\nscheduler_schedule_attempts_total{",
        "{code=\"201\",component=\"kube-scheduler\",method=\"POST\"}",
        "{code=\"201\",component=\"kube-controller-manager\",method=\"POST\"}",
        "\nprocess_cpu_seconds_total ",
    ] {
        assert!(text.contains(part), "no {part} in {text}");
    }
}

fn refused_pod_names_the_field(a: &Machine<'_>) {
    a.apply(POD_WITH_NFS);
    a.sh("kubectl wait pod/web --for=jsonpath={.status.phase}=Failed --timeout=2m");
    let session = block("refused-pod").text;
    let (command, output) = session.split_once('\n').unwrap();
    assert_eq!(a.sh(command.strip_prefix("$ ").unwrap()), output.trim_end());
}

const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: widgets.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Widget, plural: widgets }
  versions:
  - { name: v1, served: true, storage: false, schema: { openAPIV3Schema: { type: object } } }
  - { name: v1beta1, served: true, storage: true, schema: { openAPIV3Schema: { type: object } } }
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: { service: { namespace: default, name: converter } }
";

fn storage_version_is_read_without_the_webhook(a: &Machine<'_>) {
    a.apply(WIDGETS);
    a.sh("kubectl wait crd/widgets.example.com --for=condition=Established --timeout=2m");
    a.apply("apiVersion: example.com/v1beta1\nkind: Widget\nmetadata: { name: sprocket }");
    let refusal = a.sh("! kubectl get widgets 2>&1");
    assert!(refusal.contains("webhook"), "{refusal}");
    assert!(a.run(&block("storage-version")).contains("sprocket"));
}

fn server_gets_the_label(a: &Machine<'_>) {
    a.run(&block("exclude-server"));
    let nodes = a.sh("kubectl get nodes -l node.kubernetes.io/exclude-disruption -o name");
    assert_eq!(nodes, "node/a\n");
}
