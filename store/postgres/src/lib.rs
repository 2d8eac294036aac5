//! A [`Store`](luthier_store::Store) that several servers share through PostgreSQL 12 or later.
//!
//! ```no_run
//! use luthier_env::Env;
//! use luthier_store::StoreExt;
//! use luthier_store_postgres::{PostgresOptions, PostgresStore};
//!
//! # async fn run() -> luthier_store::Result<()> {
//! let options = PostgresOptions::from_url("postgres://shop:secret@db.example/shop")?;
//! let store = PostgresStore::connect(&Env::real(), options).await?;
//! store.put("greeting", "hello").await?;
//! # Ok(()) }
//! ```
//!
//! # How it works
//!
//! The database holds a journal of commands, and each server applies it to a
//! [`StateMachine`](luthier_store::StateMachine) in its own memory. PostgreSQL only orders the
//! entries and keeps them. A server appends all commands that are waiting as one entry, and reads
//! the entries of the others every 10 ms and before each linearizable read.
//!
//! Every statement is a transaction of its own, and no session has any state. So a pooler in
//! transaction mode may stand in between, and no lock is held over a round trip. That also rules out
//! `LISTEN`, which is why servers poll.
//!
//! # Guarantees
//!
//! - **A write is applied at most once.** Each entry has a random ID. After a lost reply the server
//!   appends the same entry again, which does nothing if it is already there.
//! - **Nothing is served that a synchronous standby may lack.** A primary that restarts shows
//!   commits that it has not replicated. Where there are such standbys, a server therefore waits for
//!   a commit of its own before it applies what it has read.
//! - **No revision is given to two states.** A restore looks like a restart from inside the
//!   database. So after each start of PostgreSQL, and in each copy of the tables, the next write
//!   [skips](luthier_store::SkippedRevisions) to a revision that is taken from the clock.
//! - **A loss is noticed.** A server whose last entry is no longer in the journal
//!   [fails](luthier_store::Store::failed).
//!
//! # Assumptions
//!
//! At most one of the database's hosts accepts writes, and `fsync` is on. A server that is cut off
//! within the last five bytes of a statement holds the others up until PostgreSQL drops it.
//!
//! # Bounds
//!
//! | Resource | Bound | At the bound |
//! |---|---|---|
//! | Connections of a server | One, and a second during a checkpoint | |
//! | Time of a request | 15 s | `Indeterminate` for a write that was sent, otherwise `Unavailable` |
//! | Time of a statement | 10 s, or 10 min in a checkpoint | The server connects again |
//! | Waiting requests | 1,024 writes and 1,024 reads | Further ones wait |
//! | Journal after the checkpoint | 16 MiB, or the size of the state if that is more | A new checkpoint is written, and the journal before the previous one is deleted |
//! | Lag of a server | The journal that is kept | It loads the checkpoint |

mod checkpoint;
mod connection;
mod journal;
mod lease_clock;
mod options;
mod parameters;
mod replica;
mod schema;
mod sequencer;
mod store;
mod tls;
mod url;

pub use options::PostgresOptions;
pub use store::PostgresStore;
