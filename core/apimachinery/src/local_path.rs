//! The names by which components recognize the volumes of the local-path provisioner.

/// The `provisioner` of its StorageClasses, which is that of k3s.
pub const PROVISIONER: &str = "rancher.io/local-path";
