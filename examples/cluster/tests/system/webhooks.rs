//! The example operator with webhooks, in a pod on another node than the API server's.

use crate::{sandbox::built_program, testbed::Testbed};
use luthier_lab::{Image, Topology};

#[test]
fn operator_behind_a_service_validates_converts_and_fails_closed_without_its_pod() {
    let testbed = Testbed::new(2, &["openssl"]);
    // The server calls the pod over the pod network.
    check_operator(testbed, |testbed| {
        let started = testbed.cluster.start_all_with(&[], &["--disable-tunnels"]);
        started.unwrap();
        testbed.sh("kubectl cordon node-0");
    });
}

#[test]
fn server_calls_webhooks_behind_nat_through_the_mesh() {
    let testbed = Testbed::with(2, Topology::Nat, &["openssl"]);
    check_operator(testbed, |testbed| {
        let mesh = ["--flannel-backend=wireguard-native"];
        testbed
            .cluster
            .start_all_with(&mesh, &["--disable-tunnels"])
            .unwrap();
        testbed.sh("kubectl cordon node-0");
    });
}

#[test]
fn server_without_a_node_calls_webhooks_on_an_agent_behind_nat() {
    let testbed = Testbed::with(2, Topology::Nat, &["openssl"]);
    check_operator(testbed, |testbed| {
        testbed.cluster.start(0, &["--disable-agent"]).unwrap();
        testbed.cluster.start(1, &[]).unwrap();
    });
}

/// Deploys the operator in the cluster that `start` starts, and uses both of its webhooks.
fn check_operator(mut testbed: Testbed, start: impl FnOnce(&mut Testbed)) {
    let program = built_program("luthier-example-webhooks");
    let program = program.to_str().unwrap();
    let image = Image::busybox().unwrap().with_program(program).unwrap();
    testbed.push(
        "timers:1",
        &image.with_command(&["/bin/luthier-example-webhooks"]),
    );
    start(&mut testbed);
    testbed.file("timers.yaml", include_str!("../../../webhooks/timers.yaml"));
    testbed.sh(r#"
        openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=timers \
            -addext subjectAltName=DNS:timers.default.svc
        kubectl create secret tls timers --cert tls.crt --key tls.key
        sed "s|caBundle: \"\"|caBundle: $(base64 -w0 tls.crt)|" timers.yaml | kubectl apply -f -
        until kubectl get endpointslices -l kubernetes.io/service-name=timers -o yaml |
            grep 'ready: true'; do sleep 0.2; done"#);

    testbed.apply(
        "apiVersion: example.com/v1\nkind: Timer\nmetadata: {name: tea}\nspec: {minutes: 3}",
    );
    testbed.sh(
        "kubectl wait timers.v1.example.com/tea --for jsonpath={.status.armed}=180 --timeout 1m",
    );
    let rejected = |version: &str, spec: &str| {
        testbed.sh(&format!(
            "! kubectl patch timers.{version}.example.com/tea --type merge -p 'spec: {spec}' 2>&1"
        ))
    };
    let error = rejected("v1", "{minutes: 61}");
    assert!(error.contains("at most an hour"), "{error}");

    testbed.sh("kubectl delete deployment timers --cascade=foreground");
    let error = rejected("v2", "{seconds: 60}");
    assert!(
        error.contains(r#"failed calling webhook "timers.example.com""#),
        "{error}"
    );
    assert_eq!(
        testbed.sh("kubectl get timer tea -o jsonpath={.spec.seconds}"),
        "180"
    );
}
