//! Flags whose values contradict each other. They are refused before anything is created.

use crate::{
    Failure,
    args::{Node, RuntimeKind, Server, StoreKind, install::Role},
    cli::Command,
    node, rootless,
};

impl Command {
    /// Returns the reasons why the flags cannot all take effect.
    pub(crate) fn conflicts(&self) -> Vec<Failure> {
        match self {
            Self::Up(up) => check_server(&up.server),
            Self::Server(server) => check_server(server),
            Self::Agent(agent) => check_agent(&agent.node),
            Self::Doctor(doctor) if doctor.agent => check_agent(&doctor.up.server.node),
            Self::Doctor(doctor) => check_server(&doctor.up.server),
            Self::Install(install) => match &install.role {
                Role::Server(server) => check_server(server),
                // A service that knows no server would be restarted forever.
                Role::Agent(agent) if agent.server.is_none() => {
                    let mut faults = check_agent(&agent.node);
                    faults.push(Failure::of(
                        &["server"],
                        "an agent's service requires --server",
                    ));
                    faults
                }
                Role::Agent(agent) => check_agent(&agent.node),
            },
            _ => Vec::new(),
        }
    }
}

fn check_server(args: &Server) -> Vec<Failure> {
    let Server {
        clustering, node, ..
    } = args;
    let in_memory = args.store == Some(StoreKind::Memory);
    let has_peers = !in_memory && (clustering.cluster_init || clustering.server.is_some());
    let is_same = |a: u16, b: Option<u16>| a != 0 && Some(a) == b;
    let kubelet_port = node.kubelet_port.filter(|_| !args.disable_agent);
    let peer_port = has_peers.then_some(clustering.peer_port);
    let mut faults = present(&[
        (
            is_same(args.https_listen_port, peer_port),
            &["https-listen-port", "peer-port"],
            "--https-listen-port and --peer-port name the same port",
        ),
        (
            is_same(args.https_listen_port, kubelet_port),
            &["https-listen-port", "kubelet-port"],
            "--https-listen-port and --kubelet-port name the same port",
        ),
        (
            has_peers && is_same(clustering.peer_port, kubelet_port),
            &["peer-port", "kubelet-port"],
            "--peer-port and --kubelet-port name the same port",
        ),
        (
            args.disable_agent && (node.runtimes.is_set() || node.kubelet.is_set()),
            &["disable-agent"],
            "--disable-agent runs no pods here: remove it, or the flags of the kubelet and its runtimes",
        ),
    ]);
    faults.extend(check_rootless(node, rootless::obstacle(args)));
    if !args.disable_agent {
        faults.extend(check_node(node));
    }
    faults
}

fn check_agent(args: &Node) -> Vec<Failure> {
    let mut faults = check_node(args);
    faults.extend(check_rootless(args, Some(rootless::ONE_NODE)));
    faults
}

fn check_rootless(args: &Node, obstacle: Option<&str>) -> Option<Failure> {
    let why = obstacle.filter(|_| args.rootless == Some(true))?;
    Some(Failure::of(
        &["rootless"],
        format!("--rootless cannot work: {why}"),
    ))
}

fn check_node(args: &Node) -> Vec<Failure> {
    let only_programs = args.runtime == Some(RuntimeKind::Process) && !args.runtimes.is_set();
    let mut faults = present(&[
        (
            only_programs && !args.host_programs,
            &["runtime", "host-programs"],
            "--runtime process runs only host programs, which --host-programs=false forbids",
        ),
        (
            args.registry.disable_default_registry_endpoint && args.runtimes.daemon().is_some(),
            &["disable-default-registry-endpoint"],
            "--disable-default-registry-endpoint cannot restrict the pulls of containerd, CRI-O or \
         Docker: configure the daemon instead",
        ),
    ]);
    faults.extend(args.network.mesh_conflict());
    faults.extend(node::faults(args));
    faults
}

fn present(conflicts: &[(bool, &[&str], &str)]) -> Vec<Failure> {
    let found = conflicts.iter().filter(|(is_present, ..)| *is_present);
    found
        .map(|(_, flags, why)| Failure::of(flags, *why))
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::invocation::Invocation;

    #[test]
    fn contradicting_flags_are_refused_by_name() {
        for (flags, expected) in [
            ("--kubelet-port=6443", "the same port"),
            ("--cluster-init --peer-port=6443", "the same port"),
            ("--docker --container-runtime-endpoint=/a", "--docker"),
            ("--docker --runtime=oci", "--docker"),
            ("--docker --disable-agent", "--disable-agent"),
            ("--runtime=process --host-programs=false", "forbids"),
            ("--eviction-soft=memory.available<1Gi", "grace"),
            ("--pod-max-pids=1 --kubelet-arg=pod-max-pids=2", "twice"),
            ("--rootless --cluster-init", "only on a single server"),
            ("--rootless --docker", "require root"),
            ("--flannel-backend=wireguard-native --network=cni", "bypass"),
            ("--flannel-backend=vxlan --flannel-external-ip", "requires"),
            ("--runtime-handler=a=podman", "expected"),
        ] {
            let words = ["luthier", "up"].into_iter().chain(flags.split(' '));
            let error = Invocation::parse(words.map(Into::into).collect(), &Default::default())
                .unwrap_err();
            assert!(error.to_string().contains(expected), "{flags}: {error}");
        }
    }
}
