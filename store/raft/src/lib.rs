//! A [`Store`](luthier_store::Store) that lasts: its commands are on disk before anybody is told of them.
//!
//! One member on one disk is the embedded default. It is a raft member from the first day: the same data directory grows to three or
//! five members while it serves, and back.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_store::StoreExt;
//! use luthier_store_raft::{Options, RaftStore};
//!
//! # let dir = tempfile::tempdir().unwrap();
//! # let dir = dir.path();
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let env = Env::real();
//! let store = RaftStore::open(&env, dir, Options::default()).await?;
//! store.put("k", "kept").await?;
//! store.close().await; // or the process is killed
//!
//! let store = RaftStore::open(&env, dir, Options::default()).await?;
//! assert_eq!(store.get("k").await?.expect("it was acknowledged").value, "kept");
//! # Ok::<_, luthier_store::Error>(()) }).unwrap();
//! ```
//!
//! # Several members
//! Give the first one a [`Network`], which says where the others reach it: when it is opened, or [while it runs](RaftStore::connect).
//! Then open more that [join](Network::with_join) it. Each is a whole store: reads are linearizable wherever they are asked, and whoever does not lead passes writes on. A
//! majority has to be there for both.
//!
//! ```
//! use luthier_env::{Env, MemoryDisk};
//! use luthier_store::StoreExt;
//! use luthier_store_raft::{Network, Options, RaftStore, testing::SimulatedNetwork};
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let env = Env::simulated(1);
//! let wires = SimulatedNetwork::new(&env); // a `TcpTransport` between machines
//! let open = async |name: &str, join: &[&str]| {
//!     let machine = env.node(name, None);
//!     let network = Network::new(wires.at(name), name).with_join(join.iter().copied());
//!     RaftStore::open_member(&machine, Arc::new(MemoryDisk::new()), Options::default(), network).await
//! };
//! let first = open("a", &[]).await?;
//! first.put("k", "written alone").await?;
//! let (second, third) = (open("b", &["a"]).await?, open("c", &["a"]).await?);
//! assert_eq!(third.get("k").await?.expect("it is everywhere").value, "written alone");
//! second.put("k", "by a follower").await?;
//! # Ok::<_, luthier_store::Error>(()) }).unwrap();
//! ```
//!
//! A new member learns first, and [votes](MemberStatus::votes) by itself once it has caught up. One that lost its disk joins again as
//! another, and takes the place of the one that was found at its address. Members that are all new
//! [form a cluster together](Network::with_initial_cluster). [`Membership`](luthier_store::Membership) announces, updates, promotes and
//! removes members through any of them, and moves the leader. The leader refuses a change that would cost the majority.
//! A member that was removed never is one again: to come back, it starts with an empty directory.
//! When a majority is lost, any directory that is left can [go on alone](RaftStore::recover), also that of a removed member.
//!
//! `docs/store.md` in the repository is about sizing, backups and disasters.
//!
//! # How it works
//! A thread of its own drives the [`Node`], which is raft as a pure function: commands that came together are written as one
//! record with one fdatasync, committed, applied to the state machine of `luthier-store`, and answered. The reads of one that is
//! alone never go there; those of several ask the leader what is committed, all that came meanwhile with one question. No clock is
//! trusted for that: a leader that was frozen for a while serves nothing old.
//!
//! When the log has grown, the state is written as a checkpoint beside, while writes go on, and the log before it is removed. A
//! member that fell behind further than that is sent the state in pieces, beside too.
//!
//! `testing` runs whole clusters under virtual time with faults of every kind, and judges what their clients saw. So do this
//! crate's tests, and the example `sweep` over as many seeds as one likes.
//!
//! # On disk
//! | file | what |
//! |---|---|
//! | `identity` | whose the directory is |
//! | `state-INDEX` | the whole state, history included, as of a place in the log |
//! | `log-NUMBER` | the commands since, in segments filled with zeros before their first use |
//! | `lock` | held while the store is open |
//!
//! Each begins with what it is, a version, and the features its reader must know. A record that a crash tore was never
//! acknowledged, and is dropped; one that was acknowledged and has changed is refused.
//!
//! # Bounds
//! | what | bound | when it is reached |
//! |---|---|---|
//! | commands that wait | 4 MiB, 1024 | the next ones wait before they are taken |
//! | letters from other members that wait | 4096 | they are dropped, and sent again |
//! | answers that no majority gives | 10 s | a write is `Indeterminate`, a read `Unavailable` |
//! | entries kept for members who are behind | half of [`Options::log`], 16 times that while one is sent the state | it is sent the state |
//! | the log | [`Options::log`], or the size of the state | a checkpoint replaces it |
//! | state and history | see `luthier_store` | |

mod checkpoint;
mod compat;
mod directory;
mod entries;
mod header;
mod letter;
mod log;
mod member;
mod node;
mod place;
mod proposals;
mod reads;
mod store;
#[cfg(feature = "tcp")]
mod tcp;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod transport;
mod untouched;

#[allow(deprecated)]
pub use compat::{Batch, Letter, Place, Remains, Turn};
pub use directory::DataDirReport;
pub use entries::{LogEntry, WalRecord};
pub use letter::PeerMessage;
pub use luthier_store::MemberStatus;
pub use node::{Input, Node, Output};
pub use place::{Peer, ProposalId, SnapshotMetadata};
pub use store::{Options, RaftStore};
#[cfg(feature = "tcp")]
pub use tcp::{TcpTransport, Tls};
pub use transport::{Inbox, Network, Transport};
