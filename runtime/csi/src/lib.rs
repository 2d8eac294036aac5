//! CSI drivers as a [`VolumePlugin`](luthier_kubelet::VolumePlugin) of the kubelet.
//!
//! [`Csi`] is the node's side of the Container Storage Interface, as Kubernetes 1.36 uses it. It
//! registers drivers, describes them in the Node and its CSINode, and stages, publishes, expands
//! and measures their volumes. `docs/features/volumes.md` has the behaviour that users see.
//!
//! ```
//! use luthier_csi::{Csi, Options};
//! use luthier_env::{Cancel, Env};
//! use luthier_kubelet::Builder;
//! use luthier_plugins::{CSI_PLUGIN, Watcher};
//! use std::{io, path::Path, sync::Arc};
//!
//! async fn add_csi(
//!     env: Env,
//!     client: kube::Client,
//!     kubelet: Builder,
//!     root: &Path,
//!     stop: Cancel,
//! ) -> io::Result<Builder> {
//!     let csi = Arc::new(Csi::open(env.clone(), client, Options::new("worker-1", root)).await?);
//!     let watcher = Watcher::new(env.clone(), root.join("plugins_registry"))
//!         .with_handler(CSI_PLUGIN, csi.clone());
//!     env.spawn("plugins", watcher.run(stop)).detach();
//!     Ok(kubelet.node_name("worker-1").root_dir(root).volume_plugin(csi))
//! }
//! ```
//!
//! # Guarantees
//! - A volume is in the Node's `status.volumesInUse` before its attachment is checked, and until it
//!   is unstaged.
//! - Calls that change a volume do not overlap, also if the kubelet stops waiting for one.
//! - A file is synced before each stage and publish, and stays until that is undone. So the undoing
//!   call follows after a kill at any point. Only a first call that has failed for good needs none.
//! - A volume is unstaged only when no pod uses it.
//! - No file in a volume is deleted here.
//! - Without drivers, it writes the CSINode and one annotation, and has no watch and no timer.
//!
//! # Bounds
//! | what | bound | then |
//! |---|---|---|
//! | a call to a driver | 2 min; `NodeGetCapabilities` 20 s, statistics 30 s | it fails, with an unknown outcome |
//! | a request to the API | 10 s | it fails |
//! | the wait for a driver's registration | 5 s | the operation fails and is retried |
//! | the wait for an attachment | 1 min | the same |
//! | an operation without an event | 10 s | the pod gets one, and the operation goes on |
//! | the delay between attempts to unstage, or to write the Node | 30 s | |
//! | the age of statistics | 30 s; 5 min if the driver needs more than 1 s | they are left out |
//!
//! # Health
//! The checks `csi-node` and `csi-unstage` are advisory.

mod api;
mod attachment;
mod credentials;
mod driver;
mod error;
mod expansion;
mod files;
mod host;
mod mount;
mod node;
mod plugin;
mod registration;
mod spec;
mod state;
mod stats;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod unmount;

pub use plugin::{Csi, Options};
