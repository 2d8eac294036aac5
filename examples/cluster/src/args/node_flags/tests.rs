//! Restarts and upgrades, from the command line to the settings of the start.

use super::*;
use crate::{
    args::{NetworkKind, Server},
    cli,
    invocation::Invocation,
};

/// Parses the flags of `luthier up` and records them, as a start does. Also returns the notes.
fn start(dir: &Path, flags: &str) -> (Server, String) {
    let line = format!("luthier up -d {} {flags}", dir.display());
    let parsed = Invocation::parse(line.split_whitespace().map(Into::into).collect()).unwrap();
    let cli::Command::Up(up) = parsed.cli.command else {
        panic!("{line}");
    };
    up.server.node.flags.save(&dir.canonicalize().unwrap());
    (up.server, parsed.notes.join("\n"))
}

#[test]
fn omitted_flags_are_kept_until_they_are_replaced_or_forgotten() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    start(
        dir,
        "--network cni --cni-bin-dir a,b --disable-firewall-rules",
    );
    start(
        dir,
        "--host-programs=false --kubelet-arg pod-manifest-path=/pods",
    );

    let (Server { node, .. }, notes) = start(dir, "");
    assert_eq!(node.network.network, Some(NetworkKind::Cni));
    assert_eq!(
        node.network.cni_bin_dir,
        ["a", "b"].map(|name| path::absolute(name).unwrap())
    );
    assert!(node.network.disable_firewall_rules && !node.host_programs);
    assert_eq!(node.kubelet.value("pod-manifest-path"), Some("/pods"));
    assert!(notes.contains("--network=cni"), "{notes}");

    start(
        dir,
        "--network ptp --forget-flags host-programs,pod-manifest-path",
    );
    assert_eq!(
        start(dir, "").0.node.flags.words(),
        ["--disable-firewall-rules", "--network=ptp"]
    );
}

#[test]
fn flag_that_is_harmless_to_omit_or_that_the_next_start_rules_out_is_not_kept() {
    for (first, second) in [
        ("--eviction-hard=memory.available<99%", ""),
        ("--rootless", "--cluster-init"),
        ("--network=cni --cni-conf-dir=/a", "--forget-flags=network"),
        ("--container-runtime-endpoint=/a --cni-bin-dir=/b", ""),
        (
            "--network=bridge --host-programs=false",
            "--runtime=process",
        ),
        ("--network=macvlan", "--flannel-backend=wireguard-native"),
        ("--mtu=1400", "--network=none"),
        ("--nodeport-addresses=primary", "--disable-kube-proxy"),
        ("--disable-default-registry-endpoint", "--docker"),
    ] {
        let temp = tempfile::tempdir().unwrap();
        start(temp.path(), first);

        let (_, notes) = start(temp.path(), second);

        assert!(!notes.contains("kept"), "{first}, then {second}: {notes}");
    }
}

#[test]
fn omitted_flag_ends_once_its_file_is_gone() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("resolv.conf");
    fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
    start(temp.path(), &format!("--resolv-conf={}", file.display()));
    fs::remove_file(file).unwrap();

    let (_, notes) = start(temp.path(), "");

    assert!(notes.contains("no longer apply: --resolv-conf"), "{notes}");
}

#[test]
fn omitted_permission_ends_with_a_note() {
    let temp = tempfile::tempdir().unwrap();
    start(temp.path(), "--allowed-unsafe-sysctls net.*");

    let (server, notes) = start(temp.path(), "");

    assert!(server.node.allowed_unsafe_sysctls.is_empty());
    assert!(notes.contains("--allowed-unsafe-sysctls=net.*"), "{notes}");
}

#[test]
fn path_inside_the_directory_follows_a_copy() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [original, copy] = dirs
        .each_ref()
        .map(|dir| dir.path().canonicalize().unwrap());
    start(
        &original,
        &format!(
            "--default-local-storage-path {}/volumes",
            original.display()
        ),
    );
    fs::copy(original.join(FILE), copy.join(FILE)).unwrap();

    let storage = start(&copy, "").0.node.storage;

    assert_eq!(
        storage.default_local_storage_path,
        Some(copy.join("volumes"))
    );
}

#[test]
fn damaged_record_is_refused_until_all_flags_are_forgotten() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join(FILE), "{").unwrap();
    assert!(NodeFlags::read(temp.path(), &[]).is_err());

    start(temp.path(), "--forget-flags all --max-pods 7");
    assert_eq!(start(temp.path(), "").0.node.max_pods, 7);
}

#[test]
fn directory_of_0_1_0_gets_no_user_namespace_proxy_or_fixed_limits() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("id"), "0123abcd").unwrap();

    let (old, _) = start(temp.path(), "");
    assert_eq!(old.node.rootless, Some(false));
    assert_eq!(old.node.inherit_limits, Some(true));
    assert_eq!(old.proxy_webhooks, Some(false));
    assert!(!old.node.standard_paths);

    let (new, _) = start(temp.path(), "--defaults 0.1.1");
    assert_eq!(new.node.rootless, None);
    assert_eq!(new.node.inherit_limits, None);
    assert_eq!(new.proxy_webhooks, None);
    assert!(new.node.standard_paths);
}

#[test]
fn store_in_memory_ignores_cluster_init_with_a_note() {
    let temp = tempfile::tempdir().unwrap();

    let (server, notes) = start(temp.path(), "--store memory --cluster-init");

    assert!(!server.clustering.cluster_init);
    assert!(notes.contains("cannot be replicated"), "{notes}");
}

#[test]
fn admission_plugins_are_kept_with_and_without_a_node() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    start(dir, "--max-pods 7");
    start(
        dir,
        "--disable-agent --enable-admission-plugins PodSecurity,DenyServiceExternalIPs",
    );

    for flags in ["--disable-agent", ""] {
        let plugins = start(dir, flags).0.enable_admission_plugins;
        assert_eq!(plugins, ["PodSecurity", "DenyServiceExternalIPs"]);
    }

    start(
        dir,
        "--disable-agent --forget-flags enable-admission-plugins",
    );
    assert_eq!(start(dir, "").0.node.flags.words(), ["--max-pods=7"]);
}
