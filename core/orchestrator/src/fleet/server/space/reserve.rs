//! The end of the quota, which a work can use only for its deletion.

use super::Space;
use crate::fleet::{server::records::WORK, status::Entry};
use luthier_env::lock;
use luthier_store::{Error, ErrorKind, Op, Put, Result, Txn};

const RESERVE_PERCENT: u64 = 5;
/// A deletion writes the spec once more.
const MIN_RESERVE_BYTES: u64 = 96 << 10;
/// The allowance for a key's metadata in etcd (`server/storage/quota.go`).
const PUT_OVERHEAD_BYTES: usize = 256;

/// The total bytes of this server's writes of work.
#[derive(Debug, Default)]
pub(super) struct Writes {
    begun: u64,
    pub(super) ended: u64,
    /// Those that had ended before the last measurement.
    pub(super) measured: u64,
}

/// The room of a write that is under way.
pub(super) struct Room<'a> {
    space: &'a Space,
    bytes: u64,
}

impl Space {
    /// Fails with [`NoSpace`](ErrorKind::NoSpace) if `txn` would use the reserve for work that stays.
    pub(super) async fn room_for(&self, txn: &Txn) -> Result<Option<Room<'_>>> {
        let bytes = work_bytes(txn, |_| true);
        if bytes == 0 {
            return Ok(None);
        }
        if self.begin_measurement() {
            self.measure().await?;
        }

        let room = self.take_room(bytes);
        if room.is_some() || work_bytes(txn, |put| !is_deletion(put)) == 0 {
            return Ok(room);
        }
        let used = self.reclaim().await?.bytes;
        self.take_room(bytes).map(Some).ok_or_else(|| {
            let why = format!(
                "the store has {used} of {} bytes: delete work or keys",
                self.quota
            );
            Error::new(ErrorKind::NoSpace, "write").with_source(why)
        })
    }

    fn take_room(&self, bytes: u64) -> Option<Room<'_>> {
        let reserve = MIN_RESERVE_BYTES.max(self.quota / 100 * RESERVE_PERCENT);
        let mut usage = lock(&self.usage);
        let unmeasured = usage.writes.begun - usage.writes.measured;
        if usage.status.bytes + unmeasured + bytes + reserve > self.quota {
            return None;
        }
        usage.writes.begun += bytes;
        usage.admitted += bytes;
        Some(Room { space: self, bytes })
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        lock(&self.space.usage).writes.ended += self.bytes;
    }
}

/// Returns the size of the puts of work for which `counts` holds.
fn work_bytes(txn: &Txn, counts: fn(&Put) -> bool) -> u64 {
    let sizes = txn.then.iter().chain(&txn.otherwise).map(|op| match op {
        Op::Put(put) if put.key.starts_with(WORK.as_bytes()) && counts(put) => {
            (put.key.len() + put.value.len() + PUT_OVERHEAD_BYTES) as u64
        }
        Op::Txn(inner) => work_bytes(inner, counts),
        _ => 0,
    });
    sizes.sum()
}

fn is_deletion(put: &Put) -> bool {
    serde_json::from_slice::<Entry<()>>(&put.value).is_ok_and(|entry| entry.status.is_deleting())
}
