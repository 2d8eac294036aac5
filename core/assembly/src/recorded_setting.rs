//! The names of the settings that a cluster records.

/// A recorded setting that [`with_changed_setting`](crate::Builder::with_changed_setting) can
/// overwrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Setting {
    /// The Service IP ranges. Existing Services keep their addresses.
    ServiceCidr,
    /// The NodePort range. Existing Services keep their ports.
    ServiceNodePortRange,
    /// The pod IP ranges. Existing nodes keep their pod CIDRs.
    ClusterCidr,
    /// The cluster's DNS domain. Running pods keep their search domains.
    ClusterDomain,
    /// The keys in the `pki` directory. Secrets that they cannot decrypt are hidden from the API.
    Keys,
    /// The storage backend. No data is copied.
    Datastore,
    /// All settings of [`ClusterNetwork`](crate::ClusterNetwork). Those that are not given return
    /// to their defaults. A node follows when it is restarted, and a change of encryption at once.
    /// An encrypted cluster must be given its overlay.
    Network,
    /// The store's history, after it was replaced by an older copy in another way than by
    /// restoring a snapshot. Nodes accept it, and stop the pods that it lacks.
    History,
}
