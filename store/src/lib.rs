//! Where an orchestrator keeps what it knows: an ordered map from bytes to bytes, with revisions, transactions and watches.
//!
//! [`Store`] is what the Kubernetes API asks of etcd, as a trait. Whoever has one has a control plane's memory: the API server
//! runs on any. [`MemoryStore`] is here; `luthier-store-raft` keeps one on disks.
//!
//! ```
//! use futures::StreamExt;
//! use luthier_env::Env;
//! use luthier_store::{KeyRange, MemoryStore, Store, StoreExt, WatchRequest};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
//! let store = MemoryStore::new(&Env::real());
//! let made = store.create("pods/a", "pending").await?.expect("it was not there");
//!
//! // whoever saw revision `made` may replace it; nobody else wrote since
//! assert!(store.update("pods/a", made, "running").await?.is_some());
//! assert!(store.update("pods/a", made, "late").await?.is_none());
//!
//! // every change after a revision, in order, one item for each revision
//! let mut changes = store.watch(WatchRequest::new(KeyRange::prefix("pods/")).with_after(made)).await?;
//! let next = changes.next().await.expect("a watch goes on")?;
//! assert_eq!(next.events[0].kv.value, "running");
//! # Ok::<_, luthier_store::Error>(()) }).unwrap();
//! ```
//!
//! A store offers those of the optional parts that it has: [`Leases`], [`Backup`], [`Quota`], [`Membership`].
//!
//! # A store of your own
//! - With storage that orders writes and keeps revisions, as etcd does: implement [`Store`].
//! - With a disk or a database that can append: the [`State`] machine does the rest. Put [`Command`]s in order, keep them, apply
//!   them to a [`StateMachine`], and let [`LocalStore`] make a [`Store`] of it. Feature `journal` has that ready for anything that can
//!   append bytes and read them back; `examples/redb-journal` does so over redb.
//!
//! Feature `testing` has the contract as test functions, for any [`Store`].
//!
//! The decoders of this crate and of those below it are fuzzed in their unit tests. For ten minutes each:
//! `LUTHIER_FUZZ_SECONDS=600 cargo test -p 'luthier-store*' --lib fuzz`.
//!
//! # Bounds
//! | what | bound | when it is reached |
//! |---|---|---|
//! | a transaction | [`Limits::txn`] | `TooLarge` |
//! | the whole state | [`Limits::quota`] | `NoSpace`, until the alarm is disarmed: see [`Quota`] |
//! | history | [`Limits::history`] | the older half is compacted |
//! | a watch that is not read | its place in the history | `Compacted`, when history goes beyond it |

mod compat;
mod error;
mod expiry;
mod ext;
mod history;
mod index;
#[cfg(feature = "journal")]
pub mod journal;
mod keys;
mod lease;
mod local;
mod machine;
mod membership;
mod quota;
mod range;
mod record;
mod state;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod txn;
mod versions;
mod watch;
mod watchers;
#[cfg(feature = "journal")]
mod wire;

#[allow(deprecated)]
pub use compat::{Answer, Figure, Is, Keys, Machine};
pub use error::{Error, ErrorKind, Result};
pub use ext::StoreExt;
pub use keys::{KeyRange, KeyValue, Revision};
pub use lease::{Lease, LeaseId, Leases};
pub use local::{InMemory, Limits, LocalStore, MemoryStore, Sequencer};
pub use machine::StateMachine;
pub use membership::{ClusterStatus, Latencies, MemberRefusal, MemberStatus, Membership};
pub use quota::Quota;
pub use range::{RangeRequest, RangeResponse};
pub use state::{ApplyResult, Command, State};
pub use store::{Backup, BackupStream, Store, StoreStatus};
pub use txn::{Compare, CompareOp, CompareTarget, Delete, Op, OpResponse, Put, Txn, TxnResponse};
pub use watch::{Changes, Event, EventKind, WatchRequest, WatchStream};
#[cfg(feature = "journal")]
pub use wire::Loader;
