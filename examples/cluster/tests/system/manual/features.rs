//! The examples with which the pages of `docs/features` open, on a one-node cluster that runs the
//! README's Deployment `web`. Those that need flags or other machines are with their tests.

use super::machines::Machine;
use luthier_lab::manual::block;

pub(super) fn examples_have_their_effects(a: &Machine<'_>) {
    // One apply lets the pods start together.
    let examples = [
        block("admission-policy"),
        block("confined-pod"),
        block("definition"),
        block("flow-schema"),
        block("host-port"),
        block("job"),
        block("load-balancer"),
        block("network-policy"),
        block("role-binding"),
        block("sidecar-pod"),
    ];
    a.apply(&examples.map(|example| example.text).join("---\n"));

    policy_refuses_six_replicas(a);
    definition_defaults_and_validates(a);
    group_may_edit_one_namespace(a);
    flow_schema_classifies_its_account(a);
    pod_is_confined(a);
    job_runs_two_pods(a);
    host_port_and_load_balancer_respond(a);
    network_policy_admits_the_sidecar_once_it_has_the_label(a);

    a.sh("kubectl delete -f manifest.yaml --wait=false");
}

fn policy_refuses_six_replicas(a: &Machine<'_>) {
    let create = "kubectl create deployment large --image=nginx --dry-run=server";
    a.sh(&format!("{create} --replicas=5"));
    let refusal = a.sh(&format!("! {create} --replicas=6 2>&1"));
    assert!(refusal.contains("at most five replicas"), "{refusal}");
}

fn definition_defaults_and_validates(a: &Machine<'_>) {
    a.sh("kubectl wait crd/pools.example.com --for=condition=Established --timeout=2m");
    let create = "kubectl create -f pool.yaml --dry-run=server -o jsonpath={.spec.min}";
    let pool = "apiVersion: example.com/v1\nkind: Pool\nmetadata: { name: a }";

    a.file("pool.yaml", format!("{pool}\nspec: {{ max: 3 }}"));
    assert_eq!(a.sh(create), "1");

    a.file("pool.yaml", format!("{pool}\nspec: {{ max: 0 }}"));
    let refusal = a.sh(&format!("! {create} 2>&1"));
    assert!(refusal.contains("self.min <= self.max"), "{refusal}");
}

fn group_may_edit_one_namespace(a: &Machine<'_>) {
    let ask = "kubectl auth can-i create deployments --as ann --as-group developers";
    assert_eq!(a.sh(ask), "yes\n");
    assert_eq!(a.sh(&format!("! {ask} -n kube-system")), "no\n");
}

fn flow_schema_classifies_its_account(a: &Machine<'_>) {
    a.sh("kubectl create serviceaccount reports
          kubectl create rolebinding reports --clusterrole view --serviceaccount default:reports
          kubectl get pods --kubeconfig /dev/null --server https://127.0.0.1:6443 \
              --insecure-skip-tls-verify --token $(kubectl create token reports)");
    let series = a.sh("kubectl get --raw /metrics | grep 'dispatched_requests_total.*reports'");
    assert!(series.contains("catch-all"), "{series}");
}

fn pod_is_confined(a: &Machine<'_>) {
    a.sh("kubectl wait pod/confined --for=jsonpath={.status.phase}=Succeeded --timeout=2m");
    let status = a.sh("kubectl logs confined");
    for line in ["Uid:\t1000", "CapBnd:\t0000000000000000", "Seccomp:\t2"] {
        assert!(status.contains(line), "no {line} in {status}");
    }
}

fn job_runs_two_pods(a: &Machine<'_>) {
    a.sh("kubectl wait job/count --for=condition=Complete --timeout=2m");
    assert_eq!(
        a.sh("kubectl logs -l job-name=count"),
        "1\n2\n3\n".repeat(2)
    );
}

fn host_port_and_load_balancer_respond(a: &Machine<'_>) {
    for port in [8080, 8000] {
        a.sh(&format!(
            "until curl --max-time 1 $ADDRESS:{port} | grep Welcome; do sleep 0.2; done"
        ));
    }
}

fn network_policy_admits_the_sidecar_once_it_has_the_label(a: &Machine<'_>) {
    a.sh("kubectl wait pod/site --for=condition=Ready --timeout=2m");
    let fetch = "kubectl exec site -c helper -- timeout 1 wget -qO- http://web";
    a.sh(&format!("! {fetch}"));

    a.sh("kubectl label pod site role=client");
    let page = a.sh(&format!("until {fetch}; do sleep 0.2; done"));
    assert_eq!(page, "Welcome");
}
