//! Snapshot files of any store, and the means by which its clients notice lost data and lost
//! servers.
//!
//! A server that has a cluster's keys may still have lost the cluster's data, and an agent that
//! believed it would stop its work. These parts prevent that for any store and any protocol.
//! `luthier-membership` joins them to Raft and a CA.
//!
//! | Part | Job |
//! |---|---|
//! | [`Timelines`] | checks the store of a starting server, and records each start and restore in it |
//! | [`Position`] | names a point in that history, and travels with requests and responses |
//! | [`Witness`] | keeps the newest position that a client has received |
//! | [`KnownServers`] | lists the servers to which a client can fail over, and has the one in use |
//! | [`Search`] | finds one of them that responds |
//! | [`snapshot`] | writes and reads a store's backup as a file with a checksum |
//!
//! ```
//! use luthier_env::Env;
//! use luthier_store::MemoryStore;
//! use luthier_store_recovery::{Mismatch, Start, Timelines};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
//! let env = Env::real();
//! let timelines = Timelines::at("timelines");
//! let store = MemoryStore::new(&env);
//! timelines.begin(&env, &store).await?;
//! let (history, revision) = timelines.read(&store).await?;
//! let seen = history.position("prod", revision.0).expect("a timeline has begun").to_string();
//!
//! // Another store reaches the same revision, and is accepted only after a restore.
//! let other = MemoryStore::new(&env);
//! timelines.begin(&env, &other).await?;
//! let start = |is_restored| timelines.start(&env, &other, "prod", &seen, is_restored);
//! assert_eq!(start(false).await?, Start::Refused(Mismatch::WentBack));
//! assert_eq!(start(true).await?, Start::Recorded);
//! # Ok::<(), Box<dyn std::error::Error>>(()) })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Bounds
//!
//! | Resource | Bound | At the bound |
//! |---|---|---|
//! | Timelines | 256 | The oldest is dropped, and a client that was last in it is accepted |
//! | Learned servers | 16 | The one that was listed least recently is dropped |
//! | Saves of a witness | one in 200 ms | Changes are collected |

mod known_servers;
mod position;
mod search;
pub mod snapshot;
mod timelines;
mod witness;

pub use known_servers::KnownServers;
pub use position::{Mismatch, Position};
pub use search::Search;
pub use timelines::{History, Start, Timelines};
pub use witness::Witness;
