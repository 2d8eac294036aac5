//! Volumes that are directories on a node, as k3s's local-path provisioner makes them.
//!
//! The [`Provisioner`] runs with the other control loops and is the only writer of
//! PersistentVolumes. [`LocalDirectories`] runs on each node and creates and removes directories.
//! They exchange [tasks](task) through annotations of the Node, so a node needs no right beyond
//! those it has on its own Node object.

mod class;
mod directories;
mod disk;
mod provisioner;
mod task;
mod volume;

pub(crate) use class::DefaultClass;
pub use directories::LocalDirectories;
pub(crate) use provisioner::Provisioner;

/// The name of the loops on the master.
pub(crate) const LOOP_NAME: &str = "local-path-provisioner";
/// The `provisioner` of a StorageClass whose volumes are made here.
const PROVISIONER: &str = "rancher.io/local-path";
