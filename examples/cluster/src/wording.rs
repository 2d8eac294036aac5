//! The translation of the library's messages, which name its methods, to flags and commands.
//!
//! It works on text, because messages also arrive through sockets, and end in logs, health checks
//! and conditions. Rows apply in order, so a text precedes its parts.

/// Returns `message` in the terms of the command line. A second translation changes nothing.
pub(crate) fn translate(message: String) -> String {
    let rows = PHRASES.iter().chain(NAMES);
    rows.fold(translate_parts(message), apply)
}

/// Translates only the remedies in [`PARTS`]. It is safe for any text, such as a line of the log.
pub(crate) fn translate_parts(text: String) -> String {
    PARTS.iter().fold(text, apply)
}

/// Returns the translation of `error` and its causes.
pub(crate) fn message(error: &luthier::Error) -> String {
    translate(luthier::env::error_chain(error))
}

/// The remedies of the crates below the assembly, which log and report without a function for
/// rewording. Rows apply to whole log records, so each is too specific to match another text, and
/// has no character that JSON escapes.
#[rustfmt::skip]
const PARTS: &[(&str, &str)] = &[
    ("record the new address of member {} as `", "run `luthier member update {} "),
    ("takes the IDs once its namespaces are destroyed", "takes the IDs after `luthier down`"),
    ("start the node without its Service proxy", "start the node with --disable-kube-proxy"),
    ("choose them with `with_node_port_addresses`", "choose them with --nodeport-addresses"),
    ("`with_anonymous_auth`", "--anonymous-auth"),
    ("the URL in `Oidc::new`", "--oidc-issuer-url"),
    ("the client ID in `Oidc::new`", "--oidc-client-id"),
    ("`Oidc::with_ca_file`", "--oidc-ca-file"),
    ("`Oidc::with_username_claim`", "--oidc-username-claim"),
    ("`Oidc::with_required_claim`", "--oidc-required-claim"),
    ("`Oidc::with_signing_algorithms`", "--oidc-signing-algs"),
];

/// Pieces of sentences that change as a whole. `{}` stands for a value, which is kept.
#[rustfmt::skip]
const PHRASES: &[(&str, &str)] = &[
    // The wording of whole remedies.
    (
        "restore a `Backup` or a `Snapshot` into `{}`",
        "run `luthier backup restore BACKUP --data-dir {}`, or pick a file from `luthier snapshot \
         list` and run `luthier snapshot restore FILE --data-dir {} --bump-revision 1000000000`",
    ),
    (
        "To rejoin, move {} away and start with `join` and the token of a new invitation",
        "To rejoin, move {} away and start with the flags that `luthier member add` or `etcdctl \
         member add` prints",
    ),
    (
        "`join` and the token of a new invitation",
        "the flags that `luthier member add` prints on another server",
    ),
    (
        "call `invite_server` on a server that keeps its store in its data directory",
        "run `luthier member add` on a server that uses --store raft",
    ),
    ("call `invite_server`", "run `luthier member add`"),
    ("`invite_server` on that server", "`luthier member add` on that server"),
    ("call `Members::update` for member {} with `", "run `luthier member update {} "),
    (
        "first stop that server",
        "stop that server first. `luthier status` shows the health of one that runs",
    ),
    (
        "it is this process, so stop its other user, or give a control plane and a worker clones \
         of one `DataDir`",
        "stop it, or choose another directory with --data-dir",
    ),
    ("choose another `DataDir`", "choose another directory with --data-dir"),
    ("not a directory: expected the node's", "not a directory: set --data-dir to the node's"),
    ("purge that node", "run `luthier down` for that node"),
    ("remove `with_standard_paths`", "pass --standard-paths=false"),
    ("Remove the call, or add", "Remove the flag, or add"),
    ("remove the option", "remove the flag"),
    // Datastores.
    (
        "the builder selects another datastore. Remove that call",
        "the flags select another datastore. Remove them",
    ),
    ("pass that store to `with_store`", "run that program"),
    ("pass it to `with_datastore`", "pass its --datastore-endpoint"),
    ("an https endpoint of etcd requires", "--datastore-endpoint: https requires"),
    ("cannot connect to etcd: ", "--datastore-endpoint: "),
    ("Correct the endpoints", "Correct --datastore-endpoint"),
    ("`with_snapshots` requires the Raft store", "the --etcd-snapshot flags require --store raft"),
    ("` requires the Raft store", "` requires --store raft"),
    ("the count of `bump_revision`", "--bump-revision"),
    // One method that stands for several flags.
    ("`listen` on `[::]`", "pass --bind-address ::"),
    ("machine: choose another with `listen`", "machine: choose another with --bind-address"),
    ("another address in `listen`, or an unspecified one", "another --bind-address or none"),
    ("with `listen`", "with --https-listen-port"),
    ("https requires `with_tls`", "https requires --cert-file and --key-file"),
    (
        "a peer URL requires `EtcdPeers::with_tls`",
        "--listen-peer-urls requires --peer-cert-file, --peer-key-file and \
         --peer-trusted-ca-file",
    ),
    ("the certificate of `EtcdPeers::with_tls`", "--peer-cert-file"),
    ("the CA of `EtcdPeers::with_tls`", "--peer-trusted-ca-file"),
    // Other ways to name a setting.
    ("invalid controller options: ", "--controllers: "),
    ("cannot join the cluster at ", "--server "),
    ("`join` requires", "--server requires"),
    ("in its `join` URL", "in its --server"),
    ("port in `with_peer_port`", "--peer-port"),
    ("`with_name` or `local_worker`", "--node-name"),
    ("keep the name with `with_name`", "keep the name with --node-name"),
    (
        "the node's address {} is not an address of this machine: logs",
        "--node-ip {} is not an address of this machine: logs",
    ),
    ("a runtime with `NetworkOwner::Agent`, or `RuntimeKind::Oci`", "--runtime oci"),
];

/// The flag or command for each item of the library that a message names.
#[rustfmt::skip]
const NAMES: &[(&str, &str)] = &[
    // Servers.
    ("call `with_changed_setting", "pass `with_changed_setting"),
    ("`with_changed_setting(Setting::ServiceCidr)`", "--change-setting service-cidr"),
    (
        "`with_changed_setting(Setting::ServiceNodePortRange)`",
        "--change-setting service-node-port-range",
    ),
    ("`with_changed_setting(Setting::ClusterCidr)`", "--change-setting cluster-cidr"),
    ("`with_changed_setting(Setting::ClusterDomain)`", "--change-setting cluster-domain"),
    ("`with_changed_setting(Setting::Keys)`", "--change-setting keys"),
    ("`with_changed_setting(Setting::Datastore)`", "--change-setting datastore"),
    ("`with_changed_setting(Setting::Network)`", "--change-setting network"),
    ("`with_changed_setting(Setting::History)`", "--change-setting history"),
    ("`with_service_cidr`", "--service-cidr"),
    ("`with_service_node_port_range`", "--service-node-port-range"),
    ("`with_cluster_cidr`", "--cluster-cidr"),
    ("`with_cluster_domain`", "--cluster-domain"),
    ("`with_tls_san`", "--tls-san"),
    ("`with_token`", "--token"),
    ("`with_node_ip`", "--node-ip"),
    ("`with_node_external_ip`", "--node-external-ip"),
    ("`with_advertise_address`", "--advertise-address"),
    ("`with_peer_port`", "--peer-port"),
    ("`with_cluster_init`", "--cluster-init"),
    ("`data_dir`", "--data-dir"),
    ("`cluster_cidrs`", "--cluster-cidr"),
    ("`signing_data_dir`", "--signing-data-dir"),
    ("`Datastore::Raft`", "--store raft"),
    ("`with_datastore`", "--datastore-endpoint"),
    ("`with_ca_file`", "--datastore-cafile"),
    ("`with_client_certificate`", "--datastore-certfile"),
    ("`with_quota_bytes`", "--quota-backend-bytes"),
    ("`with_cron`", "--etcd-snapshot-schedule-cron"),
    ("`with_dir`", "--etcd-snapshot-dir"),
    // The cluster's network.
    ("`ClusterNetwork::with_dns`", "--cluster-dns"),
    ("`ClusterNetwork::with_overlay`", "--flannel-backend"),
    ("`ClusterNetwork::without_service_proxy`", "--disable-kube-proxy"),
    ("`ClusterNetwork::without_network_policy`", "--disable-network-policy"),
    ("`ClusterNetwork::without_load_balancers`", "--disable servicelb"),
    ("`ClusterNetwork::with_load_balancer_pool`", "--load-balancer-pool"),
    ("`ClusterNetwork::with_virtual_ip`", "--virtual-ip"),
    // Nodes.
    ("`with_address`", "--node-ip"),
    ("`with_secondary_address`", "--node-ip"),
    ("`with_external_address`", "--node-external-ip"),
    ("`with_kubelet_port`", "--kubelet-port"),
    ("`with_local_storage_path`", "--default-local-storage-path"),
    ("`with_node_port_addresses`", "--nodeport-addresses"),
    ("`without_service_proxy`", "--disable-kube-proxy"),
    ("`DataDir::set_defaults`", "--defaults"),
    ("`without_firewall_rules`", "--disable-firewall-rules"),
    ("`NetworkKind::Ptp`", "--network ptp"),
    ("`NetworkKind::Host`", "--network none"),
    ("`NetworkKind::Bridge`", "--network bridge"),
    ("`NetworkKind::Macvlan`", "--network macvlan"),
    ("`NetworkKind::Cni`", "--network cni"),
    ("`with_pause_image`", "--pause-image"),
    ("`with_mtu`", "--mtu"),
    ("`with_cni_conf_dir`", "--cni-conf-dir"),
    ("`with_cni_bin_dir`", "--cni-bin-dir"),
    ("`with_cni_timeout`", "--cni-timeout"),
    // `luthier etcd`.
    ("`EtcdBuilder::listen`", "--listen-client-urls"),
    ("`listen_metrics`", "--listen-metrics-urls"),
    ("`with_tls`", "--cert-file"),
    ("`with_client_ca`", "--trusted-ca-file"),
    ("`EtcdPeers::new`", "--listen-peer-urls"),
    ("`EtcdPeers::with_client_certificate`", "--peer-client-cert-file"),
    ("`with_advertised_url`", "--initial-advertise-peer-urls"),
    ("`with_member`", "--initial-cluster"),
    // Commands.
    ("`Backup::without_pause`", "--no-pause"),
    ("`Backup::without_volumes`", "--skip-volumes"),
    ("`Backup::save`", "`luthier backup save`"),
    ("`ControlPlane::join_token`", "`luthier token create`"),
    ("`Images::list`", "`luthier image list`"),
    ("`Members::list`", "`luthier member list`"),
    ("`Worker::purge`", "`luthier down`"),
];

fn apply(text: String, &(from, to): &(&str, &str)) -> String {
    let Some((opening, closing)) = from.split_once("{}") else {
        return text.replace(from, to);
    };
    let found = text.split_once(opening).and_then(|(before, rest)| {
        let (value, after) = rest.split_once(closing)?;
        Some(format!("{before}{}{after}", to.replace("{}", value)))
    });
    found.unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::Path};

    fn library() -> String {
        sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../core/assembly/src"))
    }

    /// Returns the code of the crates below the assembly whose messages have remedies.
    fn parts() -> String {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let directories = [
            "core/apiserver/src/api",
            "net/kube/src",
            "runtime/oci/src",
            "runtime/rootless/src",
            "store/raft/src",
        ];
        directories.map(|path| sources(&root.join(path))).concat()
    }

    /// Returns the code below `directory` without tests and comments, with each string literal on
    /// one line.
    fn sources(directory: &Path) -> String {
        let mut all = String::new();
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                all += &sources(&path);
            } else if !path.to_string_lossy().ends_with("tests.rs") {
                let text = fs::read_to_string(path).unwrap();
                let lines = text.lines().take_while(|line| *line != "mod tests {");
                for line in lines.map(str::trim_start) {
                    match line.strip_suffix('\\') {
                        Some(continued) => all += continued,
                        None if line.starts_with("//") => {}
                        None => all.extend([line, "\n"]),
                    }
                }
            }
        }
        all
    }

    #[test]
    fn every_row_matches_a_text_of_the_library() {
        let library = library();

        let pieces = PHRASES.iter().flat_map(|(from, _)| from.split("{}"));
        // Some names are put together at run time.
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let words = NAMES.iter().flat_map(|(from, _)| from.split(is_separator));
        for text in pieces.chain(words) {
            assert!(library.contains(text), "no message has {text:?}");
        }

        let parts = parts();
        for text in PARTS.iter().flat_map(|(from, _)| from.split("{}")) {
            assert!(parts.contains(text), "no message has {text:?}");
        }
    }

    #[test]
    fn library_names_no_flag_and_no_command() {
        let library = library();

        let names = NAMES.iter().map(|(_, to)| *to);
        let flags = names.filter(|to| to.starts_with("--"));
        for text in flags.chain(["--server", "--bind-address", "--node-name", "`luthier "]) {
            assert!(!library.contains(text), "a message has {text:?}");
        }

        // These crates run programs that have flags of the same names, such as pasta's `--mtu`.
        let parts = parts();
        let rows = PARTS.iter().filter_map(|(_, to)| to.rsplit(' ').next());
        for text in rows.filter(|word| word.starts_with("--")) {
            assert!(!parts.contains(text), "a message has {text:?}");
        }
        assert!(!parts.contains("`luthier "), "a message has a command");
    }

    #[test]
    fn second_translation_changes_nothing() {
        for (from, _) in PHRASES.iter().chain(NAMES).chain(PARTS) {
            let once = translate((*from).to_owned());
            assert_ne!(once, *from);
            assert_eq!(translate(once.clone()), once);
        }
    }

    #[test]
    fn value_inside_a_phrase_is_kept() {
        let message = "Or restore a `Backup` or a `Snapshot` into `/my data`. Then `Worker::purge`";
        let translated = translate(message.to_owned());

        assert!(
            translated.starts_with("Or run `luthier backup restore BACKUP --data-dir /my data`")
        );
        assert!(translated.ends_with("/my data --bump-revision 1000000000`. Then `luthier down`"));
    }

    #[test]
    fn remedies_name_flags_and_commands() {
        for (library, expected) in [
            (
                "call `Members::update` for member 1f with `192.0.2.7:2380` on one of them",
                "run `luthier member update 1f 192.0.2.7:2380` on one of them",
            ),
            (
                "start it once with `with_changed_setting(Setting::History)`",
                "start it once with --change-setting history",
            ),
            (
                "call `with_changed_setting(Setting::Datastore)` once",
                "pass --change-setting datastore once",
            ),
            (
                "keep the name with `with_name` n1",
                "keep the name with --node-name n1",
            ),
            (
                "make a new one with `ControlPlane::join_token`",
                "make a new one with `luthier token create`",
            ),
            (
                "restart the server with another address in `listen`, or an unspecified one",
                "restart the server with another --bind-address or none",
            ),
        ] {
            assert_eq!(translate(library.to_owned()), expected);
        }
    }

    #[test]
    fn log_record_changes_only_in_its_remedy() {
        let record = |remedy: &str| format!("remove the option: {remedy} on another server\n");
        let logged = record("record the new address of member 1f as `192.0.2.7:2380`");

        let expected = record("run `luthier member update 1f 192.0.2.7:2380`");
        assert_eq!(translate_parts(logged), expected);
    }

    #[test]
    fn cause_of_an_error_is_translated() {
        let dir = tempfile::tempdir().unwrap();
        let _held = luthier::DataDir::open(dir.path()).unwrap();
        let error = luthier::DataDir::open(dir.path()).unwrap_err();
        let error = error.with_source(std::io::Error::other("check `with_tls_san`"));

        let text = message(&error);
        let ending = "choose another directory with --data-dir: check --tls-san";
        assert!(text.ends_with(ending), "{text}");
    }
}
