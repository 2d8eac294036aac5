//! Volumes that are directories on a node, compatible with k3s's local-path provisioner.
//!
//! The [`Provisioner`] runs with the other controllers and is the only writer of PersistentVolumes.
//! [`LocalDirectories`] runs on each node and creates and removes directories. They exchange
//! [tasks](task) through annotations of the Node, and a node [confirms](confirmation) each removal
//! with the PersistentVolume.

mod class;
mod confirmation;
mod directories;
mod disk;
mod provisioner;
mod task;
mod volume;

pub(crate) use class::StorageClassInstaller;
pub use directories::LocalDirectories;
use luthier_apimachinery::local_path::PROVISIONER;
pub(crate) use provisioner::Provisioner;

/// The name of the control plane's two local-path controllers.
pub(crate) const CONTROLLER_NAME: &str = "local-path-provisioner";
