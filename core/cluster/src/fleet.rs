//! An orchestrator for work of your own type, without Kubernetes.

#[doc(inline)]
pub use async_trait::async_trait;
#[doc(inline)]
pub use luthier_core::{Cache, ControlLoop, Ctx, Next, Sources};
#[doc(inline)]
pub use luthier_env::{Env, error_chain};
#[cfg(feature = "fleet")]
#[doc(inline)]
pub use luthier_orchestrator::fleet::{
    Agent, AgentStatus, Availability, Backup, Backups, Client, Driver, DriverError, Error,
    ErrorKind, Exit, Loss, Machine, MachineHealth, MachineReason, MachineState, Policy, Restart,
    Result, Role, Server, ServerBuilder, ServerStatus, Spec, State, Stream, Watch, Work,
};
#[doc(inline)]
pub use luthier_orchestrator::{Mirror, MirrorBuilder, Record};
#[doc(inline)]
pub use luthier_sched::{NodeSelector, PodInfo, PodSelector, Resources};

/// The driver for work that runs in containers, with logs, probes and pull credentials.
///
/// [`Containers`](containers::Containers) takes any [runtime](crate::runtime::ContainerRuntime).
/// The feature `oci` adds one that needs no daemon, and `user-namespaces` runs it without root.
#[cfg(feature = "fleet")]
pub mod containers {
    #[doc(inline)]
    pub use luthier_assembly::run_if_asked;
    #[doc(inline)]
    pub use luthier_containers::{
        credentials::Credentials,
        logs::{LogOptions, LogStream, OutputStream, Rotation},
        probes::{Check, Probe, ProbeType, Timing},
    };
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::{ContainerSpec, Containers, LogSettings};
    #[doc(inline)]
    pub use luthier_runtime::{ContainerConfig, ContainerRuntime, SandboxConfig, Session};

    /// The built-in container runtime, which needs no daemon.
    #[cfg(feature = "oci")]
    pub mod oci {
        #[doc(inline)]
        pub use luthier_runtime::ProcessOptions;
        #[doc(inline)]
        pub use luthier_runtime_oci::{Options, Registries, open, purge};
    }
}

/// Directory trees that a run has written, and that a [`Driver`] must therefore not trust.
#[cfg(feature = "fleet")]
pub mod files {
    #[doc(inline)]
    pub use luthier_fstree::{names, open_regular, remove};
}

/// Addresses, routes and names for containers.
///
/// The servers take [`NetworkSettings`](network::NetworkSettings), and each agent an
/// `AgentNetwork`, which needs the feature `fleet-network`.
#[cfg(any(feature = "fleet", feature = "net-node"))]
pub mod network {
    #[cfg(feature = "fleet")]
    #[doc(inline)]
    pub use luthier_apimachinery::name::is_label;
    #[doc(inline)]
    pub use luthier_net::Protocol;
    #[cfg(feature = "net-node")]
    #[doc(inline)]
    pub use luthier_net_node::{Backend, ManagedNetwork, NetworkOptions, NodeId, Topology};
    #[cfg(feature = "fleet-network")]
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::AgentNetwork;
    #[cfg(feature = "fleet")]
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::{NetworkSettings, Service};
}

/// The parts that a fleet is made of, for an orchestrator of another shape.
///
/// They join any [`Store`](crate::store::Store) to control loops and a scheduler, and need only
/// the feature `orchestrator`.
pub mod parts {
    #[doc(inline)]
    pub use luthier_orchestrator::{
        ConditionalElector, FencedStore, Host, LeasedKey, SchedulingLoop, StoreElector, Workload,
    };
}

/// Namespaces in which an agent runs containers and their network without root.
#[cfg(feature = "user-namespaces")]
pub mod rootless {
    #[doc(inline)]
    pub use luthier_assembly::run_if_asked;
    #[doc(inline)]
    pub use luthier_rootless::{Namespaces, is_machine_root};
}

/// A client of etcd, in which servers can keep their state instead of on Raft.
#[cfg(all(feature = "fleet", feature = "etcd"))]
pub mod etcd {
    #[doc(inline)]
    pub use luthier_pki::{Credentials, client_config};
    #[doc(inline)]
    pub use luthier_store_etcd::{ClientOptions, EtcdStore};
}

/// The settings that a fleet's errors name.
///
/// [`set_term_texts`](crate::env::set_term_texts) replaces them with the flags of your program.
#[cfg(feature = "fleet")]
pub mod terms {
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::terms::{
        ACCEPT_LOSS, ADDRESS, JOIN, RESTORE, RESTORE_KEYS,
    };
    #[doc(inline)]
    pub use luthier_store_raft::terms::RECORD_ADDRESS;
}

/// A fleet in virtual time and under faults, and the contract of a driver.
///
/// The feature `testing` enables all of this. `simulated` and `contracts` together do so too, and
/// build no Kubernetes crate.
#[cfg(any(feature = "simulated", feature = "contracts"))]
pub mod testing {
    #[cfg(all(
        feature = "fleet",
        feature = "simulated",
        any(feature = "testing", feature = "contracts")
    ))]
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::testing::Simulation;
    #[cfg(all(feature = "fleet", any(feature = "testing", feature = "contracts")))]
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::testing::{Fixture, verify};
    #[cfg(all(feature = "fleet", feature = "simulated"))]
    #[doc(inline)]
    pub use luthier_orchestrator::fleet::{Sickness, SimulatedMachines};
    #[cfg(feature = "simulated")]
    #[doc(inline)]
    pub use luthier_sim::{Failure, Network, Sim, run};
}

/// A reader of YAML and JSON, for files in which your users describe their work.
#[cfg(feature = "fleet")]
pub mod yaml {
    #[doc(inline)]
    pub use luthier_yaml::{Error, from_documents, from_str};
}
