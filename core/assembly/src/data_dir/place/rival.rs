//! The signs that the cluster from which a store was copied or restored lives on.

use super::record::Record;
use crate::{DataDir, Error};
use luthier_directory::Rival;

impl DataDir {
    /// Returns the evidence for a rival, unless a server has acted on it.
    pub(crate) fn rival(&self) -> Result<Option<Rival>, Error> {
        // On a full disk, the record may still describe the previous place.
        let record = Record::of(self)?;
        Ok(record.rival.max(record.place.sign_of_rival(&self.path)))
    }

    /// Returns the time since the Unix epoch at which a directory without a record was created or
    /// copied, unless a server has compared it with the store.
    pub(crate) fn unverified_birth(&self) -> Result<Option<std::time::Duration>, Error> {
        Ok(Record::of(self)?.unverified_birth)
    }

    /// Records that a server has acted on the evidence, and whether it has found more in the store.
    pub(crate) fn forget_rival(&self, is_store_inherited: bool) -> Result<(), Error> {
        let mut record = Record::of(self)?;
        if is_store_inherited {
            record.suspect(Rival::Unlikely);
            record.heartbeats = Some(super::record::Inherited::All);
        }

        record.make_home(&self.path)?;
        record.rival = None;
        record.unverified_birth = None;
        record.write(&self.path)
    }
}

#[cfg(feature = "etcd")]
impl DataDir {
    /// Records that the directory gets a saved store. `has_served` is whether it had that cluster.
    pub(crate) fn expect_rival(&self, has_served: bool) -> Result<(), Error> {
        let mut record = Record::of(self)?;
        // Only the original itself, with a damaged store, is known to replace the original.
        let rival = match record.strongest_rival {
            None if has_served => return Ok(()),
            Some(Rival::Unlikely) if has_served => Rival::Unlikely,
            _ => Rival::Possible,
        };
        record.suspect(rival);
        record.write(&self.path)
    }
}
