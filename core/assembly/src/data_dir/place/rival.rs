//! The signs that the cluster from which a store was copied or restored lives on.

use super::{file_system::FileSystem, record::boot_id};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fs, path::Path};
#[cfg(any(feature = "server", feature = "etcd"))]
use {
    super::record::Record,
    crate::{DataDir, Error},
};

const UUID_FILE: &str = "/sys/class/dmi/id/product_uuid";
const ID_FILE: &str = "/etc/machine-id";
/// The kernel's `NET_ADDR_PERM`. Other addresses may be random, and new after each boot.
const PERMANENT_ADDRESS: &str = "0";

/// The evidence for another cluster that has this one's state.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Rival {
    /// The directory looks moved, but a copy whose original is idle or hidden would look the same.
    Unlikely,
    /// The original is out of sight, and so is not known to be gone.
    Possible,
    /// The original is on this machine.
    Likely,
}

/// The identity of the machine on which a directory was used.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// That of the installed system, or else of this boot and host name, as in a container.
    id: String,
    /// Whether the ID is on a disk. Otherwise the next boot, or the next container, may draw another.
    #[serde(default)]
    has_lasting_id: bool,
    hardware: Option<Hardware>,
}

/// The attributes that a clone of a virtual machine does not keep. Some hypervisors change one of
/// them at each start of the same machine.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Hardware {
    /// The firmware's, which only root can read.
    uuid: Option<String>,
    /// The permanent MAC addresses of the network cards.
    addresses: BTreeSet<String>,
}

impl Hardware {
    fn this() -> Self {
        let uuid = read(UUID_FILE);
        let interfaces = luthier_fstree::readable_entries(Path::new("/sys/class/net"));
        let cards = interfaces.filter(|interface| interface.join("device").exists());
        let cards = cards.filter(|card| {
            read(card.join("addr_assign_type")).as_deref() == Some(PERMANENT_ADDRESS)
        });
        let addresses = cards.filter_map(|card| read(card.join("address")));
        Self {
            uuid,
            addresses: addresses.collect(),
        }
    }

    fn sign_of_clone(&self, now: &Self) -> Option<Rival> {
        let has_new_uuid = self.uuid.is_some() && now.uuid.is_some() && self.uuid != now.uuid;
        let has_no_old_card = self.addresses.is_disjoint(&now.addresses);
        if has_new_uuid && has_no_old_card {
            return Some(Rival::Possible);
        }

        // A process in a network namespace may see no card.
        let sees_cards = !self.addresses.is_empty() && !now.addresses.is_empty();
        (has_new_uuid || (sees_cards && has_no_old_card)).then_some(Rival::Unlikely)
    }
}

impl Machine {
    pub(super) fn this() -> Self {
        match read(ID_FILE) {
            Some(id) => Self {
                id,
                has_lasting_id: FileSystem::of(ID_FILE.as_ref()).is_on_a_disk(),
                hardware: Some(Hardware::this()),
            },
            // A container sees the hardware of whichever host runs it.
            None => Self {
                id: boot_id() + &read("/proc/sys/kernel/hostname").unwrap_or_default(),
                has_lasting_id: false,
                hardware: None,
            },
        }
    }

    /// Returns the evidence that a directory which was last used on `self` has left that machine.
    /// `has_same_inode` holds after a reboot, which may change the ID, and in a clone of a disk.
    pub(super) fn sign_of_rival(&self, now: &Self, has_same_inode: bool) -> Option<Rival> {
        if !has_same_inode && self.id != now.id {
            return Some(Rival::Possible);
        }

        let hardware = self.hardware.as_ref().zip(now.hardware.as_ref());
        let hardware = hardware.and_then(|(before, now)| before.sign_of_clone(now));
        let is_other_system = self.id != now.id && self.has_lasting_id;
        hardware.or(is_other_system.then_some(Rival::Unlikely))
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
        // On a full disk, the record may still describe the previous place.
        let record = Record::of(self)?;
        Ok(record.rival.max(record.sign_of_rival(&self.path)))
    }

    /// Returns the time since the Unix epoch at which a directory without a record was created or
    /// copied, unless a server has compared it with the store.
    pub(crate) fn unverified_birth(&self) -> Result<Option<std::time::Duration>, Error> {
        Ok(Record::of(self)?.unverified_birth)
    }

    /// Returns whether a machine ID or a firmware UUID, unless it is empty, is not this machine's.
    pub(crate) fn is_other_machine(id: &str, uuid: &str) -> bool {
        let differs =
            |given: &str, file| !given.is_empty() && read(file).is_some_and(|own| own != given);
        differs(uuid, UUID_FILE) || (differs(id, ID_FILE) && Machine::this().has_lasting_id)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty `uuid` or `card` is one that the process cannot see.
    fn machine(id: &str, uuid: &str, card: &str) -> Machine {
        let [uuid, card] = [uuid, card].map(|text| (!text.is_empty()).then(|| text.to_owned()));
        Machine {
            id: id.to_owned(),
            has_lasting_id: true,
            hardware: Some(Hardware {
                uuid,
                addresses: card.into_iter().collect(),
            }),
        }
    }

    #[test]
    fn change_of_a_transient_id_is_no_sign_of_a_rival() {
        let mut before = machine("a", "x", "1");
        before.has_lasting_id = false;

        assert_eq!(before.sign_of_rival(&machine("b", "x", "1"), true), None);
    }

    #[test]
    fn copy_or_clone_on_another_machine_is_a_sign_of_a_rival_and_a_reboot_is_not() {
        let before = machine("a", "x", "1");
        let possible = Some(Rival::Possible);
        let unlikely = Some(Rival::Unlikely);

        for (case, now, has_same_inode, expected) in [
            ("reboot", machine("a", "x", "1"), true, None),
            ("other ID", machine("b", "x", "1"), true, unlikely),
            ("other UUID", machine("a", "y", "1"), true, unlikely),
            ("other card", machine("a", "x", "2"), true, unlikely),
            ("without root", machine("a", "", "1"), true, None),
            ("in a namespace", machine("a", "", ""), true, None),
            ("other disk", machine("a", "x", "1"), false, None),
            ("clone", machine("a", "y", "2"), true, possible),
            ("clone without root", machine("a", "", "2"), true, unlikely),
            ("copy", machine("b", "", ""), false, possible),
        ] {
            let found = before.sign_of_rival(&now, has_same_inode);
            assert_eq!(found, expected, "{case}");
        }
    }
}
