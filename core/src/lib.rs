//! Control loops: the part of an orchestrator that looks at what is, compares it with what is wanted, and acts.
//!
//! A [`ControlLoop`] reconciles one key at a time. The [`Runner`] decides when: it feeds the loop's [`Sources`] into a
//! keyed queue with priorities and back-off, bounds how much runs at once, sets a time limit, contains panics, and stops
//! in order. [`Shared`] caches hold what loops read. Nothing here knows a store or Kubernetes; `luthier-kube` adds that.
//!
//! ```
//! use luthier_core::{Cache, ControlLoop, Ctx, Next, Options, Runner, Shared, Sources};
//! use luthier_env::{Cancel, Env};
//! use std::{convert::Infallible, sync::Arc};
//!
//! /// Keeps `have` at twice of what `want` says.
//! struct Double { want: Arc<Shared<String, u32>>, have: Arc<Shared<String, u32>> }
//!
//! #[async_trait::async_trait]
//! impl ControlLoop for Double {
//!     type Key = String;
//!     type Error = Infallible;
//!     fn name(&self) -> &'static str { "double" }
//!     fn sources(&self, s: &mut Sources<String>) { s.keys(&*self.want); }
//!     async fn reconcile(&self, _: &Ctx, key: &String) -> Result<Next, Infallible> {
//!         match self.want.get(key) {
//!             Some(n) => self.have.put(key.clone(), *n * 2),
//!             None => self.have.remove(key), // a deletion is a key like any other
//!         }
//!         Ok(Next::Done)
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let (env, stop) = (Env::simulated(1), Cancel::new());
//! let (want, have) = (Arc::new(Shared::synced()), Arc::new(Shared::synced()));
//! let mut runner = Runner::new(env.clone());
//! runner.add(Double { want: want.clone(), have: have.clone() }, Options::default());
//! let done = env.spawn("loops", runner.run(stop.clone()));
//! want.put("a".to_owned(), 21);
//! env.sleep(std::time::Duration::from_millis(1)).await;
//! assert_eq!(have.get(&"a".to_owned()).as_deref(), Some(&42));
//! stop.cancel();
//! assert!(done.await.unwrap().stragglers.is_empty());
//! # });
//! ```
//!
//! # Invariants
//! - One key is never reconciled twice at the same time by one runner.
//! - What changes while a key is reconciled makes it run again.
//! - A key that keeps failing for 5 s is logged at `warn` with its cause, and fails the advisory
//!   health check `reconcile` of [`Env::health`](luthier_env::Env::health) until it succeeds.
//! - Everything is bounded: a subscriber holds at most one pending change a key, a loop at most
//!   [`Options::workers`] reconciles, and each of these at most [`Options::limit`] of time.
//!
//! # Caveats
//! - A reconcile that reaches its limit is dropped at the await where it stands, and comes again: whatever it does must bear
//!   being done half, and twice.
//! - Nothing is remembered over a restart. All keys come again; what a loop must know belongs into what it reconciles.

mod cache;
mod control_loop;
mod elect;
mod failure;
mod metrics;
mod queue;
mod runner;
mod sources;
#[cfg(feature = "testing")]
pub mod testing;

pub use cache::{Cache, Delta, Shared};
pub use control_loop::{ControlLoop, Ctx, Key, Next, Retry};
pub use elect::{Elector, Leadership, lead};
pub use failure::{error_chain, panic_message};
pub use metrics::{LoopMetrics, Metrics};
pub use runner::{Observer, Options, Outcome, Reconciled, Report, Runner};
pub use sources::Sources;
