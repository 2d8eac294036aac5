//! The servers and agents of a cluster, without Kubernetes: who belongs to it, and how it survives
//! the loss of a disk.
//!
//! The crate opens no socket and has no protocol. You carry its values in requests of your own, as
//! the fleet of `luthier-orchestrator` does. All files are on a [`Disk`](luthier_env::Disk), so it
//! also runs in the simulator.
//!
//! | Part | Job |
//! |---|---|
//! | [`Folder`] | locks a directory, and keeps a machine's identity and place in it |
//! | [`Member`] | runs a server's Raft store, refuses to start after a [`Loss`], and recovers from the loss of a majority |
//! | [`SharedMember`] | does the same on any store that the servers share, such as etcd |
//! | [`Authority`] | issues and revokes tokens, and authenticates callers |
//! | [`ServerMonitor`] | compares the servers' clocks and health, so that nothing is removed on one wrong clock |
//! | [`Roster`] | admits agents, renews their certificates and removes them |
//! | [`MachineEvidence`] | derives whether a machine is healthy, suspect, quarantined, lost or removed |
//! | [`Backups`] | saves the store and the keys on a [`Schedule`], and restores them |
//! | [`directory`] | guards a real directory's files, and backs up trees |
//! | [`recovery`] | lets a client fail over, and refuse a server that has lost data |
//!
//! A program with files and records of its own, such as the Kubernetes cluster, uses the parts that
//! those are made of:
//!
//! | Part | Job |
//! |---|---|
//! | [`StoreEvidence`] | decides whether a server opens, fetches or creates its store, or must not start |
//! | [`peer_tls`] | lets only the servers reach each other's Raft port |
//! | [`check_remote_join`] | refuses a join in which a server could not be reached |
//! | [`NewToken`] | draws a join token with its expiry |
//! | [`Series`], [`write_snapshot`] | name, write and prune snapshot files |
//!
//! ```
//! use luthier_env::{Env, MemoryDisk};
//! use luthier_membership::{Backups, ErrorKind, Folder, Loss, Member};
//! use luthier_store::StoreExt;
//! use luthier_store_raft::{Network, testing::SimulatedNetwork};
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
//! let env = Env::simulated(1);
//! let [identity, store, new_store, remote] = [(); 4].map(|()| Arc::new(MemoryDisk::new()));
//! let folder = || Folder::open(&env, identity.clone(), "server", "pool");
//! let start = async |store: Arc<MemoryDisk>| {
//!     let prepared = Member::builder(folder()?, store).prepare()?;
//!     // Between machines, bind a `TcpTransport` with `prepared.tls()`.
//!     prepared.start(Network::new(SimulatedNetwork::new(&env).at("a"), "a")).await
//! };
//!
//! let member = start(store).await?;
//! member.store().put("job", "waiting").await?;
//! let backups = Backups::on(remote);
//! let name = member.back_up(&backups).await?;
//! member.stop().await;
//!
//! // On an empty store the server does not start, until the backup is restored there.
//! let refusal = start(new_store.clone()).await.unwrap_err();
//! assert_eq!(refusal.kind(), ErrorKind::Lost(Loss::Store));
//! backups.read(&env, &name).await?.restore(&folder()?, new_store.clone()).await?;
//! assert!(start(new_store).await?.store().get("job").await?.is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(()) })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Caveats
//! Each server and each backup has the CA's key, which is never replaced. A restore, or an
//! accepted loss of data, undoes the revocations that it lacks.
//!
//! # Bounds
//!
//! | Resource | Bound | At the bound |
//! |---|---|---|
//! | Agents; a certificate request | 16,384; 4 KiB | It is refused |
//! | Records of removed agents | 4,096 | The oldest is dropped |
//! | Issued tokens that have not expired | 1,024 | A new one is refused |
//! | A file of a [`Folder`] | 1 MiB | It counts as damaged |
//! | Backups of one server | 5, or as set | The oldest is removed |

mod authority;
mod backup;
mod clocks;
mod error;
mod evidence;
mod folder;
mod health;
mod identity;
mod keys;
mod marks;
mod member;
mod monitor;
mod peers;
mod reader;
mod roster;
mod schedule;
mod series;
mod shared;
mod tokens;

pub use authority::{Authority, Caller, Session};
pub use backup::{Backup, Backups};
pub use clocks::AgreedTime;
pub use error::{Error, ErrorKind, Loss, Result};
pub use evidence::{StoreEvidence, StorePlan, StoreRefusal};
pub use folder::Folder;
pub use health::{MachineEvidence, MachineHealth, MachineReason, MachineState};
pub use keys::{Keys, Role, server_name};
pub use luthier_directory as directory;
pub use luthier_store_recovery as recovery;
pub use member::{Member, MemberBuilder, PreparedMember};
pub use monitor::ServerMonitor;
pub use peers::{PeerNames, check_remote_join, peer_tls};
pub use roster::{Admission, AgentId, Permit, Process, Roster};
pub use schedule::Schedule;
pub use series::{Series, write_snapshot};
pub use shared::{Continuity, SharedMember, SharedMemberBuilder};
pub use tokens::NewToken;
#[doc(hidden)]
pub use tokens::TokenRecord;
