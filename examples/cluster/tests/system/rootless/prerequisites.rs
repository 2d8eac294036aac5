//! The message for each thing that a machine can lack.

use super::{DATA, Workstation};
use crate::wait::{check, eventually};
use luthier_lab::{Daemon, manual::block};

/// Returns a command that runs `command` as the same user, where the kernel refuses any further
/// user namespace. `disguise` runs before it, and may mount over the sysctls.
fn forbidden(disguise: &str, command: &str) -> String {
    format!(
        "unshare --map-current-user --keep-caps --mount sh -ec '
            echo 0 >/proc/sys/user/max_user_namespaces
            {disguise}
            exec setpriv --inh-caps=-all --ambient-caps=-all {command}'"
    )
}

/// Returns a host on which `luthier doctor` does not wait for name servers outside the lab.
fn workstation_without_name_servers() -> Workstation {
    let machine = Workstation::new(&[]);
    let hide = "[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf";
    machine.on_host(0, hide);
    machine
}

/// Returns the report of `luthier doctor`, without its line breaks.
fn report(machine: &Workstation, doctor: &str) -> String {
    let text = machine.as_user(&format!("{doctor} 2>&1 || true"));
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no `{part}` in: {text}");
    }
}

#[test]
fn doctor_names_the_setting_that_forbids_user_namespaces() {
    let machine = workstation_without_name_servers();
    let set = |name: &str, value: u8| {
        format!(
            "mount -t tmpfs none /proc/sys/user; mount -t tmpfs none /proc/sys/kernel
            echo {value} >/proc/sys/kernel/{name}"
        )
    };

    for (disguise, cause, remedy) in [
        (
            String::new(),
            "user.max_user_namespaces is 0",
            "sysctl -w user.max_user_namespaces=",
        ),
        (
            set("unprivileged_userns_clone", 0),
            "unprivileged_userns_clone is 0",
            "_clone=1",
        ),
        (
            set("apparmor_restrict_unprivileged_userns", 1),
            "AppArmor restricts",
            "{ userns, }",
        ),
    ] {
        let text = report(&machine, &forbidden(&disguise, "luthier doctor"));
        assert_has(&text, &["user-namespaces FAILED", cause, remedy]);
    }
}

#[test]
fn node_runs_host_programs_where_user_namespaces_are_forbidden() {
    let machine = Workstation::new(&[]);
    let required = report(
        &machine,
        &forbidden("", &format!("luthier up --rootless -d {DATA}")),
    );
    assert_has(&required, &["luthier: user namespaces are forbidden"]);

    let address = machine.cluster.network.ipv4(0);
    let up = forbidden(
        "",
        &format!("luthier up -d {DATA} --bind-address {address}"),
    );
    let mut command = machine.cluster.user_command();
    command.args(["sh", "-c", &format!("exec {up}")]);
    let up = Daemon::start(command, &machine.path().join("up.log"), "Ctrl-C").unwrap();

    assert_has(
        &up.log(),
        &[
            "sysctl -w user.max_user_namespaces=",
            "images cannot run",
            "host:/bin/sh",
        ],
    );
    machine.sh("kubectl wait --for=create serviceaccount/default");
    machine.run_program("program", "exec sleep 1000");
}

#[test]
fn doctor_names_each_missing_program_and_file() {
    let machine = workstation_without_name_servers();
    let doctor = || report(&machine, &block("rootless").lines()[0]);
    let good = doctor();
    assert_has(
        &good,
        &["delegation FAILED", "limits of pods are not enforced"],
    );
    for check in [
        "root",
        "user-namespaces",
        "subordinate-ids",
        "gateway",
        "nft",
    ] {
        assert!(!good.contains(&format!("{check} FAILED")), "{good}");
    }

    let unmapped = report(&machine, "setpriv --no-new-privs luthier doctor");
    assert_has(
        &unmapped,
        &["subordinate-ids FAILED", "cannot be mapped", "no_new_privs"],
    );

    machine.on_host(0, "chmod 600 /dev/net/tun");
    machine.hide("newuidmap");
    assert_has(
        &doctor(),
        &[
            "chmod 666 /dev/net/tun",
            "Remedy: install the package uidmap",
        ],
    );

    machine.on_host(0, "echo other:100000:65536 | tee /etc/subuid >/etc/subgid");
    machine.hide("pasta slirp4netns nft");
    let remedies = [
        "usermod --add-subuids 165536-231071 --add-subgids 165536-231071 dev",
        "install the package passt or slirp4netns",
        "install the package nftables",
    ];
    assert_has(&doctor(), &remedies);
}

#[test]
fn node_with_one_id_no_cgroup_and_no_gateway_runs_pods_and_says_what_it_lacks() {
    let mut machine = Workstation::new(&[]);
    machine.on_host(0, "truncate -s 0 /etc/subuid /etc/subgid");
    machine.hide("pasta slirp4netns");
    machine.start(&[]);

    let notes = [
        "only one ID is mapped",
        "are not enforced",
        "passt or slirp4netns",
    ];
    assert_has(&machine.cluster.log(0), &notes);
    assert_has(
        &machine.condition("PodEgressUnavailable"),
        &["passt or slirp4netns"],
    );
    assert_has(
        &machine.condition("RuntimeLimited"),
        &["not enforced", "subordinate IDs"],
    );

    machine.sh("kubectl create service loadbalancer web --tcp 443
                kubectl create ingress web --rule '/*=web:443'");
    let container =
        "resources: {limits: {memory: 64Mi}}, ports: [{containerPort: 80, hostPort: 80}],";
    machine.run_pod("limited", "", container);
    eventually("the pod has a warning", || {
        let events = machine.sh("kubectl events --for pod/limited --types Warning");
        check(events, |text| text.contains("RuntimeLimited"))
    });
    for (object, remedy) in [
        ("pod/limited", "ip_unprivileged_port_start=80"),
        ("service/web", "ip_unprivileged_port_start=443"),
        ("ingress/web", "install an Ingress controller"),
    ] {
        eventually(remedy, || {
            let events = machine.sh(&format!("kubectl events --for {object} --types Warning"));
            check(events, |text| text.contains(remedy))
        });
    }
    eventually("the condition covers both ports", || {
        check(machine.condition("HostPortsUnavailable"), |text| {
            text.contains("Service default/web") && text.contains("port_start=80")
        })
    });
    assert_has(&machine.sh("luthier status -v"), &["ingress default/web: "]);

    machine.sh(r#"kubectl run other --image=busybox --overrides='{"spec": {"securityContext": {"runAsUser": 7}}}'
        kubectl wait --for=jsonpath={.status.phase}=Failed pod/other"#);
    assert_has(
        &machine.field("pod/other", "{.status.message}"),
        &["runAsUser 7", "/etc/subuid"],
    );

    machine.apply("{apiVersion: v1, kind: Node, metadata: {name: second}}");
    assert_has(
        &machine.condition("PodNetworkIsolated"),
        &["cannot reach each other"],
    );
}

#[test]
fn agent_cannot_be_asked_for_containers_without_root() {
    let machine = Workstation::new(&[]);

    let text = report(
        &machine,
        "luthier agent --rootless --server https://127.0.0.1:6443",
    );

    assert_has(
        &text,
        &["--rootless cannot work", "only on a single server"],
    );
    assert_eq!(machine.as_user("ls"), "");
}
