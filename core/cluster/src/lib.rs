//! Parts for building orchestrators, and a Kubernetes-compatible cluster made of them.
//!
//! Start from one of three modules. Each has what its task needs, and opens with the lines for your
//! `Cargo.toml` and a first program.
//!
//! | to | open | feature |
//! |---|---|---|
//! | build an orchestrator for work of your own, without Kubernetes | [`fleet`] | `fleet` |
//! | write a controller or an operator, for any Kubernetes | [`operator`] | `operator` |
//! | run a cluster inside your program, with parts of your own | [`cluster`] | `cluster` |
//!
//! Set `default-features = false`, and name the one feature. Add `testing` for your tests. The
//! feature `cli` adds [`cluster::Cli`], the whole `luthier` command line as a library.
//!
//! # The five traits
//! All three are built from the same traits, and take implementations of your own. No trait has a
//! Kubernetes type. The feature `contracts` adds the tests that an implementation must pass.
//!
//! | trait | job | module |
//! |---|---|---|
//! | [`Store`](store::Store) | keeps keys and values, with revisions and watches | [`store`] |
//! | [`ControlLoop`](crate::core::ControlLoop) | reconciles what is with what is wanted | [`core`] |
//! | [`Scheduler`](sched::Scheduler) | chooses a machine for each piece of work | [`sched`] |
//! | [`ContainerRuntime`](runtime::ContainerRuntime) | runs containers | [`runtime`] |
//! | [`NetworkPlugin`](net::NetworkPlugin) | connects them | [`net`] |
//!
//! # Time and tests
//! Every part takes its time, randomness, tasks and disk from an [`Env`](env::Env), of the module
//! [`env`](mod@env). A program passes `Env::real()`. In a test the same code runs in virtual time, and
//! a seed always gives the same history. [`testing`] runs a whole cluster in that way, with simulated
//! nodes and faults.
//!
//! # Guarantees
//! The libraries install no signal handler, logger or crypto provider, and read no arguments, unless
//! you call an item that is there for that purpose: [`cluster::Cli`], [`cluster::run_if_asked`] or
//! [`operator::shutdown_signal`]. A simulation installs a panic hook.
//!
//! # Everything else
//! [`crates`] has the crates behind these modules, and the features that select single parts. The
//! manual is in `docs` of the repository.
//!
//! An item's example may import from the crate that defines it, such as `luthier_sched::PodInfo`.
//! Take that name from your module instead. A name in brackets, or a link that leads nowhere, belongs
//! to a feature that is off in your build, or to a crate that `cargo doc --no-deps` has left out.

// The pages link to the items of every feature.
#![cfg_attr(not(feature = "full"), allow(rustdoc::broken_intra_doc_links))]

#[cfg(feature = "kubernetes")]
pub mod cluster;
pub mod crates;
#[cfg(feature = "orchestrator")]
pub mod fleet;
#[cfg(feature = "operator")]
pub mod operator;

// One line on the front page, where each name by itself would bury the modules.
#[doc(no_inline)]
pub use crates::*;
#[cfg(feature = "testing-api")]
#[doc(inline)]
pub use luthier_testing as testing;
#[doc(inline)]
pub use {luthier_core as core, luthier_env as env, luthier_store as store};
#[cfg(feature = "orchestrator")]
#[doc(inline)]
pub use {luthier_net as net, luthier_runtime as runtime, luthier_sched as sched};

/// Runs the examples of the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;

/// Runs the example of the page on health checks as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/operate/health.md")]
struct HealthPage;

/// Runs the examples of the guide to testing as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/testing.md")]
struct TestingGuide;

/// Runs the examples of the guide to faults as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/faults.md")]
struct FaultsGuide;

/// Runs the examples of the guide to whole programs as doctests.
#[cfg(all(doctest, target_os = "linux", target_env = "gnu"))]
#[doc = include_str!("../../../docs/sdk/programs.md")]
struct ProgramsGuide;

/// Runs the examples of the guide to controllers as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/controllers.md")]
struct ControllersGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/own-api.md")]
struct OwnApiGuide;

/// Runs the example of the guide to webhooks as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/webhooks.md")]
struct WebhooksGuide;

/// Runs the examples of the guide to orchestrators as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-drivers.md")]
struct FleetDriversGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-loops.md")]
struct FleetLoopsGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-placement.md")]
struct FleetPlacementGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-containers.md")]
struct FleetContainersGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-program.md")]
struct FleetProgramGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-http.md")]
struct FleetHttpGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-tenants.md")]
struct FleetTenantsGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-places.md")]
struct FleetPlacesGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-gangs.md")]
struct FleetGangsGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-processes.md")]
struct FleetProcessesGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-operations.md")]
struct FleetOperationsGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-testing.md")]
struct FleetTestingGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/orchestrator-parts.md")]
struct OrchestratorPartsGuide;

/// Runs the examples of the guide to the five traits as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/traits.md")]
struct TraitsGuide;

/// Runs the examples of the guide to embedding as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/embedding.md")]
struct EmbeddingGuide;

/// Compiles the examples of the guide to the command line.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/command-line.md")]
struct CommandLineGuide;

/// Runs the example of the guide to extending the API server as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/api-server.md")]
struct ApiServerGuide;
