//! Recorded settings across restarts, and the errors of a start that cannot succeed.

use crate::sandbox::Sandbox;

const SERVER: &str = "timeout 60 luthier server --disable-agent --bind-address $IP";

#[test]
fn restarted_master_adopts_refuses_and_changes_its_service_range() {
    let sandbox = Sandbox::new();
    let address_of = |name: &str| {
        sandbox.sh(&format!(
            "kubectl create service clusterip {name} --tcp 80 -o jsonpath={{.spec.clusterIP}}"
        ))
    };
    drop(sandbox.server(&["--service-cidr", "10.77.0.0/24"]));
    let refusal = sandbox.fails(&format!("{SERVER} -d data --service-cidr 10.78.0.0/24"));
    assert!(
        refusal.contains("--change-setting service-cidr"),
        "{refusal}"
    );
    let server = sandbox.server(&[]);
    assert!(address_of("adopted").starts_with("10.77.0."));
    let settings = "configmap/luthier-settings -n kube-public --as ann";
    let published = sandbox.sh(&format!("kubectl get {settings} -o yaml"));
    assert!(published.contains("10.77.0.0/24"), "{published}");
    sandbox.fails(&format!("kubectl auth can-i update {settings}"));
    sandbox.sh(
        "kubectl get configmap cluster-info -n kube-public -o jsonpath='{.data.kubeconfig}' > info
         kubectl config view --kubeconfig info | grep 'server: https://'",
    );
    let refusal = sandbox.fails("timeout 60 luthier controllers --cluster-cidr 10.1.0.0/16");
    assert!(refusal.contains("recorded 10.42.0.0/16"), "{refusal}");
    drop(server);

    let _server = sandbox.server(&[
        "--service-cidr=10.78.0.0/24",
        "--change-setting=service-cidr",
    ]);
    assert!(address_of("changed").starts_with("10.78.0."));
    sandbox.sh(
        "until kubectl get service kubernetes | grep 10.78.0.1; do sleep 0.5; done
              until kubectl get servicecidr kubernetes | grep 10.78.0.0; do sleep 0.5; done",
    );
}

#[test]
fn restored_master_is_refused_until_its_keys_are_copied() {
    let sandbox = Sandbox::new();
    drop(sandbox.server(&[]));
    sandbox.sh("luthier snapshot save backup.db -d data; mv data old");
    let output = sandbox.sh("luthier snapshot restore backup.db -d data");
    assert!(output.contains("copy the old cluster's keys"), "{output}");
    let refusal = sandbox.fails(&format!("{SERVER} -d data"));
    assert!(refusal.contains("keys are not in"), "{refusal}");
    sandbox.sh("cp -a old/pki data/pki");
    let _server = sandbox.server(&[]);
}

#[test]
fn agent_without_server_logs_its_address_without_colors_and_exits_on_sigterm() {
    let sandbox = Sandbox::new();
    let server = sandbox.server(&[]);
    let token = sandbox.sh("KUBECONFIG=none:$KUBECONFIG luthier token create");
    let url = format!("https://{}:6443", sandbox.address);
    let args = [
        "agent",
        "-d",
        "agent",
        "--server",
        &url,
        "--token",
        token.trim(),
    ];
    let refusal = sandbox.fails("luthier agent -d agent");
    assert!(refusal.contains("pass --server"), "{refusal}");
    assert!(!sandbox.path().join("agent").exists());
    drop(sandbox.run("agent", &args, "pods can run here"));
    drop(server);

    // After the join, the data directory is enough.
    let mut agent = sandbox.run("alone", &args[..3], &format!("the API server: {url}"));
    agent.signal("TERM");
    assert!(agent.wait());
    let log = std::fs::read_to_string(sandbox.path().join("alone.log")).unwrap();
    assert!(
        log.contains("Connection refused") && !log.contains('\x1b'),
        "{log}"
    );
}
