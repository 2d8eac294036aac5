//! The decision whether a starting server may open or create its store.

/// The facts that a starting server has about its Raft store before it opens it.
///
/// A [`Member`](crate::Member) reads them from its folder. With a layout of your own, fill them in
/// and follow the [`plan`](Self::plan).
///
/// ```
/// use luthier_membership::{StoreEvidence, StorePlan, StoreRefusal};
///
/// let mut evidence = StoreEvidence::default();
/// assert_eq!(evidence.plan(), Ok(StorePlan::Found));
/// evidence.remembers_cluster = true;
/// assert_eq!(evidence.plan(), Err(StoreRefusal::Missing));
/// evidence.joins_others = true;
/// assert_eq!(evidence.plan(), Ok(StorePlan::Join));
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct StoreEvidence {
    /// Whether the store's folder has an initialized store.
    pub has_store: bool,
    /// Whether files outside that folder show that there has been one.
    pub remembers_cluster: bool,
    /// Whether they show that it had other members. Then no loss can be accepted.
    pub remembers_peers: bool,
    /// Whether there is another server from which to fetch the store.
    pub joins_others: bool,
    /// Whether the operator accepts [`Loss::Store`](crate::Loss::Store).
    pub accepts_empty: bool,
    /// Whether the operator accepts [`Loss::History`](crate::Loss::History).
    pub accepts_older: bool,
}

/// The way in which a server gets its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePlan {
    /// Open the existing one.
    Open,
    /// [Skip the revisions](luthier_store_raft::RaftStore::skip_lost_revisions) that it may have
    /// lost, and open it as a restored one.
    SkipLostRevisions,
    /// Fetch it from the other servers.
    Join,
    /// Create the first store of a new cluster.
    Found,
    /// Create an empty one in place of the lost one.
    Replace,
}

/// The reason why a server must not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreRefusal {
    /// It would serve an empty store under its cluster's CA.
    Missing,
    /// Its store is missing, and other servers may have the data.
    MissingWithPeers,
    /// It is to accept an older store, and other servers may have a newer one.
    OlderWithPeers,
}

impl StoreEvidence {
    /// Decides how the server gets its store.
    ///
    /// # Errors
    /// Fails if the start would give up data without consent, or split the cluster.
    pub fn plan(self) -> Result<StorePlan, StoreRefusal> {
        if self.has_store {
            return match (self.accepts_older, self.remembers_peers) {
                (false, _) => Ok(StorePlan::Open),
                (true, false) => Ok(StorePlan::SkipLostRevisions),
                (true, true) => Err(StoreRefusal::OlderWithPeers),
            };
        }

        if self.joins_others {
            Ok(StorePlan::Join)
        } else if !self.remembers_cluster {
            Ok(StorePlan::Found)
        } else if self.remembers_peers {
            Err(StoreRefusal::MissingWithPeers)
        } else if self.accepts_empty {
            Ok(StorePlan::Replace)
        } else {
            Err(StoreRefusal::Missing)
        }
    }
}
