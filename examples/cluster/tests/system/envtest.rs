//! Operators in other languages: the binary as envtest's programs, and a program as a process.

mod flags;

use crate::sandbox::Sandbox;
use k8s_openapi::api::core::v1::ConfigMap;
use luthier::{
    env::Env,
    testing::{Identity, TestCluster},
};
use luthier_lab::{manual::block, require};
use std::{fs, process::Command};

/// The steps of controller-runtime 0.23 in `pkg/internal/testing`, as shell functions.
const ENVTEST: &str = r#"
    key() { openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1.key"; }
    authority() { key "$1"; openssl req -x509 -key "$1.key" -subj /O=envtest/CN=envtest -out "$1.crt"; }
    issue() {
        key "$1"
        openssl req -new -key "$1.key" -subj "$3" |
            openssl x509 -req -CA "$2.crt" -CAkey "$2.key" -set_serial 1 -extfile <(echo "$4") -out "$1.crt"
    }
    add_user() { issue "$1" client-ca "$2" extendedKeyUsage=clientAuth; }
    authority serving-ca; authority client-ca; authority sa-signer
    issue apiserver serving-ca /CN=localhost "subjectAltName=IP:$IP"
    add_user admin /O=system:masters/CN=admin

    trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
    has_flag() { "$KUBEBUILDER_ASSETS/$1" --help >help; grep -Eq "^\s*--$2\b" help; }
    healthy() { until curl --noproxy '*' -fsk -o /dev/null "$2"; do kill -0 "$1" || return; sleep 0.1; done; }
    start_etcd() {
        "$KUBEBUILDER_ASSETS/etcd" --advertise-client-urls="http://$IP:2379" --data-dir=etcd \
            --listen-client-urls="http://$IP:2379" --listen-peer-urls="http://$IP:2380" "$@" >&2 &
        etcd=$!
        healthy $etcd "http://$IP:2379/health"
    }
    start_api() {
        "$KUBEBUILDER_ASSETS/kube-apiserver" --allow-privileged=true --authorization-mode=RBAC \
            --bind-address="$IP" --cert-dir="$PWD" --client-ca-file=client-ca.crt \
            --disable-admission-plugins=ServiceAccount --etcd-servers="http://$IP:2379" \
            --secure-port=6443 --service-account-issuer="https://$IP:6443/" \
            --service-account-key-file=sa-signer.crt --service-account-signing-key-file=sa-signer.key \
            --service-cluster-ip-range=10.0.0.0/24 "$@" >&2 &
        api=$!
        healthy $api "https://$IP:6443/healthz"
    }
    stop() { kill -TERM "$1"; wait "$1"; }

    export KUBECONFIG=/dev/null
    client() { "$KUBEBUILDER_ASSETS/kubectl" -s "https://$IP:6443" --certificate-authority serving-ca.crt "$@"; }
    as() { client --client-certificate "$1.crt" --client-key "$1.key" "${@:2}"; }
    is() { [ "$1" = "$2" ] || { echo "expected '$1', found '$2'" >&2; exit 1; }; }
"#;

#[test]
fn envtest_folder_serves_users_and_survives_restarts_with_and_without_nodes() {
    let sandbox = Sandbox::new();
    sandbox.file("tokens.csv", "sesame,carol,1,\"a,b\"\n");
    let suite = r#"
        if has_flag kube-apiserver insecure-port; then exit 1; fi
        has_flag etcd key-file
        start_etcd
        start_api --token-auth-file=tokens.csv --v=2 --feature-gates=MutatingAdmissionPolicy=true \
            --runtime-config=api/all=true,apps/v1beta1=false

        # No controller runs, and a pod gets no ServiceAccount.
        as admin run lone --image=a --privileged
        is '' "$(as admin get pod lone -o 'jsonpath={.spec.serviceAccountName}{.spec.volumes}')"
        is '' "$(as admin get serviceaccounts,nodes -A -o name)"
        is 10.0.0.1 "$(as admin get service kubernetes -o 'jsonpath={.spec.clusterIP}')"

        # A deleted pod stays visible as terminating for at least 50 ms.
        as admin run brief --image=a
        as admin delete pod brief --wait=false --v=6 2>log
        [ "$(sed -n 's/.*"DELETE".* milliseconds=\([0-9]*\).*/\1/p' log)" -ge 50 ]

        # Only RBAC gives permissions, also to a kubelet.
        add_user alice /O=readers/CN=alice
        add_user kubelet /O=system:nodes/CN=system:node:a
        is no "$(as alice auth can-i list pods)"
        is no "$(as kubelet auth can-i create nodes 2>/dev/null)"
        as admin create role reader --verb=list --resource=pods
        as admin create rolebinding reader --role=reader --group=readers --group=b --serviceaccount=default:op
        is pod/lone "$(as alice get pods -o name)"
        is pod/lone "$(client --token sesame get pods -o name)"
        as admin create serviceaccount op
        token=$(as admin create token op)

        stop $api; stop $etcd
        luthier envtest bin/luthier --nodes 1
        cat apiserver.crt apiserver.key >both.pem
        start_etcd; start_api --tls-cert-file=both.pem --tls-private-key-file=both.pem
        is pod/lone "$(client --token "$token" get pods -o name)"
        as admin wait pod/lone --for=condition=Ready --timeout=2m

        # The serving certificate is published without the key in its file.
        as admin wait configmap/kube-root-ca.crt --for=create --timeout=2m
        is "$(cat apiserver.crt)" "$(as admin get configmap/kube-root-ca.crt -o 'jsonpath={.data.ca\.crt}')"

        stop $api; start_api
        as admin create deployment web --image=a
        as admin wait deployment/web --for=condition=Available --timeout=2m
        is hello "$(as admin exec deployment/web -- echo hello)"

        stop $api
        luthier envtest bin/luthier
        start_api --enable-admission-plugins=NodeRestriction --authorization-mode=Node \
            --disable-admission-plugins=NamespaceLifecycle,LimitRanger,TaintNodesByCondition,PodSecurity \
            --disable-admission-plugins=Priority,DefaultTolerationSeconds,DefaultStorageClass,RuntimeClass \
            --disable-admission-plugins=StorageObjectInUseProtection,PersistentVolumeClaimResize \
            --disable-admission-plugins=CertificateApproval,CertificateSigning,CertificateSubjectRestriction \
            --disable-admission-plugins=DefaultIngressClass,PodTopologyLabels,NodeDeclaredFeatureValidator \
            --disable-admission-plugins=MutatingAdmissionPolicy,MutatingAdmissionWebhook,PodResizeValidator \
            --disable-admission-plugins=ValidatingAdmissionPolicy,ValidatingAdmissionWebhook,ResourceQuota
        as admin create configmap stray --namespace absent
        as kubelet create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}}'
        as kubelet create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "b"}}' 2>error || true
        grep forbidden error
        stop $api

        if (start_api --runtime-config=batch/v1=false 2>error); then exit 1; fi
        grep 'batch/v1=false' error
        stop $etcd
    "#;
    let guide = block("envtest").text;
    sandbox.sh(&format!("{ENVTEST}\ngo() {{ {suite} }}\n{guide}"));
}

/// kubectl is a client in Go, which sends built-in kinds as protobuf.
#[tokio::test]
async fn program_as_process_has_its_identity_meets_faults_and_is_killed_with_its_children() {
    let sandbox = Sandbox::new();
    let script = r#"
        exec 9>>lock && flock --shared 9
        sleep 600 &
        "$0" get secrets 2>secrets
        "$0" create configmap first
        "$0" create configmap second 2>injected
        "$0" create configmap second
        wait"#;
    let kubectl = require::program("kubectl");
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(kubectl);
    command
        .current_dir(sandbox.path())
        .env("HOME", sandbox.path());
    sandbox.file(
        "rbac.yaml",
        "apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: op }
rules: [{ apiGroups: [''], resources: [configmaps], verbs: [create] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: op }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: op }
subjects: [{ kind: ServiceAccount, namespace: kube-public, name: op }]",
    );
    let c = TestCluster::builder().api_only().start().await.unwrap();
    c.apply(sandbox.path().join("rbac.yaml")).await.unwrap();

    let op = c.process_command(
        "op",
        Identity::service_account("kube-public", "op"),
        command,
    );
    op.crash_after_write(1);
    let fault = c.faults().on("create", "configmaps").named("second");
    fault.fail(403).times(1);
    c.until::<ConfigMap>("kube-public/second", |_| true)
        .await
        .unwrap();

    assert_eq!(op.starts(), 2);
    let read = |name| fs::read_to_string(sandbox.path().join(name)).unwrap();
    assert!(read("secrets").contains("system:serviceaccount:kube-public:op"));
    assert!(read("injected").contains("the test injected this failure"));

    // The lock is free once no program of either start is left.
    op.kill();
    let mut flock = Command::new("flock");
    flock
        .args(["--wait", "60", "lock", "true"])
        .current_dir(sandbox.path());
    let locked = Env::real().blocking(move || flock.status()).await;
    assert!(locked.unwrap().unwrap().success());
}
