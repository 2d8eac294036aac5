//! Flags that concern a built-in part which the program has replaced.

use crate::{
    Failure,
    args::{NetworkKind, Node, Server, install::Role},
    cli::Command,
    own_parts::OwnParts,
};

impl Command {
    /// Returns a failure for each flag that cannot take effect beside `parts`.
    pub(crate) fn conflicts_with(&self, parts: &OwnParts) -> Vec<Failure> {
        let (server, node) = match self {
            Self::Up(up) => (Some(&up.server), &up.server.node),
            Self::Server(server) => (Some(server), &server.node),
            Self::Agent(agent) => (None, &agent.node),
            Self::Doctor(doctor) => {
                let server = &doctor.up.server;
                ((!doctor.agent).then_some(server), &server.node)
            }
            Self::Install(install) => match &install.role {
                Role::Server(server) => (Some(&**server), &server.node),
                Role::Agent(agent) => (None, &agent.node),
            },
            _ => return Vec::new(),
        };

        let mut faults = Vec::new();
        if let Some(server) = server.filter(|_| parts.store.is_some()) {
            faults.extend(refuse("store", &store_flags(server)));
        }
        if parts.runtime.is_some() {
            faults.extend(refuse("runtime", &runtime_flags(node)));
        }
        if parts.network.is_some() {
            // The other kinds only say whether the rest of the built-in network runs.
            let kinds = [NetworkKind::Bridge, NetworkKind::Macvlan, NetworkKind::Cni];
            let is_plugin = node
                .network
                .network
                .is_some_and(|kind| kinds.contains(&kind));
            faults.extend(refuse("network plugin", &[("network", is_plugin)]));
        }
        faults
    }
}

/// Returns the flags of the built-in stores, and whether each is set.
fn store_flags(args: &Server) -> [(&'static str, bool); 5] {
    let has_etcd = !args.datastore.datastore_endpoint.is_empty();
    [
        ("store", args.store.is_some()),
        ("datastore-endpoint", has_etcd),
        ("cluster-init", args.clustering.cluster_init),
        ("server", args.clustering.server.is_some()),
        ("quota-backend-bytes", args.quota.quota_backend_bytes != 0),
    ]
}

/// Returns the flags of the built-in runtimes, and whether each is set.
fn runtime_flags(args: &Node) -> [(&'static str, bool); 6] {
    let has_endpoint = args.runtimes.container_runtime_endpoint.is_some();
    let only_mirrors = args.registry.disable_default_registry_endpoint;
    [
        ("runtime", args.runtime.is_some()),
        ("docker", args.runtimes.docker),
        ("container-runtime-endpoint", has_endpoint),
        ("host-programs", !args.host_programs),
        ("private-registry", args.registry.private_registry.is_some()),
        ("disable-default-registry-endpoint", only_mirrors),
    ]
}

fn refuse(part: &str, flags: &[(&str, bool)]) -> Vec<Failure> {
    let mut faults = Vec::new();
    for (flag, _) in flags.iter().filter(|(_, is_set)| *is_set) {
        let why = format!("--{flag} does not apply, because this program has its own {part}");
        faults.push(Failure::of(&[flag], why));
    }
    faults
}

#[cfg(test)]
mod tests {
    use crate::{Cli, invocation::Invocation};
    use luthier_net::Simulated;
    use luthier_runtime::ProcessRuntime;
    use luthier_store::MemoryStore;

    fn refusal(cli: &Cli, line: &str) -> Option<String> {
        let words = format!("own {line} --config=/dev/null --data-dir=/nonexistent");
        let words = words.split(' ').map(Into::into).collect();
        let error = Invocation::parse(words, &cli.program.parts).err()?;
        Some(error.to_string())
    }

    #[test]
    fn flags_of_a_replaced_part_are_refused_by_name() {
        let store = Cli::new().with_store(async |env, _| Ok(MemoryStore::new(&env)));
        let runtime = Cli::new().with_runtime::<ProcessRuntime>(async |_, _| Err("unused".into()));
        let network = Cli::new().with_network::<Simulated>(async |_, _| Err("unused".into()));

        for (program, other, command, flag, value) in [
            (&store, &runtime, "up", "--store", "=memory"),
            (&store, &runtime, "server", "--cluster-init", ""),
            (
                &store,
                &runtime,
                "install server",
                "--quota-backend-bytes",
                "=100000000",
            ),
            (&network, &store, "install server", "--network", "=bridge"),
            (&runtime, &store, "up", "--runtime", "=process"),
            (&runtime, &store, "agent", "--host-programs", "=false"),
            (&runtime, &store, "doctor", "--docker", ""),
        ] {
            let line = format!("{command} {flag}{value}");
            let why = refusal(program, &line).unwrap_or_default();

            assert!(
                why.contains(&format!("{flag} does not apply")),
                "{line}: {why}"
            );
            assert_eq!(refusal(other, &line), None, "{line}");
        }
    }
}
