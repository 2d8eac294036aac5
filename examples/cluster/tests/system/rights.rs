//! Root with only some of its capabilities, as in a container that is not privileged.

use crate::sandbox::Sandbox;
use luthier_lab::{Daemon, require};
use serde_json::json;

/// A script that runs a command with the default network, and with the capabilities that its first
/// argument names: Docker's default ones, none or all.
const WITH: &str = r#"#!/bin/bash
docker=+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service
docker+=,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap
unset LUTHIER_NETWORK XDG_DATA_HOME
case $1 in
docker) exec setpriv --inh-caps=-all --bounding-set=-all,$docker "${@:2}" ;;
none) exec setpriv --inh-caps=-all --bounding-set=-all "${@:2}" ;;
all) exec "${@:2}" ;;
esac
"#;

fn sandbox() -> Sandbox {
    require::programs(&["nft", "setpriv"]);
    let sandbox = Sandbox::new();
    sandbox.file("bin/with", WITH);
    sandbox.sh("chmod +x bin/with");
    sandbox
}

/// Starts a server, whose pods and network outlive it, and waits for its node.
fn start(sandbox: &Sandbox, capabilities: &str) -> Daemon {
    let luthier = env!("CARGO_BIN_EXE_luthier");
    let args = ["bin/with", capabilities, luthier, "server", "-d", "data"];
    let server = sandbox.run_other(&require::program("bash"), "server", &args, " is ready");
    sandbox.sh("until kubectl get serviceaccount default; do sleep 0.2; done");
    server
}

/// Waits until a pod that cannot start has a message, and returns it.
fn refusal(sandbox: &Sandbox, pod: &str) -> String {
    let messages = "{.status.message}{..waiting.message}{..terminated.message}";
    sandbox.sh(&format!(
        "until kubectl get pod {pod} -o jsonpath={messages} | grep .; do sleep 0.2; done"
    ))
}

#[test]
fn root_without_capabilities_stops_starts_and_deletes_its_cluster() {
    for capabilities in ["docker", "none"] {
        let left = sandbox().sh(&format!(
            "export KUBECONFIG=$PWD/config
            trap 'with all luthier cluster delete ci &>/dev/null || true' EXIT
            for command in create stop start delete; do
                with {capabilities} luthier cluster $command ci >&2
            done
            with all luthier cluster list --quiet"
        ));
        assert_eq!(left, "", "{capabilities}");
    }
}

#[test]
fn root_in_a_container_is_told_the_capabilities_that_it_lacks() {
    let sandbox = sandbox();
    let _server = start(&sandbox, "docker");

    sandbox.sh("kubectl run box --image docker.io/local/box:1");
    let of_pod = refusal(&sandbox, "box");
    assert!(of_pod.contains("CAP_SYS_ADMIN"), "{of_pod}");
    assert!(!of_pod.contains("root"), "{of_pod}");

    let of_node = sandbox.sh(
        "until kubectl get nodes -o jsonpath={..message} | grep 'requires CAP_NET_ADMIN'
        do sleep 0.2; done",
    );
    assert!(of_node.contains("they need CAP_SYS_ADMIN"), "{of_node}");

    let of_doctor = sandbox.sh("with docker luthier doctor -d data 2>&1 || true");
    for flag in ["--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN"] {
        assert!(of_doctor.contains(flag), "{of_doctor}");
    }
    sandbox.sh("with docker luthier down -d data");
}

#[test]
fn root_that_cannot_switch_users_runs_programs_only_as_itself() {
    let sandbox = sandbox();
    let _server = start(&sandbox, "none");

    for user in [0, 1000] {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": format!("user-{user}")},
            "spec": {
                "restartPolicy": "Never",
                "securityContext": {"runAsUser": user},
                "containers": [{"name": "main", "image": "host:/bin/true"}],
            },
        });
        sandbox.sh(&format!("kubectl create -f - <<<'{pod}'"));
    }

    sandbox.sh("kubectl wait pod/user-0 --timeout=2m --for=jsonpath={.status.phase}=Succeeded");
    let message = refusal(&sandbox, "user-1000");
    assert!(message.contains("CAP_SETUID"), "{message}");
}

#[test]
fn network_of_a_privileged_start_is_kept_until_a_process_has_the_right_to_remove_it() {
    let sandbox = sandbox();
    drop(start(&sandbox, "all"));
    let tables = sandbox.sh("nft list tables");
    assert!(tables.contains("luthier"), "{tables}");

    let refusal = sandbox.fails("with docker luthier down -d data");
    assert!(refusal.contains("requires CAP_NET_ADMIN"), "{refusal}");
    assert_eq!(sandbox.sh("nft list tables"), tables);
    assert!(sandbox.data().join("network/ipam").exists());

    sandbox.sh("with all luthier down -d data");
    assert_eq!(sandbox.sh("nft list tables"), "");
    // The settings that remain are no record of a network.
    sandbox.sh("with docker luthier down -d data");
}

#[test]
fn root_of_a_user_namespace_on_the_machines_network_removes_its_node() {
    let sandbox = sandbox();
    let log = sandbox.sh("unshare --map-root-user --mount bash -ec '
            mount -t tmpfs none /run
            with all luthier server -d data &>log &
            until grep -q \" is ready\" log; do kill -0 $!; sleep 0.2; done
            with all luthier down -d data'
        cat log");
    assert!(log.contains("CAP_NET_ADMIN on the machine"), "{log}");
}
