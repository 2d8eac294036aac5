//! Deprecated aliases that keep the former names of renamed items compiling.

#![allow(deprecated)]

#[deprecated(since = "0.1.0", note = "renamed to `WalRecord`")]
#[doc(hidden)]
pub type Batch = crate::WalRecord;

#[deprecated(since = "0.1.0", note = "renamed to `PeerMessage`")]
#[doc(hidden)]
pub type Letter = crate::PeerMessage;

#[deprecated(since = "0.1.0", note = "renamed to `SnapshotMetadata`")]
#[doc(hidden)]
pub type Place = crate::SnapshotMetadata;

#[deprecated(since = "0.1.0", note = "renamed to `DataDirReport`")]
#[doc(hidden)]
pub type Remains = crate::DataDirReport;

#[deprecated(since = "0.1.0", note = "renamed to `ProposalId`")]
#[doc(hidden)]
pub type Turn = crate::ProposalId;

impl crate::Node {
    #[deprecated(since = "0.1.0", note = "renamed to `metadata`")]
    #[doc(hidden)]
    pub fn place(&self) -> &crate::SnapshotMetadata {
        self.metadata()
    }
}

#[cfg(feature = "testing")]
pub(crate) mod testing {
    use crate::testing::{InjectedBug, SimulatedNetwork, Simulation};

    #[deprecated(since = "0.1.0", note = "renamed to `Response`")]
    #[doc(hidden)]
    pub use crate::testing::Response as Answer;

    #[deprecated(since = "0.1.0", note = "renamed to `InjectedBug`")]
    #[doc(hidden)]
    pub use crate::testing::InjectedBug as Planted;

    #[deprecated(since = "0.1.0", note = "renamed to `Observation`")]
    #[doc(hidden)]
    pub use crate::testing::Observation as Seen;

    #[deprecated(since = "0.1.0", note = "renamed to `WatchHistory`")]
    #[doc(hidden)]
    pub type Watched = crate::testing::WatchHistory;

    impl Simulation {
        #[deprecated(since = "0.1.0", note = "renamed to `with_injected_bug`")]
        #[doc(hidden)]
        pub fn with_planted(self, bug: InjectedBug) -> Self {
            self.with_injected_bug(bug)
        }
    }

    impl SimulatedNetwork {
        #[deprecated(since = "0.1.0", note = "renamed to `heal`")]
        #[doc(hidden)]
        pub fn mend(&self, from: &str, to: &str) {
            self.heal(from, to);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Batch, Letter, Place, Remains, Turn,
        testing::{Answer, Planted, Seen, SimulatedNetwork, Simulation, Watched},
    };

    #[test]
    fn former_names_still_compile() {
        let metadata = Place {
            voters: vec![1],
            ..Place::default()
        };
        assert!(metadata.has(1));
        let _ = (Batch::default(), Letter::default(), Turn::default());
        let _ = (
            crate::Node::place,
            None::<Remains>,
            None::<Watched>,
            Answer::Txn,
            Seen::Changes,
            SimulatedNetwork::mend,
        );
        let _ = Simulation::new(1).with_planted(Planted::SkippedSync);
    }
}
