//! The root of the command line: global flags and the list of commands.

pub(crate) mod cluster;
mod conflicts;
mod own_conflicts;
mod rehearsal;

use crate::{
    args::{
        Agent, Backup, Check, Controllers, Down, Etcd, Explain, Member, Scheduler, Server,
        Simulate, Snapshot, Token, Up,
        envtest::{Envtest, KubeApiserver},
        install::{Install, Uninstall},
        test_server,
    },
    logging::Logging,
};
use clap::{Parser, Subcommand};

/// Run a Kubernetes-compatible cluster, or any of its components, from one binary
#[derive(Debug, Parser)]
#[command(
    name = "luthier",
    version,
    after_help = "Without a command, `luthier up` runs: a single-node cluster in the foreground.\n\
        LUTHIER_LOG sets the log filter, such as `info` or `luthier_kube=debug`. The default \
        level is `warn`."
)]
pub(crate) struct Root {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) logging: Logging,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a single-node cluster in the foreground. Ctrl-C stops it and removes its pods
    Up(Up),
    /// Stop the cluster on this machine and remove its containers, mounts, network interfaces,
    /// nftables rules and run files. The data directory is kept
    Down(Down),
    /// Create, list and delete named clusters, which run in the background
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Run a server: the control plane and, unless --disable-agent is set, an agent
    Server(Server),
    /// Run an agent: a node that joins an existing cluster
    Agent(Agent),
    /// Install a server or an agent as a systemd service
    Install(Install),
    /// Remove the systemd service, its pods and their network. The data directory is kept, unless
    /// --remove-data is set
    Uninstall(Uninstall),
    /// Show the servers, nodes, failing workloads, certificates and snapshots on one screen
    Status(crate::status::Args),
    /// Check this machine before or after a start, and name a remedy for each problem. It takes the
    /// flags and the configuration file of the start, changes nothing, and is silent if all is well
    Doctor(Box<crate::args::doctor::Doctor>),
    /// Run the kubectl on PATH with this cluster's kubeconfig
    Kubectl(crate::kubectl::Args),
    /// Print a link that logs in to the web console once
    Console(crate::console::Args),
    /// Run a test cluster with simulated nodes or real containers, without root or a data
    /// directory. It prints its kubeconfig once it is ready, and then closes standard output
    TestServer(test_server::TestServer),
    /// Search an operator for bugs, by running a scenario under crashes, failed requests and other
    /// writers. It exits with 1 if it finds one, and with 2 if it could not search
    Explore(Box<crate::args::explore::Explore>),
    /// Make a folder for KUBEBUILDER_ASSETS, in which this binary is envtest's kube-apiserver and
    /// etcd. It prints the folder's absolute path
    Envtest(Envtest),
    /// Run an API server for tests over etcd. Flags keep kube-apiserver's names and meanings
    KubeApiserver(Box<KubeApiserver>),
    /// Run only the controllers, against any Kubernetes API server
    Controllers(Controllers),
    /// Run only the scheduler, against any Kubernetes API server
    Scheduler(Scheduler),
    /// Explain why a pod is not scheduled or not Ready
    #[command(subcommand)]
    Explain(Explain),
    /// Simulate a change, such as a node drain, without applying it
    #[command(subcommand)]
    Simulate(Simulate),
    /// Run a standalone etcd-compatible store. Flags keep etcd's names and meanings
    Etcd(Etcd),
    /// Create, list and delete join tokens for agents
    #[command(subcommand)]
    Token(Token),
    /// Revoke an agent
    #[command(subcommand)]
    Node(crate::revoke::Command),
    /// List, add and remove the servers of a cluster
    #[command(subcommand)]
    Member(Member),
    /// Check and rotate this machine's certificates
    #[command(subcommand)]
    Certificate(crate::certificate::Certificate),
    /// Show and rotate the key that encrypts Secrets
    #[command(subcommand)]
    SecretsEncrypt(crate::secrets_encrypt::SecretsEncrypt),
    /// Save and restore a whole server: its store, keys and volumes
    #[command(subcommand)]
    Backup(Backup),
    /// Save, list, verify and restore snapshots of the store
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Verify the integrity of a stopped server's store
    Check(Check),
    /// Pull, load, import, list and remove the container images of a node
    #[command(subcommand)]
    Image(crate::image::Command),
    /// Act as a CNI plugin, with the request in the CNI_* variables and on standard input. This is
    /// also the default command if CNI_COMMAND is set
    Cni,
    /// Print a shell's completion script
    Completion {
        /// One of bash, elvish, fish, powershell and zsh
        shell: clap_complete::Shell,
    },
    /// Print the version, the commit and the version of the Kubernetes API
    Version,
}
