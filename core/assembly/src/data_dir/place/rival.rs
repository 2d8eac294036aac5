//! The signs that the cluster from which a store was copied or restored lives on.

use super::record::boot_id;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fs, path::Path};
#[cfg(any(feature = "server", feature = "etcd"))]
use {
    super::record::Record,
    crate::{DataDir, Error},
};

/// The evidence for another cluster that has this one's state.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Rival {
    /// The original is out of sight, and so is not known to be gone.
    Possible,
    /// The original is on this machine, or a backup was restored at another path.
    Likely,
}

/// The identity of the machine on which a directory was used.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// That of the installed system, or else of this boot and host name, as in a container.
    id: String,
    hardware: Option<Hardware>,
}

/// The attributes that a clone of a virtual machine does not keep. Some hypervisors change one of
/// them at each start of the same machine.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Hardware {
    /// The firmware's, which only root can read.
    uuid: String,
    /// The MAC addresses of the network cards.
    addresses: BTreeSet<String>,
}

impl Hardware {
    fn this() -> Option<Self> {
        let uuid = read("/sys/class/dmi/id/product_uuid")?;
        let interfaces = luthier_fstree::readable_entries(Path::new("/sys/class/net"));
        let cards = interfaces.filter(|interface| interface.join("device").exists());
        let addresses = cards.filter_map(|card| read(card.join("address")));
        Some(Self {
            uuid,
            addresses: addresses.collect(),
        })
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.uuid != other.uuid && self.addresses.is_disjoint(&other.addresses)
    }
}

impl Machine {
    pub(super) fn this() -> Self {
        match read("/etc/machine-id") {
            Some(id) => Self {
                id,
                hardware: Hardware::this(),
            },
            // A container sees the hardware of whichever host runs it.
            None => Self {
                id: boot_id() + &read("/proc/sys/kernel/hostname").unwrap_or_default(),
                hardware: None,
            },
        }
    }

    /// Returns whether a directory that was last used on `self` has reached `now` as a copy.
    /// `has_same_inode` holds after a reboot, which may change the ID, and in a clone of a disk.
    pub(super) fn is_left_behind(&self, now: &Self, has_same_inode: bool) -> bool {
        let hardware = self.hardware.as_ref().zip(now.hardware.as_ref());
        let is_other_hardware = hardware.is_some_and(|(before, now)| before.differs_from(now));
        is_other_hardware || (!has_same_inode && self.id != now.id)
    }
}

fn read(file: impl AsRef<Path>) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(feature = "server")]
impl DataDir {
    /// Returns the evidence for a rival, unless a server has acted on it.
    pub(crate) fn rival(&self) -> Result<Option<Rival>, Error> {
        Ok(Record::read(&self.path)?.and_then(|record| record.rival))
    }

    /// Records that a server has acted on the evidence.
    pub(crate) fn forget_rival(&self) -> Result<(), Error> {
        let mut record = Record::of(self)?;
        record.rival = None;
        record.write(&self.path)
    }
}

#[cfg(feature = "etcd")]
impl DataDir {
    /// Records that the directory gets a saved store. `has_served` is whether it had one before.
    pub(crate) fn expect_rival(&self, has_served: bool) -> Result<(), Error> {
        let mut record = Record::of(self)?;
        // Only the original itself, with a damaged store, is known to replace the original.
        if has_served && !record.has_had_rival {
            return Ok(());
        }
        record.suspect(Rival::Possible);
        record.write(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_or_clone_on_another_machine_leaves_its_machine_behind_and_a_reboot_does_not() {
        let machine = |id: &str, hardware: Option<(&str, &str)>| Machine {
            id: id.to_owned(),
            hardware: hardware.map(|(uuid, address)| Hardware {
                uuid: uuid.to_owned(),
                addresses: [address.to_owned()].into(),
            }),
        };
        let same = Some(("x", "1"));
        let before = machine("a", same);

        for (case, now, has_same_inode, is_left) in [
            ("reboot", machine("a", same), true, false),
            ("transient ID", machine("b", same), true, false),
            (
                "transient UUID",
                machine("a", Some(("y", "1"))),
                true,
                false,
            ),
            ("other card", machine("a", Some(("x", "2"))), true, false),
            ("without root", machine("a", None), true, false),
            ("other disk", machine("a", same), false, false),
            ("clone", machine("a", Some(("y", "2"))), true, true),
            ("copy", machine("b", None), false, true),
        ] {
            let found = before.is_left_behind(&now, has_same_inode);
            assert_eq!(found, is_left, "{case}");
        }
    }
}
