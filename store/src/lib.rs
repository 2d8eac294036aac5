//! An ordered key-value store with MVCC revisions, transactions and watches.
//!
//! The [`Store`] trait covers what the Kubernetes API needs from etcd, and the API server runs on
//! any implementation. This crate provides [`MemoryStore`]. `luthier-store-raft` provides a
//! durable, replicated store.
//!
//! ```
//! use futures::StreamExt;
//! use luthier_env::Env;
//! use luthier_store::{KeyRange, MemoryStore, Store, StoreExt, WatchRequest};
//!
//! # let mut builder = tokio::runtime::Builder::new_current_thread();
//! # builder.enable_all().build().unwrap().block_on(async {
//! let store = MemoryStore::new(&Env::real());
//! let created = store.create("pods/a", "pending").await?.expect("the key already exists");
//!
//! // Compare-and-swap: only the first update from revision `created` succeeds.
//! assert!(store.update("pods/a", created, "running").await?.is_some());
//! assert!(store.update("pods/a", created, "stale").await?.is_none());
//!
//! // A watch yields every change after a revision, in order, one item per revision.
//! let request = WatchRequest::new(KeyRange::prefix("pods/")).with_after(created);
//! let next = store.watch(request).await?.next().await.expect("the watch ended")?;
//! assert_eq!(next.events[0].kv.value, "running");
//! # Ok::<_, luthier_store::Error>(()) }).unwrap();
//! ```
//!
//! A store may also offer the optional APIs [`Leases`], [`Backup`], [`Quota`] and [`Membership`].
//! One that keeps all its history, as etcd does, needs [`compact_periodically`].
//!
//! # Implementing a store
//!
//! - To change some operations of an existing store, implement [`StoreWrapper`].
//! - If the backend orders writes and keeps revisions, as etcd does, implement [`Store`].
//! - If the backend can only append, reuse the MVCC [`State`]. Order and persist [`Command`]s,
//!   apply them to a [`StateMachine`], and wrap it in a [`LocalStore`]. The `journal` feature does
//!   this for any backend that can append records and read them back. `examples/redb-journal` uses
//!   it with redb.
//!
//! With the `testing` feature, `testing::verify_strict` runs the contract tests against any
//! [`Store`], and `testing::journal::verify` those of a journal.
//!
//! The unit tests of the store crates fuzz their decoders. To fuzz each for ten minutes, run
//! `LUTHIER_FUZZ_SECONDS=600 cargo test -p 'luthier-store*' --lib fuzz`.
//!
//! # Bounds
//!
//! | Resource | Bound | At the bound |
//! |---|---|---|
//! | Transaction size | [`Limits::txn`] | `TooLarge` |
//! | State size | [`Limits::quota`] | `NoSpace` until the alarm is disarmed; see [`Quota`] |
//! | History size | [`Limits::history`], [`Limits::early_compaction`] | The older half is compacted |
//! | Unread watch | One cursor into the history | `Compacted` once compaction passes the cursor |

mod compaction;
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
mod skipped;
mod state;
mod status;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod txn;
mod versions;
mod watch;
mod watchers;
#[cfg(feature = "journal")]
mod wire;
mod wrapper;

pub use compaction::compact_periodically;
#[allow(deprecated)]
pub use compat::{Answer, Figure, Is, Keys, Machine};
pub use error::MemberRefusal;
pub use error::{Error, ErrorKind, Result};
pub use ext::StoreExt;
pub use keys::LeaseId;
pub use keys::{KeyRange, KeyValue, Revision};
pub use lease::{Lease, Leases};
pub use local::{InMemory, Limits, LocalStore, MemoryStore, Sequencer};
pub use machine::StateMachine;
pub use membership::{ClusterStatus, Latencies, MemberStatus, Membership};
pub use quota::Quota;
pub use range::{RangeRequest, RangeResponse};
pub use skipped::SkippedRevisions;
pub use state::{ApplyResult, Command, State};
pub use status::StoreStatus;
pub use store::{Backup, BackupStream, Store};
pub use txn::{Compare, CompareOp, CompareTarget, Delete, Op, OpResponse, Put, Txn, TxnResponse};
pub use watch::{Changes, Event, EventKind, WatchRequest, WatchStream};
#[cfg(feature = "journal")]
pub use wire::Loader;
pub use wrapper::{StoreWrapper, WrappedStore};
