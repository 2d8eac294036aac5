//! Restarts and upgrades, from the command line to the settings of the start.

use super::*;
use crate::{
    args::{NetworkKind, record::FILE},
    cli,
    invocation::Invocation,
};
use serde_json::{Value, json};

/// The `node-flags.json` of a directory that 0.1.2 wrote.
const NODE_FLAGS_OF_0_1_2: &str = include_str!("node-flags-v1.json");
const PULL_FLAGS_OF_0_1_1: &str = "disable-default-registry-endpoint=true
private-registry=/dev/null
image-credential-provider-config=/etc/providers.yaml
";

/// Parses the flags of a command and records them, as a start does. Also returns the notes.
fn run(command: &str, dir: &Path, flags: &str) -> (Root, String) {
    let line = format!("luthier {command} -d {} {flags}", dir.display());
    let mut parsed = Invocation::parse(
        line.split_whitespace().map(Into::into).collect(),
        &Default::default(),
    )
    .unwrap();
    let (node, _) = node_of(&mut parsed.cli).unwrap();
    node.record.save(&dir.canonicalize().unwrap());
    (parsed.cli, parsed.notes.join("\n"))
}

fn start(dir: &Path, flags: &str) -> (Server, String) {
    match run("up", dir, flags) {
        (
            Root {
                command: cli::Command::Up(up),
                ..
            },
            notes,
        ) => (up.server, notes),
        other => panic!("{other:?}"),
    }
}

fn agent(dir: &Path, flags: &str) -> (Node, String) {
    let (mut cli, notes) = run("agent", dir, &format!("--config=/dev/null {flags}"));
    (node_of(&mut cli).unwrap().0.clone(), notes)
}

/// Returns a directory of an earlier release with these files.
fn earlier_directory(files: &[(&str, &str)]) -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    for (name, text) in [("id", "0123abcd"), ("id-copy", "0123abcd")]
        .iter()
        .chain(files)
    {
        luthier_env::replace_file(&temp.path().join(name), text.as_bytes()).unwrap();
    }
    temp
}

#[test]
fn flag_of_a_start_is_named_when_it_is_added_changed_or_omitted() {
    for (name, first, second) in [
        ("bind-address", "127.0.0.1", "192.0.2.1"),
        ("anonymous-auth", "false", "true"),
        ("etcd-snapshot-dir", "/a", "/b"),
        ("etcd-snapshot-retention", "50", "60"),
        ("disable", "metrics-server", "local-storage"),
        ("pod-max-pids", "100", "200"),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let notes = |flags: &str| start(temp.path(), flags).1;
        let [first, second] = [first, second].map(|value| format!("--{name}={value}"));

        assert_eq!(notes(&first), "");
        assert_eq!(notes(&first), "");
        assert_eq!(
            notes(&second),
            format!("these flags differ from the last start: {second} (was {first})")
        );
        assert_eq!(
            notes(""),
            format!("these flags of the last start no longer apply: {second}")
        );
        assert_eq!(notes(""), "");
        assert_eq!(
            notes(&first),
            format!("these flags are new since the last start: {first}")
        );
    }
}

#[test]
fn value_is_quoted_in_a_note_but_not_in_the_start_that_keeps_it() {
    let temp = tempfile::tempdir().unwrap();
    let config = temp.path().join("own.yaml");
    fs::write(&config, "cni-conf-dir: /my plugins\nnetwork: cni").unwrap();
    start(temp.path(), &format!("--config={}", config.display()));

    let (server, notes) = start(temp.path(), "");

    assert!(notes.contains("--cni-conf-dir='/my plugins' "), "{notes}");
    assert_eq!(server.node.network.cni_conf_dir, Some("/my plugins".into()));
}

#[test]
fn kept_switch_ends_when_the_file_turns_it_off() {
    let root = Root::command();
    let flags = root.find_subcommand("server").unwrap().get_arguments();
    let switches = flags.filter(|arg| !arg.get_action().takes_values());
    let names = switches.filter_map(Arg::get_long);
    let kept = Vec::from_iter(names.filter(|name| Scope::is_kept(name)));
    assert!(kept.contains(&"disable-firewall-rules"));

    for name in kept {
        let temp = tempfile::tempdir().unwrap();
        let config = temp.path().join("own.yaml");
        fs::write(&config, format!("{name}: false")).unwrap();
        let off = format!("--config={} --forget-flags=mtu", config.display());
        let is_on = |flags: &str| {
            let (server, _) = start(temp.path(), flags);
            server.node.record.flags.contains_key(name)
        };

        assert!(is_on(&format!("{off} --{name}")) && is_on(""), "{name}");
        assert!(!is_on(&off) && !is_on(""), "{name}");
    }
}

#[test]
fn labels_and_taints_that_the_node_keeps_are_not_named_as_ended() {
    let temp = tempfile::tempdir().unwrap();
    let notes = |flags: &str| start(temp.path(), flags).1;
    assert_eq!(notes("--node-label=a=1,b=1 --node-taint=x:NoSchedule"), "");

    let changed = notes("--node-label=a=2 --node-taint=y:NoSchedule");
    let omitted = notes("");

    for (notes, label, taints) in [
        (changed, "b=1", "is y:NoSchedule (was x:NoSchedule), but"),
        (omitted, "a=2", "is none (was y:NoSchedule), but"),
    ] {
        let label = format!("removes them: --node-label={label}\n");
        assert!(notes.contains(&label) && notes.contains(taints), "{notes}");
        assert!(!notes.contains("no longer apply"), "{notes}");
    }
}

#[test]
fn flag_whose_setting_stays_the_same_is_not_named_when_it_is_omitted() {
    for flags in [
        "--https-listen-port=6443",
        "--service-cidr=10.50.0.0/16 --disable=servicelb --disable-network-policy",
        "--node-name=a --cluster-init --defaults=0.1.2",
        "--datastore-endpoint=https://a:2379 --datastore-cafile=/ca.pem",
        "--server=https://a:6443 --token=abc --learner",
    ] {
        let temp = tempfile::tempdir().unwrap();
        start(temp.path(), flags);

        assert_eq!(start(temp.path(), "").1, "", "{flags}");
        assert_eq!(start(temp.path(), flags).1, "", "{flags}");
    }
}

#[test]
fn file_of_a_datastore_ends_when_its_endpoints_are_given_without_it() {
    let temp = tempfile::tempdir().unwrap();
    let endpoint = "--datastore-endpoint=http://a:2379";
    start(
        temp.path(),
        &format!("{endpoint} --datastore-cafile=/ca.pem"),
    );

    let (_, notes) = start(temp.path(), endpoint);

    assert!(
        notes.ends_with("apply: --datastore-cafile=/ca.pem"),
        "{notes}"
    );
}

#[test]
fn secret_is_neither_recorded_nor_named() {
    let temp = tempfile::tempdir().unwrap();
    let flags = "--datastore-user=root:hunter2 --token=hunter2 \
                 --datastore-endpoint=https://root:hunter2,x@a:2379 \
                 --oidc-issuer-url=https://a/?key=hunter2 --oidc-client-id=a";
    start(temp.path(), "");

    let (_, added) = start(temp.path(), flags);
    let record = fs::read_to_string(temp.path().join(FILE)).unwrap();
    let (_, ended) = start(temp.path(), "");

    for text in [added, record, ended] {
        assert!(
            text.contains("datastore-user") && !text.contains("hunter2"),
            "{text}"
        );
    }
}

#[test]
fn agent_keeps_its_servers_and_names_the_end_of_a_departure_from_the_cluster() {
    let temp = tempfile::tempdir().unwrap();
    agent(
        temp.path(),
        "--server=https://a:6443 --disable-network-policy",
    );

    let (node, notes) = agent(temp.path(), "--forget-flags=all");

    assert_eq!(node.record.value("server"), Some("https://a:6443"));
    assert!(
        notes.ends_with("apply: --disable-network-policy"),
        "{notes}"
    );
}

#[test]
fn servers_are_saved_without_the_other_flags_of_a_start_that_has_not_succeeded() {
    let temp = tempfile::tempdir().unwrap();
    agent(temp.path(), "--server=https://a:6443 --max-pods=7");

    record::save_servers(temp.path(), "https://b:6443");

    let (node, _) = agent(temp.path(), "");
    assert_eq!(node.record.value("server"), Some("https://b:6443"));
    assert_eq!(node.max_pods, 7);
}

#[test]
fn server_of_0_1_2_keeps_its_flags_and_names_only_differences_that_are_known() {
    let temp = earlier_directory(&[
        ("node-flags.json", NODE_FLAGS_OF_0_1_2),
        ("snapshot-dir", "/mnt/snapshots"),
        (
            "defaults.json",
            r#"{"origin":"upgraded","release":"0.1.0","version":1}"#,
        ),
    ]);

    let (_, notes) = start(temp.path(), "--bind-address=127.0.0.1");
    assert!(
        notes.contains("apply: --etcd-snapshot-dir=/mnt/snapshots"),
        "{notes}"
    );
    assert!(!notes.contains("bind-address"), "{notes}");

    start(temp.path(), "--forget-flags=mtu");
    let (server, _) = start(temp.path(), "");
    assert_eq!(server.node.network.mtu, None);
    assert_eq!(server.node.max_pods, 57);
    assert_eq!(server.enable_admission_plugins, ["DenyServiceExternalIPs"]);
    assert_eq!(server.proxy_webhooks, Some(false));
}

#[test]
fn kept_flags_survive_a_rollback_to_0_1_2_and_the_next_upgrade() {
    let temp = earlier_directory(&[("node-flags.json", NODE_FLAGS_OF_0_1_2)]);
    let file = temp.path().join("node-flags.json");
    let forgotten = "--forget-flags=mtu,default-local-storage-path";
    start(
        temp.path(),
        &format!("{forgotten} --max-pods=7 --bind-address=127.0.0.1"),
    );

    // That release reads these three fields, and saves no other.
    let found: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let kept = json!({ "enable-admission-plugins": ["DenyServiceExternalIPs"], "max-pods": ["7"] });
    assert_eq!(found["version"], 1);
    assert_eq!(found["flags"], kept);
    let flags = json!({ "max-pods": ["9"] });
    let saved = json!({ "version": 1, "directory": found["directory"], "flags": flags });
    fs::write(&file, saved.to_string()).unwrap();

    let (server, notes) = start(temp.path(), "");
    assert_eq!(server.node.max_pods, 9);
    assert!(server.enable_admission_plugins.is_empty());
    assert!(!notes.contains("bind-address"), "{notes}");
}

#[test]
fn agent_of_0_1_1_keeps_its_servers_and_the_flags_of_its_pulls() {
    let temp = earlier_directory(&[
        ("given-servers", "https://10.9.0.100:6443"),
        ("pull-flags", PULL_FLAGS_OF_0_1_1),
    ]);

    let (_, notes) = agent(temp.path(), "");
    let (node, _) = agent(temp.path(), "");

    assert!(
        notes.contains("apply: --image-credential-provider-config=/etc/"),
        "{notes}"
    );
    assert_eq!(node.record.value("server"), Some("https://10.9.0.100:6443"));
    assert_eq!(node.registry.private_registry, Some("/dev/null".into()));
    assert!(node.registry.disable_default_registry_endpoint);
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
        record::words(&start(dir, "").0.node.record.flags),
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
    assert!(
        notes.contains("--allowed-unsafe-sysctls='net.*'"),
        "{notes}"
    );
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
    assert!(Record::read(temp.path()).is_err());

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
    assert_eq!(
        record::words(&start(dir, "").0.node.record.flags),
        ["--max-pods=7"]
    );
}

#[tokio::test]
async fn keep_lost_voters_reaches_the_builder_and_is_kept() {
    let temp = tempfile::tempdir().unwrap();
    let turns_removal_off = |flags| {
        let builder = luthier_assembly::ControlPlane::builder(luthier_env::Env::real());
        let builder =
            crate::server::with_values(builder, &start(temp.path(), flags).0, &Default::default());
        format!("{:?}", builder.unwrap()).contains("removes_lost_voters: Some(false)")
    };

    assert!(!turns_removal_off(""));
    assert!(turns_removal_off("--keep-lost-voters"));
    assert!(turns_removal_off(""));
    assert!(!turns_removal_off("--forget-flags keep-lost-voters"));
}
