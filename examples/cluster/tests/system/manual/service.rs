//! A server as `docs/operate/operations.md` installs and configures it.

use super::machines::Machines;
use luthier_lab::manual::block;
use std::{fs, os::unix::net::UnixDatagram, time::Duration};

#[test]
fn installed_server_follows_its_configuration_and_commands_find_it() {
    let machines = Machines::new(&[]);
    let [a, ..] = machines.all();
    a.file("config.yaml", block("config").text);
    a.file("config.yaml.d/k3s.yaml", block("k3s-config").text);
    a.file("config.yaml.d/site.yaml", "node-label+: site=north");
    a.file(
        "state/manifests/map.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: early}}",
    );
    a.sh("luthier install server --no-start --unit-dir units -c config.yaml -d state --max-pods 7");
    let unit = fs::read_to_string(a.directory().join("units/luthier.service")).unwrap();
    let unit = unit.replace("\\\n", "");
    let command = unit
        .lines()
        .find_map(|l| l.strip_prefix("ExecStart="))
        .unwrap();

    let systemd = UnixDatagram::bind(a.directory().join("notify")).unwrap();
    systemd
        .set_read_timeout(Some(Duration::from_secs(120)))
        .unwrap();
    let server = a.spawn(
        &format!("env -C / NOTIFY_SOCKET=$PWD/notify {command}"),
        "kubeconfig is",
    );
    let mut message = [0; 7];
    systemd.recv(&mut message).unwrap();
    assert_eq!(&message, b"READY=1");

    let sh = |script: &str| {
        a.sh(&format!(
            "export KUBECONFIG=absent:state/kubeconfig; {script}"
        ))
    };
    let fields = "{..capacity.pods} {..labels.tier} {..labels.site} {..kubeletEndpoint.Port}";
    assert_eq!(
        sh(&format!("kubectl get node a -o jsonpath='{fields}'")),
        "7 edge north 10250"
    );
    sh("kubectl wait node/a --for=jsonpath={.spec.podCIDR}=10.42.0.0/23 --timeout=2m");
    assert_eq!(sh("stat -c %a state/kubeconfig"), "640\n");
    sh("kubectl wait configmap/early --for=create --timeout=2m");
    sh("until kubectl get node a | grep control-plane; do sleep 0.5; done");
    sh("luthier token list; luthier snapshot save backup.db; luthier certificate check");
    a.file("client.yaml", "data-dir: state");
    a.sh("unset KUBECONFIG; export LUTHIER_CONFIG_FILE=client.yaml; luthier token list; luthier down");
    for line in server.log().lines() {
        let record: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(record["message"].is_string(), "{line}");
    }
}

#[test]
fn bash_completes_a_flag() {
    let sandbox = crate::sandbox::Sandbox::new();
    let script =
        "source <(luthier completion bash); COMP_WORDS=(luthier agent --max-p); COMP_CWORD=2
        _luthier luthier --max-p agent; echo ${COMPREPLY[@]}";
    assert_eq!(sandbox.sh(script), "--max-pods\n");
}
