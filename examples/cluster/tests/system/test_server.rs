//! `luthier test-server`, with kubectl and helm.

use crate::sandbox::Sandbox;
use luthier_lab::{Image, manual::block};

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: tunes.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { plural: tunes, singular: tune, kind: Tune }
  versions:
  - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object } } }
";
const TUNE: &str = "{ apiVersion: example.com/v1, kind: Tune, metadata: { name: air } }";

#[test]
fn guide_installs_the_default_helm_chart_whose_pod_has_endpoints_logs_and_exec() {
    let sandbox = Sandbox::new();
    sandbox.file("crds/tune.yaml", CRD);
    let checks = "
        kubectl get crd/tunes.example.com node/node-2 -o name
        kubectl wait endpoints/web '--for=jsonpath={.subsets[0].addresses[0].ip}' --timeout 1m
        kubectl exec deployment/web -- echo from exec";
    let out = sandbox.sh(&(block("test-server").text + checks));
    for expected in ["STATUS: deployed", "listening", "node/node-2", "from exec"] {
        assert!(out.contains(expected), "{expected} is not in {out}");
    }
}

#[test]
fn api_only_server_runs_without_root_or_files_and_prints_only_its_kubeconfig() {
    let sandbox = Sandbox::new();
    sandbox.file("manifests/a.yaml", TUNE);
    sandbox.file("manifests/b.yaml", CRD);
    // Another user may be unable to reach the binary by its path, but can run an open descriptor.
    sandbox.sh(r#"
        chmod -R a+rX . && mkdir -m 777 out && mkfifo pipe
        exec 4< "$(command -v luthier)"
        user=; [ "$(id -u)" != 0 ] || user='setpriv --reuid 65534 --regid 65534 --clear-groups'
        TMPDIR=$PWD/out $user /proc/self/fd/4 test-server --api-only -f manifests -o out/config >pipe &
        server=$!
        trap 'kill $server 2>/dev/null || true' EXIT
        cat pipe >printed
        export KUBECONFIG=printed
        cmp printed out/config
        [ "$(stat -c %a out/config)" = 600 ]
        [ "$(ls -A out)" = config ]
        kubectl get tune air
        kubectl run unscheduled --image=busybox
        [ -z "$(kubectl get nodes -o name)" ]
        kill -INT $server
        wait $server
    "#);
}

#[test]
fn server_with_containers_runs_the_image_of_an_archive_and_removes_its_node() {
    let sandbox = Sandbox::new();
    let image = Image::busybox().unwrap().with_file("/greeting", "hello");
    sandbox.file("app.tar", image.archive("example.test/app:1").unwrap());
    let out = sandbox.sh(r#"
        export LUTHIER_TEST_CACHE=$PWD/cache KUBECONFIG=$PWD/printed
        mkfifo pipe
        luthier test-server --containers --load app.tar >pipe &
        server=$!
        trap 'kill $server 2>/dev/null || true' EXIT
        cat pipe >printed
        kubectl run app --image=example.test/app:1 -- sleep 600
        kubectl wait --for=condition=Ready pod/app --timeout 1m
        kubectl exec app -- cat /greeting
        kill -INT $server
        wait $server
        [ -z "$(ls -A cache/nodes)" ]
    "#);
    assert!(out.contains("hello"), "{out}");
}
