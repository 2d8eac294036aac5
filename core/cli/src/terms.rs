//! The flag or command for each setting and operation that the library's messages name.

use luthier_apiserver as apiserver;
use luthier_assembly::terms::*;
use luthier_env::Term;
use luthier_net_kube as net_kube;
use luthier_rootless as rootless;
use luthier_store_raft as store_raft;

/// Makes all later messages of this process name flags and commands.
pub(crate) fn install() {
    luthier_env::set_term_texts(TEXTS);
}

/// Returns the name of the flag that stands for `term` in the table, if one does.
pub(crate) fn flag_of(term: Term) -> Option<&'static str> {
    let (_, text) = TEXTS.iter().find(|(own, _)| *own == term)?;
    text.split([' ', '`', ',', ':', '='])
        .find_map(|word| word.strip_prefix("--"))
}

#[rustfmt::skip]
const TEXTS: &[(Term, &str)] = &[
    // The data directory.
    (CHOOSE_DATA_DIR, "choose another directory with --data-dir"),
    (DATA_DIR, "--data-dir"),
    (NODE_DATA_DIR, "set --data-dir to the node's data directory"),
    (SET_DEFAULTS, "--defaults"),
    (SHARE_DATA_DIR, "stop it, or choose another directory with --data-dir"),

    // A server's addresses.
    (ADVERTISE_ADDRESS, "--advertise-address"),
    (LISTEN_ADDRESS, "--bind-address"),
    (LISTEN_ON_IPV6, "pass --bind-address ::"),
    (LISTEN_PORT, "--https-listen-port"),
    (NODE_EXTERNAL_IP, "--node-external-ip"),
    (NODE_IP, "--node-ip"),
    (OTHER_LISTEN_ADDRESS, "another --bind-address or none"),
    (TLS_SAN, "--tls-san"),

    // Joining and members.
    (CALL_INVITE_SERVER, "run `luthier member add`"),
    (CLUSTER_INIT, "--cluster-init"),
    (CREATE_MEMBER_LIST, "run `luthier member add` on a server that uses --store raft"),
    (CREATE_TOKEN, "`luthier token create`"),
    (INVITE_SERVER, "`luthier member add`"),
    (JOIN, "--server"),
    (JOIN_BY_INVITATION, "the flags that `luthier member add` prints on another server"),
    (JOIN_URL, "--server"),
    (LIST_MEMBERS, "`luthier member list`"),
    (OTHER_PEER_PORT, "another --peer-port"),
    (PEER_PORT, "--peer-port"),
    (REJOIN, "the flags that `luthier member add` or `etcdctl member add` prints"),
    (TOKEN, "--token"),
    (UNUSABLE_SERVER, "--server"),
    (UPDATE_MEMBER, "run `luthier member update {0} {1}`"),

    // Datastores.
    (DATASTORE, "--datastore-endpoint"),
    (DATASTORE_CA, "--datastore-cafile"),
    (DATASTORE_CERTIFICATE, "--datastore-certfile"),
    (DATASTORE_ENDPOINTS, "--datastore-endpoint"),
    (DATASTORE_MEMORY, "--store memory"),
    (DATASTORE_RAFT, "--store raft"),
    (HTTPS_ENDPOINT, "--datastore-endpoint: https"),
    (PASS_DATASTORE, "pass its --datastore-endpoint"),
    (PASS_STORE, "run that program"),
    (QUOTA_BYTES, "--quota-backend-bytes"),
    (RAFT_STORE, "--store raft"),
    (REMOVE_DATASTORE, "{0} selects another datastore. Leave it out"),
    (UNUSABLE_ENDPOINTS, "--datastore-endpoint"),

    // Backups and snapshots.
    (BUMP_REVISION, "--bump-revision"),
    (RESTORE, "run `luthier backup restore BACKUP --data-dir {1}`, or pick a file \
        from `luthier snapshot list --data-dir {1}` and run `luthier snapshot restore FILE \
        --data-dir {1} --bump-revision 1000000000`"),
    (SAVE_BACKUP, "`luthier backup save`"),
    (SNAPSHOTS_REQUIRE_RAFT, "the --etcd-snapshot flags require --store raft"),
    (SNAPSHOT_CRON, "--etcd-snapshot-schedule-cron"),
    (SNAPSHOT_DIR, "--etcd-snapshot-dir"),
    (STOP_SERVER, "stop that server first. `luthier status` shows the health of one that \
        runs"),
    (WITH_MISSING_VOLUMES, "--allow-incomplete"),
    (WITHOUT_PAUSE, "--no-pause"),
    (WITHOUT_VOLUMES, "--skip-volumes"),

    // Changes of recorded settings.
    (CHANGE_CLUSTER_CIDR, "--change-setting cluster-cidr"),
    (CHANGE_CLUSTER_DOMAIN, "--change-setting cluster-domain"),
    (CHANGE_DATASTORE, "--change-setting datastore"),
    (CHANGE_HISTORY, "--change-setting history"),
    (CHANGE_KEYS, "--change-setting keys"),
    (CHANGE_NETWORK, "--change-setting network"),
    (CHANGE_SERVICE_CIDR, "--change-setting service-cidr"),
    (CHANGE_SERVICE_NODE_PORT_RANGE, "--change-setting service-node-port-range"),
    (REMOVE_SETTING, "Remove the flag"),

    // Networks.
    (CLUSTER_CIDR, "--cluster-cidr"),
    (CLUSTER_DNS, "--cluster-dns"),
    (CLUSTER_DOMAIN, "--cluster-domain"),
    (CNI_BIN_DIR, "--cni-bin-dir"),
    (CNI_CONF_DIR, "--cni-conf-dir"),
    (CNI_TIMEOUT, "--cni-timeout"),
    (LOAD_BALANCER_POOL, "--load-balancer-pool"),
    (MTU, "--mtu"),
    (NETWORK_BRIDGE, "--network bridge"),
    (NETWORK_CNI, "--network cni"),
    (NETWORK_HOST, "--network none"),
    (NETWORK_MACVLAN, "--network macvlan"),
    (NETWORK_PTP, "--network ptp"),
    (NODE_MASK_V4, "--node-cidr-mask-size-ipv4"),
    (NODE_MASK_V6, "--node-cidr-mask-size-ipv6"),
    (NODE_PORT_ADDRESSES, "--nodeport-addresses"),
    (OVERLAY, "--flannel-backend"),
    (SERVICE_CIDR, "--service-cidr"),
    (SERVICE_NODE_PORT_RANGE, "--service-node-port-range"),
    (VIRTUAL_IP, "--virtual-ip"),
    (WITHOUT_FIREWALL_RULES, "--disable-firewall-rules"),
    (WITHOUT_LOAD_BALANCERS, "--disable servicelb"),
    (WITHOUT_NETWORK_POLICY, "--disable-network-policy"),
    (WITHOUT_NODE_PROXY, "--disable-kube-proxy"),
    (WITHOUT_SERVICE_PROXY, "--disable-kube-proxy"),

    // Nodes.
    (ANY_NODE_NAME, "--node-name"),
    (ATTACHABLE_RUNTIME, "--runtime oci"),
    (EXTERNAL_ADDRESS, "--node-external-ip"),
    (GIVEN_NODE_ADDRESS, "--node-ip"),
    (KUBELET_PORT, "--kubelet-port"),
    (LIST_IMAGES, "`luthier image list`"),
    (LOCAL_STORAGE_PATH, "--default-local-storage-path"),
    (MAX_PODS, "--max-pods"),
    (NODE_ADDRESS, "--node-ip"),
    (NODE_NAME, "--node-name"),
    (PAUSE_IMAGE, "--pause-image"),
    (PURGE, "`luthier down`"),
    (PURGE_OTHER_NODE, "run `luthier down` for that node"),
    (REMOVE_STANDARD_PATHS, "pass --standard-paths=false"),
    (RESOLV_CONF, "--resolv-conf"),
    (RUNTIME_OCI, "--runtime oci"),
    (SECONDARY_ADDRESS, "--node-ip"),

    // Controllers in a process of their own.
    (CONTROLLER_CIDRS, "--cluster-cidr"),
    (INVALID_CONTROLLERS, "--controllers"),
    (REMOVE_OPTION, "remove the flag"),
    (SIGNING_DATA_DIR, "--signing-data-dir"),

    // A standalone etcd member.
    (ETCD_ADVERTISED_URL, "--initial-advertise-peer-urls"),
    (ETCD_CLIENT_CA, "--trusted-ca-file"),
    (ETCD_KEY_PAIR, "--cert-file and --key-file"),
    (ETCD_LISTEN, "--listen-client-urls"),
    (ETCD_LISTEN_METRICS, "--listen-metrics-urls"),
    (ETCD_MEMBER, "--initial-cluster"),
    (ETCD_PEER_CA, "--peer-trusted-ca-file"),
    (ETCD_PEER_CERTIFICATE, "--peer-cert-file"),
    (ETCD_PEER_CLIENT_CERTIFICATE, "--peer-client-cert-file"),
    (ETCD_PEER_TLS, "--listen-peer-urls requires --peer-cert-file, --peer-key-file and \
        --peer-trusted-ca-file"),
    (ETCD_PEER_URL, "--listen-peer-urls"),
    (ETCD_TLS, "--cert-file"),

    // The crates below the assembly.
    (apiserver::terms::ANONYMOUS_AUTH, "--anonymous-auth"),
    (apiserver::terms::OIDC_ISSUER, "--oidc-issuer-url"),
    (apiserver::terms::OIDC_CLIENT_ID, "--oidc-client-id"),
    (apiserver::terms::OIDC_CA, "--oidc-ca-file"),
    (apiserver::terms::OIDC_USERNAME_CLAIM, "--oidc-username-claim"),
    (apiserver::terms::OIDC_REQUIRED_CLAIM, "--oidc-required-claim"),
    (apiserver::terms::OIDC_ALGORITHMS, "--oidc-signing-algs"),
    (net_kube::terms::WITHOUT_PROXY, "with --disable-kube-proxy"),
    (net_kube::terms::NODE_PORT_ADDRESSES, "--nodeport-addresses"),
    (rootless::terms::DESTROY_NAMESPACES, "after `luthier down`"),
    (store_raft::terms::RECORD_ADDRESS, "run `luthier member update {0} {1}`"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Failure, cli::Root};
    use clap::{Arg, Command, CommandFactory};

    fn arguments(command: &Command) -> Vec<&Arg> {
        let below = command.get_subcommands().flat_map(arguments);
        command.get_arguments().chain(below).collect()
    }

    #[test]
    fn every_term_of_the_library_has_a_text() {
        let lists = [
            ALL,
            apiserver::terms::ALL,
            net_kube::terms::ALL,
            rootless::terms::ALL,
            store_raft::terms::ALL,
        ];
        for term in lists.concat() {
            assert!(TEXTS.iter().any(|(own, _)| *own == term), "{term:?}");
        }
    }

    #[test]
    fn every_flag_in_a_text_exists() {
        let root = Root::command();
        let known = Vec::from_iter(arguments(&root).into_iter().filter_map(Arg::get_long));
        for (_, text) in TEXTS {
            let words = text.split([' ', '`', ',', ':', '=']);
            for flag in words.filter_map(|word| word.strip_prefix("--")) {
                let is_family = text.contains(&format!("--{flag} flags"));
                let fits = |long: &&str| *long == flag || is_family && long.starts_with(flag);
                assert!(known.iter().any(fits), "--{flag} in {text:?}");
            }
        }
    }

    #[test]
    fn every_command_in_a_text_parses() {
        let quoted = TEXTS.iter().flat_map(|(_, text)| text.split('`'));
        for line in quoted.filter(|line| line.starts_with("luthier ")) {
            let line = line.replace("{0}", "1f").replace("{1}", "192.0.2.7:2380");
            // A text may leave the name of a file to the user.
            if let Err(error) = Root::command().try_get_matches_from(line.split(' ')) {
                let incomplete = clap::error::ErrorKind::MissingRequiredArgument;
                assert_eq!(error.kind(), incomplete, "{line}: {error}");
            }
        }
    }

    #[test]
    fn each_command_of_a_restore_has_the_directory_as_one_word() {
        install();
        for (dir, word) in [
            ("/a/b-1", "/a/b-1"),
            ("/a b", "'/a b'"),
            ("/$a's", r"'/$a'\''s'"),
        ] {
            let text = RESTORE.with(dir).with(shell_word(dir.as_ref())).to_string();
            let flag = format!("--data-dir {word}");
            assert_eq!(text.matches(&flag).count(), 3, "{text}");
        }
    }

    #[test]
    fn other_datastore_is_refused_with_its_flag() {
        install();
        let text = REMOVE_DATASTORE.with(DATASTORE_MEMORY).to_string();
        assert!(text.starts_with("--store memory selects"), "{text}");
    }

    #[test]
    fn path_that_reads_like_a_remedy_is_printed_unchanged() {
        install();
        let path = "/missing/remove the option `data_dir` {0}.db";
        let error = luthier_assembly::admin::Images::open(path).unwrap_err();

        assert_eq!(error.remedies(), [NODE_DATA_DIR.into()]);
        assert_eq!(
            Failure::from(error).to_string(),
            format!("{path} is not a directory: set --data-dir to the node's data directory")
        );
    }
}
