//! The etcd v3 protocol at both ends of a [`Store`](luthier_store::Store): any store as an etcd, any etcd as a store.
//!
//! [`EtcdServer`] lets the clients of etcd use a store: `etcdctl`, or a Kubernetes API server. [`EtcdStore`] is a store that lives
//! in an etcd somewhere else, which whoever has outgrown one machine may well run already. Between the two, a store can be used
//! across a network.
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
//! let serving = env.spawn("etcd", { let stop = stop.clone(); async move { server.serve(listener, None, stop).await } });
//!
//! let store = EtcdStore::connect(&env, ClientOptions::new([url])).await?;
//! let made = store.create("k", "v").await?.expect("it was not there");
//! assert_eq!(store.get("k").await?.expect("it is there").modified, made);
//! # stop.cancel(); drop(store); serving.await?;
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # What is served
//! | service | |
//! |---|---|
//! | KV | everything: nested transactions, all flags and orders of a range, answers in a stream |
//! | Watch | any number on one stream; filters, fragments, previous values, progress; ended without a leader if the client requires one |
//! | Lease | everything, if the store has leases |
//! | Maintenance | status, snapshot (see [`snapshot`]), hashes, the NOSPACE alarm of a [`Quota`](luthier_store::Quota), moving the leader; a defragmentation has nothing to do |
//! | Cluster | list; add, remove, update and promote if the store has [`Membership`](luthier_store::Membership). A member has one peer URL: see [`peer_address`] |
//! | Auth | answered as switched off: TLS decides who gets in |
//! | gRPC health and reflection; `/health`, `/livez`, `/readyz`, `/version` over HTTP | |
//! | `/metrics` | under etcd's names, where they mean the same |
//!
//! # Bounds
//! | what | bound | when it is reached |
//! |---|---|---|
//! | a request | [`ServerOptions::request`], [`ServerOptions::txn_ops`] | refused in etcd's words |
//! | large replies not yet read | [`ServerOptions::replies`] | `ResourceExhausted`; a stream of watches ends with `Unavailable`, and is resumed |
//! | requests that read ranges of keys | 8 at a time each of the serializable, the linearizable and the writing ones | they wait for their turn |
//! | snapshots | 4 at a time | `ResourceExhausted` |
//! | watches | [`ServerOptions::watches`] | a new one is canceled: "too many requests" |
//! | a watch that is not read | its place in the store's history | canceled as compacted, when history goes beyond it |
//! | streams of a connection | 10,000 | the client waits |
//! | an answer to [`EtcdStore`] | 5,000 keys | the next page is asked for |

mod client;
mod codec;
mod cork;
pub mod proto;
mod server;
pub mod snapshot;
mod status;
mod streams;
mod wire;

pub use client::{Channel, ClientOptions, EtcdStore};
pub use server::{EtcdServer, Member, ServerOptions, peer_address};
