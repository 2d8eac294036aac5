//! The identity of a machine, and the signs that it is a clone of another.

use super::{Place, boot_id, file_system::FileSystem};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fs, path::Path};

const UUID_FILE: &str = "/sys/class/dmi/id/product_uuid";
const ID_FILE: &str = "/etc/machine-id";
/// The kernel's `NET_ADDR_PERM`. Other addresses may be random, and new after each boot.
const PERMANENT_ADDRESS: &str = "0";

/// The evidence for another directory that is in use with this one's state.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rival {
    /// The directory looks moved, but a copy would look the same until its original is found.
    Unlikely,
    /// The original is out of sight, and so is not known to be gone.
    Possible,
    /// The caller has found the original on this machine, as with [`Place::locked_original`].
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

impl Place {
    /// Returns whether a machine ID or a firmware UUID, unless it is empty, is not this machine's.
    pub fn is_other_machine(id: &str, uuid: &str) -> bool {
        let differs =
            |given: &str, file| !given.is_empty() && read(file).is_some_and(|own| own != given);
        differs(uuid, UUID_FILE) || (differs(id, ID_FILE) && Machine::this().has_lasting_id)
    }
}

fn read(file: impl AsRef<Path>) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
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
