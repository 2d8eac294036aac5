//! An orchestrator for work of your own type, without Kubernetes.
//!
//! A *fleet* has servers, which store each *work* and bind it to an agent, and agents, which run it.
//! You write a [`Spec`], which describes one work, and a [`Driver`], which runs it on a machine.
//! Luthier adds replication, scheduling, restarts and TLS. [Tasks](#tasks) lists the items by task.
//!
//! # A first program
//! ```toml
//! [dependencies]
//! serde = { version = "1", features = ["derive"] }
//! tempfile = "3"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//!
//! [dependencies.luthier]
//! path = "../luthier/core/cluster"
//! default-features = false
//! features = ["fleet"]
//! ```
//!
//! On Apple silicon, the build needs a protoc 3.x on `PATH`.
//!
//! This program starts a server, an agent and a client, and runs one virtual machine. The three
//! talk over TLS on loopback, so they work alike as programs on three machines.
//!
//! ```
//! use luthier::fleet::{Agent, Client, Driver, DriverError, Env, Machine, PodInfo, Resources};
//! use luthier::fleet::{Role, Server, Spec, State, async_trait};
//! use std::{collections::BTreeMap, sync::Mutex};
//!
//! #[derive(Clone, serde::Serialize, serde::Deserialize)]
//! struct Vm {
//!     cores: i64,
//! }
//!
//! impl Spec for Vm {
//!     fn describe(&self, pod: PodInfo) -> PodInfo {
//!         // Thousandths of a core, and bytes of memory.
//!         pod.with_requests(Resources::new(self.cores * 1_000, 1 << 30))
//!     }
//! }
//!
//! /// A table of runs in place of a real hypervisor.
//! #[derive(Default)]
//! struct Hypervisor(Mutex<BTreeMap<String, State>>);
//!
//! #[async_trait]
//! impl Driver<Vm> for Hypervisor {
//!     // The agent may repeat a start or a stop, so both must be idempotent.
//!     async fn start(&self, id: &str, _vm: &Vm) -> Result<(), DriverError> {
//!         self.0.lock().unwrap().insert(id.to_owned(), State::Running(vec![]));
//!         Ok(())
//!     }
//!
//!     async fn stop(&self, id: &str) -> Result<(), DriverError> {
//!         self.0.lock().unwrap().remove(id);
//!         Ok(())
//!     }
//!
//!     async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
//!         Ok(self.0.lock().unwrap().clone())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Failures that are retried are only logged.
//!     tracing_subscriber::fmt::init();
//!
//!     let env = Env::real();
//!     let state = tempfile::tempdir()?;
//!     let machine = |name: &str| Machine::real(&env, state.path().join(name));
//!
//!     let server = Server::builder::<Vm>(&machine("server"), "127.0.0.1:0").start().await?;
//!
//!     let capacity = Resources::new(4_000, 8 << 30);
//!     let agent = Agent::new(&machine("host-a"), "host-a", capacity, Hypervisor::default());
//!     let address = server.address();
//!     let token = server.token(Role::Agent);
//!     let agent = env.spawn("agent", async move { agent.run(&address, &token).await });
//!
//!     let token = server.token(Role::Client);
//!     let client = Client::new(&machine("laptop"), &server.address(), &token)?;
//!     client.create("db", &Vm { cores: 3 }).await?;
//!     let db = client.until("db", |db| matches!(db.state, State::Running(_))).await?;
//!     assert_eq!(db.agent.as_deref(), Some("host-a"));
//!     println!("{} is running", db.name);
//!
//!     agent.abort();
//!     server.stop().await;
//!     Ok(())
//! }
//! ```
//!
//! # A first test
//! ```toml
//! [dev-dependencies.luthier]
//! path = "../luthier/core/cluster"
//! default-features = false
//! features = ["testing"]
//! ```
//!
//! With [`testing`], the same code runs on simulated machines in virtual time, and a seed always
//! gives the same history. The feature `simulated` is enough for this test, and builds no Kubernetes
//! crate.
//!
//! ```test_harness
//! use luthier::fleet::testing::{self, SimulatedMachines};
//! use luthier::fleet::{Client, Role, Server};
//! # use luthier::fleet::{PodInfo, Resources, Spec};
//! # #[derive(Clone, serde::Serialize, serde::Deserialize)]
//! # struct Vm { cores: i64 }
//! # impl Spec for Vm {
//! #     fn describe(&self, pod: PodInfo) -> PodInfo {
//! #         pod.with_requests(Resources::new(self.cores * 1_000, 1 << 30))
//! #     }
//! # }
//!
//! #[test]
//! fn work_survives_a_reboot_of_the_server() -> luthier::fleet::Result<()> {
//!     testing::run(1, async |sim| {
//!         let machines = SimulatedMachines::new(&sim);
//!         let address = "10.0.0.1:7000";
//!         let server = Server::builder::<Vm>(&machines.boot("server"), address).start().await?;
//!         let token = server.token(Role::Client);
//!         let client = Client::new(&machines.boot("laptop"), address, &token)?;
//!         client.create("db", &Vm { cores: 3 }).await?;
//!
//!         let rebooted = machines.boot("server");
//!         drop(server);
//!         let _server = Server::builder::<Vm>(&rebooted, address).start().await?;
//!
//!         assert!(client.get("db").await?.is_some());
//!         Ok(())
//!     })
//! }
//! ```
//!
//! # Tasks
//! | to | use | further feature |
//! |---|---|---|
//! | get commands, an HTTP API and a status page | [`Program`], [`program`] | `program` |
//! | run processes without writing a driver | [`processes`] | |
//! | give each team its own work | [`Grant`], [`Server::issue_token_with`] | |
//! | choose where a work runs | [`Spec::describe`], [`NodeSelector`], [`Agent::with_label`] | |
//! | restart a work, or give it a deadline | [`Spec::policy`], [`Policy`] | |
//! | keep a work with its disk | [`Policy::with_kept_place`], [`Driver::start_run`], [`Driver::release`] | |
//! | replace a single writer safely | [`Policy::with_lease`], [`Work::fence`] | |
//! | run works together, or share machines by weight | [`Policy::with_gang`], [`WorkQueue`] | |
//! | change or delete work | [`Client::update`], [`Client::delete`] | |
//! | follow all work | [`Client::watch`], then [`Cache::list`], or [`Cache::subscribe`] for a `futures` stream of [`Delta`] | |
//! | pass logs or commands through to a run | [`Driver::open`], [`Client::open`] | |
//! | run three or five servers | [`ServerBuilder::with_join`] | |
//! | back up and restore the servers | [`Backups`], [`Server::restore`] | |
//! | drain an agent | [`Client::set_availability`] | |
//! | run a control loop on the leader | [`ServerBuilder::with_loop`], [`ControlLoop`] | |
//! | store objects of your own | [`Client::store`], [`Mirror`] | |
//! | place work by rules of your own | [`ServerBuilder::with_scheduler`] | |
//! | run containers without writing a driver | [`containers`] | `oci` |
//! | run them without root | [`rootless`] | `user-namespaces` |
//! | connect them across machines | [`network`] | `fleet-network` |
//! | keep the state in etcd | [`ServerBuilder::with_store`], [`etcd`] | `etcd` |
//! | keep the state in PostgreSQL | [`ServerBuilder::with_store`], [`postgres`] | `postgres` |
//! | test a driver, or a fleet under faults | [`testing::verify`], [`testing::Simulation`] | `testing` |
//!
//! The [reference](luthier_orchestrator::fleet) lists a fleet's guarantees, health checks and
//! bounds. The manual goes on in `docs/sdk/orchestrator.md`, and `examples/job-pool` is a whole
//! program to copy.

#[doc(inline)]
pub use async_trait::async_trait;
#[doc(inline)]
pub use luthier_core::{Cache, ControlLoop, Ctx, Delta, Next, Sources};
#[doc(inline)]
pub use luthier_env::{Env, Task, error_chain};
#[cfg(feature = "fleet")]
#[doc(inline)]
pub use luthier_orchestrator::fleet::{
    Agent, AgentStatus, Availability, Backup, Backups, Capability, Client, Driver, DriverError,
    Error, ErrorKind, Exit, GangMember, Grant, Loss, Machine, MachineHealth, MachineReason,
    MachineState, Policy, Restart, Result, Role, Run, RunLease, RunRequest, Server, ServerBuilder,
    ServerStatus, Spec, State, Stream, TokenStatus, Watch, Work, WorkQueue,
};
#[doc(inline)]
pub use luthier_orchestrator::{Mirror, MirrorBuilder, Record};
#[cfg(feature = "program")]
#[doc(inline)]
pub use luthier_program::Program;
#[doc(inline)]
pub use luthier_sched::{NodeSelector, PodInfo, PodSelector, Resources};

// With globs of both `luthier` and `luthier::orchestrator`, the name `fleet` can lead here. So this
// module has every name that the other had in 0.1.2.
#[cfg(feature = "fleet-network")]
#[doc(no_inline)]
pub use luthier_orchestrator::fleet::AgentNetwork;
#[cfg(all(feature = "fleet", feature = "simulated"))]
#[doc(no_inline)]
pub use luthier_orchestrator::fleet::SimulatedMachines;
#[cfg(feature = "fleet")]
#[doc(no_inline)]
pub use luthier_orchestrator::fleet::{
    ContainerSpec, Containers, LogSettings, NetworkSettings, Service,
};

/// The driver for work that runs in containers, with logs, probes and pull credentials.
///
/// [`containers::Containers`] takes any [runtime](crate::runtime::ContainerRuntime).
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
/// The servers take [`network::NetworkSettings`], and each agent an
/// `AgentNetwork`, which needs the feature `fleet-network`.
#[cfg(any(feature = "fleet", feature = "net-node"))]
pub mod network {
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

/// The driver for work that runs as plain processes, which outlive their agent.
#[cfg(feature = "fleet")]
pub mod processes {
    #[doc(inline)]
    pub use luthier_processes::{ProcessConfig, ProcessSpec, Processes, run_if_asked};
}

/// The types with which a [`Program`] takes commands, flags and routes of your own.
#[cfg(feature = "program")]
pub mod program {
    #[doc(inline)]
    pub use luthier_program::{ApiError, Call, CommandError, Host, Table, attach, printable};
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

/// A store in PostgreSQL, in which servers can keep their state instead of on Raft.
#[cfg(all(feature = "fleet", feature = "postgres"))]
pub mod postgres {
    #[doc(inline)]
    pub use luthier_store_postgres::{PostgresOptions, PostgresStore};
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
    pub use luthier_sim::{Failure, Network, Sim, Simulation as SimBuilder, run};
}

/// A reader of YAML and JSON, for files in which your users describe their work.
#[cfg(feature = "fleet")]
pub mod yaml {
    #[doc(inline)]
    pub use luthier_yaml::{Error, from_documents, from_str};
}
