//! Both ends of the Container Network Interface (CNI), versions 0.1.0 to 1.1.0.
//!
//! | item | role |
//! |---|---|
//! | [`Cni`] | the runtime: any CNI plugins as a [`NetworkPlugin`](luthier_net::NetworkPlugin) |
//! | [`serve()`] | the plugin: any `NetworkPlugin` as a CNI program |
//! | [`forward`], [`Relay`] | the plugin, for a `NetworkPlugin` in a process that keeps running |
//!
//! ```
//! use luthier_env::Env;
//! use luthier_net::NetworkPlugin;
//! use luthier_net_cni::{Cni, CniOptions};
//!
//! # let directory = tempfile::tempdir().unwrap();
//! # let directory = directory.path();
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let options = CniOptions::new(directory.join("state")).with_conf_dir(directory.join("net.d"));
//! let network = Cni::open(&Env::real(), options).await?;
//!
//! // The network is ready once its configuration file and its plugins are installed.
//! let reason = network.status().await.unwrap_err();
//! assert!(reason.to_string().contains("no CNI configuration"));
//! # Ok::<_, luthier_net::Error>(())
//! # }).unwrap();
//! ```
//!
//! # Invariants
//! - Every `ADD` is recorded on disk before it runs, and its record stays until `DEL` succeeds.
//! - No plugin gets a second `ADD` for an attachment without a `DEL` in between.
//! - Every run of a plugin is limited in time and in output.

mod client;
mod result;
mod runtime_config;
mod serve;
mod state_file;
#[cfg(test)]
mod tests;
mod version;

pub use client::{Cni, CniOptions, ConfigSummary};
pub use serve::{Invocation, NetworkConfig, Relay, Response, forward, serve};
