//! The groups of commands and flags, and the examples.

/// The headings of `luthier -h`. A command that none lists is among the other commands.
pub(super) const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    (
        "Run a cluster",
        &["up", "down", "server", "agent", "install", "uninstall"],
    ),
    (
        "Inspect it",
        &[
            "status", "doctor", "kubectl", "console", "explain", "simulate",
        ],
    ),
    (
        "Administer it",
        &[
            "token",
            "node",
            "member",
            "image",
            "backup",
            "snapshot",
            "check",
            "certificate",
            "secrets-encrypt",
        ],
    ),
    (
        "Run one component",
        &["controllers", "scheduler", "etcd", "cni"],
    ),
    (
        "Run a cluster for tests",
        &["explore", "test-server", "envtest", "kube-apiserver"],
    ),
];

/// A heading in the help of the commands that have many flags.
pub(super) struct FlagGroup {
    pub(super) heading: &'static str,
    /// The flags that `-h` shows. Add one only if most users need it.
    pub(super) usual: &'static [&'static str],
    /// The starts of the names of further flags that `--help` shows under this heading. A flag that
    /// no group has keeps the heading of its definition.
    further: &'static [&'static str],
}

impl FlagGroup {
    pub(super) fn has(&self, flag: &str) -> bool {
        self.usual.contains(&flag) || self.further.iter().any(|start| flag.starts_with(start))
    }
}

pub(super) const FLAG_GROUPS: &[FlagGroup] = &[
    FlagGroup {
        heading: "General",
        usual: &[
            "data-dir",
            "config",
            "kubeconfig",
            "keep",
            "agent",
            "verbose",
            "unit-dir",
            "no-start",
            "user",
            "nodes",
        ],
        further: &["metrics-bind-address"],
    },
    FlagGroup {
        heading: "Scenario",
        usual: &["install", "test", "deployment", "env"],
        further: &[],
    },
    FlagGroup {
        heading: "Search",
        usual: &[
            "budget", "max-runs", "jobs", "seed", "ignore", "accept", "replay", "junit",
        ],
        further: &[],
    },
    FlagGroup {
        heading: "API server",
        usual: &[
            "bind-address",
            "https-listen-port",
            "secure-port",
            "cert-dir",
            "client-ca-file",
            "tls-san",
            "write-kubeconfig",
        ],
        further: &[
            "advertise-address",
            "virtual-ip",
            "write-kubeconfig-",
            "max-requests-inflight",
            "enable-admission-plugins",
        ],
    },
    FlagGroup {
        heading: "Clients",
        usual: &[
            "listen-client-urls",
            "advertise-client-urls",
            "cert-file",
            "key-file",
            "trusted-ca-file",
        ],
        further: &[
            "listen-metrics-urls",
            "client-cert-auth",
            "max-request-bytes",
            "max-txn-ops",
        ],
    },
    FlagGroup {
        heading: "Clustering",
        usual: &[
            "server",
            "token",
            "token-file",
            "name",
            "listen-peer-urls",
            "initial-cluster",
            "peer-cert-file",
            "peer-key-file",
            "peer-trusted-ca-file",
        ],
        further: &[
            "cluster-init",
            "peer-",
            "learner",
            "change-setting",
            "servers-file",
            "leader-",
        ],
    },
    FlagGroup {
        heading: "Store",
        usual: &["datastore-endpoint", "etcd-servers", "etcd-snapshot-dir"],
        further: &[
            "store",
            "datastore-",
            "etcd-",
            "quota-",
            "max-history-bytes",
        ],
    },
    FlagGroup {
        heading: "Node",
        usual: &["node-name", "node-ip", "node-label", "max-pods"],
        further: &[
            "node-external-ip",
            "node-taint",
            "kubelet-port",
            "disable-tunnels",
            "allowed-unsafe-",
            "standard-paths",
            "defaults",
            "forget-flags",
            "default-local-storage-",
        ],
    },
    FlagGroup {
        heading: "Containers",
        usual: &[
            "container-runtime-endpoint",
            "docker",
            "private-registry",
            "host-programs",
        ],
        further: &[
            "runtime",
            "rootless",
            "docker-",
            "pause-image",
            "inherit-limits",
            "disable-default-registry-",
        ],
    },
    FlagGroup {
        heading: "Network",
        usual: &[
            "cluster-cidr",
            "service-cidr",
            "flannel-backend",
            "resolv-conf",
        ],
        further: &[
            "network",
            "cni-",
            "flannel-external-ip",
            "mtu",
            "node-cidr-",
            "cluster-dns",
            "cluster-domain",
            "service-node-port-range",
            "load-balancer-",
            "disable-kube-proxy",
            "disable-network-policy",
            "disable-firewall-",
            "proxy-webhooks",
        ],
    },
    FlagGroup {
        heading: "Components",
        usual: &[
            "disable",
            "disable-agent",
            "controllers",
            "signing-data-dir",
        ],
        further: &[
            "disable-scheduler",
            "disable-controller-manager",
            "scheduler-config",
            "enable-pod-groups",
            "default-unreachable-",
            "default-not-ready-",
            "node-monitor-",
            "terminated-pod-",
            "horizontal-pod-autoscaler-",
        ],
    },
];

/// The command without `luthier`, the purpose, and a line for a shell.
#[rustfmt::skip]
pub(super) const EXAMPLES: &[(&str, &str, &str)] = &[
    ("", "Check this machine", "sudo luthier doctor"),
    ("", "Run a one-node cluster until Ctrl-C", "sudo luthier"),
    ("", "Look at it from another terminal", "sudo luthier status"),
    ("up", "Run a cluster with its data in ./luthier-data", "sudo luthier up"),
    ("up", "Keep the API private to this machine", "sudo luthier up --bind-address 127.0.0.1"),
    ("down", "Stop the cluster of this directory", "sudo luthier down"),
    ("down", "Stop another one", "sudo luthier down --data-dir /srv/cluster"),
    ("server", "Start a cluster", "sudo luthier server --data-dir /var/lib/luthier --tls-san k8s.example.com"),
    ("server", "Join one, with the token from `luthier member add`", "sudo luthier server --server https://192.0.2.1:6443 --token-file token"),
    ("agent", "Join a cluster, with the token from `luthier token create`", "sudo luthier agent --server https://192.0.2.1:6443 --token-file token"),
    ("install server", "Run a server now and after each boot", "sudo luthier install server --tls-san k8s.example.com"),
    ("install agent", "Run an agent now and after each boot", "sudo luthier install agent --server https://192.0.2.1:6443 --token-file token"),
    ("uninstall", "Remove the service and its pods, and keep the data", "sudo luthier uninstall"),
    ("uninstall", "Delete the data too", "sudo luthier uninstall --remove-data"),
    ("status", "Show the cluster on this machine", "sudo luthier status"),
    ("status", "Show another, with every problem in full", "luthier status --kubeconfig other.yaml --verbose"),
    ("doctor", "Check this machine, and list the checks", "sudo luthier doctor --verbose"),
    ("doctor", "Check it for a start with these flags", "sudo luthier doctor --agent --server https://192.0.2.1:6443"),
    ("kubectl", "List the pods of the cluster on this machine", "sudo luthier kubectl get pods --all-namespaces"),
    ("kubectl", "Use another cluster", "luthier kubectl --data-dir /srv/cluster exec web -- ls -l"),
    ("console", "Print a link for a browser", "sudo luthier console"),
    ("envtest", "Make the folder for a suite of controller-runtime", "luthier envtest bin/luthier"),
    ("envtest", "Add controllers and two simulated nodes", "luthier envtest bin/luthier --nodes 2"),
    ("kube-apiserver", "Serve the API to the holders of certificates", "luthier kube-apiserver --etcd-servers http://etcd:2379 --cert-dir pki --client-ca-file pki/ca.crt"),
    ("explore", "Search an operator for bugs", "luthier explore tests/scenario -- target/debug/operator"),
    ("explore", "Install its manifests first, and report to CI", "luthier explore tests/e2e -f config/default --budget 5m --junit report.xml -- bin/manager"),
    ("test-server", "Run three simulated nodes with your CRDs", "luthier test-server --nodes 3 --apply crds -o kubeconfig"),
    ("controllers", "Run all controllers against a cluster", "luthier controllers --kubeconfig admin.yaml"),
    ("scheduler", "Schedule the pods of a cluster", "luthier scheduler --kubeconfig admin.yaml"),
    ("explain pod", "Find out why a pod is Pending", "luthier explain pod web-0 --namespace shop"),
    ("simulate drain", "See whether the other nodes have room for the pods of two", "luthier simulate drain node-1 node-2"),
    ("etcd", "Serve etcd's clients on this machine", "luthier etcd --data-dir store --listen-client-urls http://127.0.0.1:2379"),
    ("token create", "Let agents join for an hour", "luthier token create --ttl 1h > token"),
    ("token list", "List the tokens and their expiry", "luthier token list"),
    ("token delete", "Revoke a token", "luthier token delete abc123"),
    ("node revoke", "Lock out a machine that was lost", "luthier node revoke worker-3"),
    ("member add", "Print the command for a new server", "sudo luthier member add"),
    ("member list", "Show the leader, and each server's lag", "luthier member list"),
    ("member remove", "Remove a server for good", "luthier member remove 8e9e05c52164694d"),
    ("member promote", "Give a learner a vote", "luthier member promote 8e9e05c52164694d"),
    ("member update", "Record a server's new address", "luthier member update 8e9e05c52164694d 192.0.2.7:2380"),
    ("member recover", "See what a recovery would keep", "sudo luthier member recover --dry-run --data-dir /var/lib/luthier"),
    ("certificate check", "Show when each certificate expires", "sudo luthier certificate check"),
    ("certificate rotate", "Replace the certificates now", "sudo luthier certificate rotate"),
    ("secrets-encrypt status", "Count the Secrets under each key", "sudo luthier secrets-encrypt status"),
    ("secrets-encrypt rotate-keys", "Encrypt all Secrets with a new key", "sudo luthier secrets-encrypt rotate-keys"),
    ("backup save", "Back up this server", "sudo luthier backup save /mnt/backups/monday"),
    ("backup verify", "Check a backup after copying it", "sudo luthier backup verify /mnt/backups/monday"),
    ("backup restore", "Bring a server back on a new disk", "sudo luthier backup restore /mnt/backups/monday --data-dir /var/lib/luthier"),
    ("snapshot save", "Back up the store", "sudo luthier snapshot save backup.db"),
    ("snapshot list", "List the scheduled snapshots", "sudo luthier snapshot list"),
    ("snapshot list", "List the snapshots in any directory", "luthier snapshot list --dir /mnt/backups"),
    ("snapshot restore", "Restore a backup for nodes that still run", "sudo luthier snapshot restore backup.db --data-dir new"),
    ("snapshot status", "Verify a backup", "luthier snapshot status backup.db"),
    ("check", "Verify the store of a stopped server", "sudo luthier check /var/lib/luthier"),
    ("image import", "Give this node an image from Docker", "docker save web:1 | sudo luthier image import -"),
    ("image pull", "Pull an image before its pods need it", "sudo luthier image pull nginx:1.27"),
    ("image list", "List this node's images", "sudo luthier image list"),
    ("image rm", "Remove an image", "sudo luthier image rm web:1"),
    ("cni", "Print the CNI versions that the plugin supports", "echo {} | CNI_COMMAND=VERSION luthier cni"),
    ("completion", "Install the completions for bash", "luthier completion bash > /etc/bash_completion.d/luthier"),
    ("version", "Print the version for a bug report", "luthier version"),
];
