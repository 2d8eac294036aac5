//! A small orchestrator with its own implementation of each of Luthier's five traits.
//!
//! It uses only the public API and no Kubernetes types. Start here to implement a trait yourself.
//!
//! | trait | implementation | approach |
//! |---|---|---|
//! | `Store` | [`SimpleStore`] | keeps a full copy of all keys for each revision |
//! | `Scheduler` | [`LeastPodsScheduler`] | picks the node with the fewest pods |
//! | `ContainerRuntime` | [`FutureRuntime`] | runs each container as a Rust future |
//! | `NetworkPlugin` | [`SimpleNetwork`] | assigns the lowest free address of a subnet |
//! | `ControlLoop` | [`NodeAgent`] | runs the jobs of one node |
//! | | [`Heartbeat`], [`NodeMonitor`] | detect and delete failed nodes |
//!
//! [`simulate`] combines them into a control plane and three nodes, with the mirrors and the
//! scheduling loop of [`luthier::fleet::parts`]. It submits jobs at random times and kills node
//! `n1` halfway, after which the other nodes take over its jobs. Everything runs in virtual time,
//! and the same seed gives the same history:
//!
//! ```
//! use luthier_example_custom_orchestrator::simulate;
//!
//! let result = simulate(7, 30);
//! assert!(result.jobs.values().all(|job| job.running && job.node.as_deref() != Some("n1")));
//! assert_eq!(result.history, simulate(7, 30).history);
//! ```
//!
//! `cargo run -p luthier-example-custom-orchestrator` prints such a history.
//!
//! `scheduler.rs` and `network.rs` are the shortest implementations, and `simulation.rs` connects
//! the parts. `tests/in_process` runs the contract tests for the store, scheduler, runtime and
//! network. Do the same for your own implementation.

mod agent;
mod heartbeat;
mod network;
mod records;
mod runtime;
mod scheduler;
mod simulation;
mod store;

pub use agent::{AgentError, NodeAgent};
pub use heartbeat::{Heartbeat, NodeMonitor};
pub use network::SimpleNetwork;
pub use records::{Job, Node};
pub use runtime::{FutureRuntime, Program};
pub use scheduler::LeastPodsScheduler;
pub use simulation::{SimulationResult, simulate};
pub use store::SimpleStore;
