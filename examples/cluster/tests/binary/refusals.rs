//! The errors of commands that cannot succeed.

use crate::workdir::{Workdir, error_of};
use luthier_lab::output;
use std::{fs::File, net::TcpListener};

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no `{part}` in:\n{text}");
    }
}

#[test]
fn commands_without_a_cluster_name_the_way_to_one() {
    let dir = Workdir::new();
    dir.file("agent/id", "0123abcd");
    let without_kubectl = dir.fails("kubectl version");
    assert_has(&without_kubectl, &["kubectl is not on PATH", "https://"]);

    // Without a cluster, kubectl is looked for but not started.
    dir.file("bin/kubectl", "");
    for command in ["status", "token list", "member list", "kubectl get pods"] {
        assert_has(&dir.fails(command), &["no cluster found", "`luthier up`"]);
    }
    for (command, expected) in [
        ("status -d agent", "belongs to an agent"),
        ("member add", "no server is running"),
        ("snapshot list", "not a Luthier data directory"),
        ("snapshot list --dir absent", "absent: No such"),
    ] {
        assert_has(&dir.fails(command), &[expected]);
    }
}

#[test]
fn mistyped_signing_directory_is_refused_and_not_created() {
    let dir = Workdir::new();
    let refusal = dir.fails("controllers --signing-data-dir mistyped");
    assert_has(&refusal, &["mistyped/pki/authority.pem"]);
    assert!(!dir.path().join("mistyped").exists());
}

#[test]
fn unusable_manifest_port_or_script_fails_the_start_and_is_named() {
    let dir = Workdir::new();
    dir.file("broken/tune.yaml", "kind: [");
    dir.file("overlay/kustomization.yaml", "namePrefix: a-");
    dir.file("chart/Chart.yaml", "name: a");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = format!("--port {}", taken.local_addr().unwrap().port());
    for (flags, expected) in [
        ("--api-only -f broken", "broken/tune.yaml"),
        ("--api-only -f absent", "absent"),
        (
            "--api-only -f overlay",
            "kubectl is not on PATH, and the field \"namePrefix\" needs it",
        ),
        ("--api-only -f chart", "helm is not on PATH"),
        (&port, "in use"),
        ("--image db,sleep", "unknown step `sleep`"),
        ("--api-only --nodes 2", "cannot be used with"),
    ] {
        let mut server = dir.luthier(&format!("test-server {flags}"));
        server.stdout(File::create(dir.path().join("printed")).unwrap());
        let error = error_of(&mut server);
        assert!(error.contains(expected), "{flags}: {error}");
        assert_eq!(dir.read("printed"), "");
    }
}

#[test]
fn api_server_flag_that_cannot_be_enforced_fails_the_start_and_is_named() {
    let dir = Workdir::new();
    output(&mut dir.luthier("envtest assets")).unwrap();
    let api_server = dir.path().join("assets/kube-apiserver");
    for (flag, expected) in [
        ("--allow-privileged=false", "--allow-privileged"),
        ("--insecure-port=8080", "--insecure-port"),
        ("--tls-min-version=VersionTLS13", "--tls-min-version"),
        ("--authorization-mode=Node", "expected RBAC"),
        ("--authorization-mode=Webhook,RBAC", "the last mode"),
        ("--authorization-mode=RBAC,Webhook", "require each other"),
        (
            "--enable-admission-plugins=AlwaysDeny",
            "no plugin AlwaysDeny",
        ),
        ("--disable-admission-plugins=Typo", "unknown plugin"),
        (
            "--feature-gates=SidecarContainers=false",
            "SidecarContainers=false",
        ),
        ("--feature-gates=AllAlpha=true", "AllAlpha=true"),
        ("--feature-gates=Typo=true", "no such gate"),
        ("--token-auth-file=absent.csv", "absent.csv"),
        ("", "absent/apiserver.crt"),
    ] {
        let common = "--etcd-servers=http://127.0.0.1:0 --cert-dir=absent";
        let error = error_of(&mut dir.command(&api_server, &format!("{common} {flag}")));
        assert!(error.contains(expected), "{flag}: {error}");
    }

    dir.file("real/etcd", "a program");
    let error = dir.fails("envtest real");
    assert!(error.contains("real/etcd: this is not a link"), "{error}");
}

#[test]
fn invalid_peer_flags_are_rejected_with_the_reason() {
    let dir = Workdir::new();
    for (flags, why) in [
        (
            "http://127.0.0.1:2380 --initial-cluster a=http://a:1,b=http://b:1",
            "always use TLS",
        ),
        ("https://127.0.0.1:2380", "requires --peer-cert-file"),
        ("https://0.0.0.0:2380", "--initial-advertise-peer-urls"),
        (
            "https://127.0.0.1:2380 --initial-cluster a",
            "expected name=URL",
        ),
        (
            "https://127.0.0.1:2380 --initial-cluster a=https://a:1",
            "this member is missing",
        ),
    ] {
        let etcd = "etcd --listen-client-urls http://127.0.0.1:0 --listen-peer-urls";
        assert_has(&dir.fails(&format!("{etcd} {flags}")), &[why]);
    }
}

#[test]
fn data_directory_of_a_program_with_own_parts_is_not_started_without_them() {
    let dir = Workdir::new();
    dir.file("data/id", "0000002a");
    dir.file("data/lock", "");
    let record = r#"{ "version": 1, "directory": "/data", "flags": {}, "program": "acme" }"#;
    dir.file("data/node-flags.json", record);

    for command in ["up", "server", "agent --server https://127.0.0.1:1"] {
        let error = dir.fails(&format!("{command} -d data"));
        assert!(error.contains("was last run by acme"), "{command}: {error}");
    }
}
