//! An etcd v3 server and client for [`Store`](luthier_store::Store).
//!
//! - [`EtcdServer`] serves any store to etcd clients, such as `etcdctl` or a Kubernetes API server.
//! - [`EtcdStore`] is a store backed by an external etcd cluster.
//!
//! Together they make any store accessible over a network.
//!
//! ```
//! use luthier_env::{Cancel, Env};
//! use luthier_store::{MemoryStore, StoreExt};
//! use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, ServerOptions};
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let env = Env::real();
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let url = format!("http://{}", listener.local_addr()?);
//! let server = EtcdServer::new(&env, Arc::new(MemoryStore::new(&env)), ServerOptions::default());
//! let stop = Cancel::new();
//! let serving = env.spawn("etcd", {
//!     let stop = stop.clone();
//!     async move { server.serve(listener, None, stop).await }
//! });
//!
//! let store = EtcdStore::connect(&env, ClientOptions::new([url])).await?;
//! let revision = store.create("k", "v").await?.expect("the key is new");
//! assert_eq!(store.get("k").await?.expect("the key exists").modified, revision);
//! # stop.cancel(); drop(store); serving.await?;
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # Supported services
//!
//! - **KV**: complete, including nested transactions, all range options and `RangeStream`.
//! - **Watch**: multiplexed watches, filters, fragments, previous values and progress
//!   notifications. A stream that requires a leader ends when the member has none.
//! - **Lease**: complete, if the store has leases.
//! - **Maintenance**: status, snapshot (see [`snapshot`]), hashes, the NOSPACE alarm of a
//!   [`Quota`](luthier_store::Quota), and leadership transfer. Defragment is a no-op.
//! - **Cluster**: member list. Add, remove, update and promote if the store has
//!   [`Membership`](luthier_store::Membership). A member has one peer URL: see [`peer_address`].
//! - **Auth**: always reported as disabled. Use TLS client certificates for access control.
//! - gRPC health and reflection.
//! - `/health`, `/livez`, `/readyz`, `/version` and `/metrics` over HTTP. Metrics use etcd's names
//!   where the meaning is the same.
//!
//! # Bounds
//!
//! | resource | limit | at the limit |
//! |---|---|---|
//! | request size | [`ServerOptions::request`], [`ServerOptions::txn_ops`] | etcd's error |
//! | unread large responses | [`ServerOptions::replies`] | `ResourceExhausted` |
//! | unread large events | the same budget | the stream ends with `Unavailable`; clients resume |
//! | range scans | 8 each of serializable, linearizable and writing | the request waits |
//! | concurrent snapshots | 4 | `ResourceExhausted` |
//! | watches | [`ServerOptions::watches`] | a new watch is canceled with "too many requests" |
//! | lag of an unread watch | the store's history | the watch is canceled as compacted |
//! | streams per connection | 10,000 | the client waits |
//! | page size of [`EtcdStore`] | 5,000 keys | the next page is requested |

mod client;
mod codec;
mod cork;
pub mod proto;
mod server;
mod status;
mod streams;
mod tls;
mod wire;

pub use client::{Channel, ClientOptions, EtcdStore};
#[doc(inline)]
pub use luthier_store_recovery::snapshot;
pub use server::{EtcdServer, Member, ServerOptions, peer_address};
