//! The record of the release whose defaults a data directory runs under.

use super::{DataDir, explain, write_atomically};
use crate::{Error, ErrorKind, terms::SET_DEFAULTS};
use luthier_env::message;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt, fs, io, path::Path, str::FromStr};

const FILE: &str = "defaults.json";
const VERSION: u64 = 1;
/// The key in the settings of a cluster. One with the defaults of 0.1.1 lacks it.
const CLUSTER_KEY: &str = "defaults";

/// The defaults of one release. A data directory keeps its defaults across upgrades, until
/// [`DataDir::set_defaults`] changes them. A setting that is given always takes precedence.
///
/// A new directory in a cluster of 0.1.0 takes that release's defaults for node ports and the
/// firewall, so that a further node publishes no Service which the others keep private.
///
/// ```
/// use luthier::{DataDir, Defaults};
///
/// # let temp = tempfile::tempdir()?;
/// let data = DataDir::open(temp.path())?;
/// assert_eq!(Defaults::of(data.path())?, Defaults::LATEST);
/// data.set_defaults("0.1.0".parse()?)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Defaults {
    /// Node ports answer on the node's addresses and 127.0.0.1, the machine's firewall is left
    /// alone, and pods inherit the agent's resource limits and CPU affinity.
    V0_1_0,
    /// Node ports answer on all addresses, the firewall is opened for the cluster's traffic, and
    /// pods have fixed resource limits.
    V0_1_1,
    /// As 0.1.1, but `luthier backup save` fails if the backup is incomplete, no volume is created
    /// where every user of the machine could reach it, and a copied or restored server leaves its CSI
    /// volumes alone even if it cannot see its original. Without root, load balancers also answer
    /// at 127.0.0.1.
    V0_1_2,
}

impl Defaults {
    /// The defaults of a new data directory.
    pub const LATEST: Self = Self::V0_1_2;

    /// Returns the defaults of the data directory at `path`, which need not exist. One without a
    /// record has those of the newest release that has opened it.
    ///
    /// # Errors
    /// The record cannot be read, is damaged, or is that of a later release.
    pub fn of(path: &Path) -> Result<Self, Error> {
        Ok(Record::read(path)?.release)
    }

    /// Returns the defaults in the recorded settings of a cluster.
    #[cfg(any(feature = "server", feature = "worker"))]
    pub(crate) fn of_cluster(settings: &BTreeMap<String, String>) -> Self {
        let release = settings.get(CLUSTER_KEY).and_then(|text| text.parse().ok());
        release.unwrap_or(Self::V0_1_1)
    }
}

impl fmt::Display for Defaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V0_1_0 => "0.1.0",
            Self::V0_1_1 => "0.1.1",
            Self::V0_1_2 => "0.1.2",
        })
    }
}

impl FromStr for Defaults {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "0.1.0" => Ok(Self::V0_1_0),
            "0.1.1" => Ok(Self::V0_1_1),
            "0.1.2" => Ok(Self::V0_1_2),
            _ => {
                let text = format!("unknown defaults `{text}`: expected 0.1.0, 0.1.1 or 0.1.2");
                Err(Error::message(ErrorKind::Config, text))
            }
        }
    }
}

impl DataDir {
    /// Records the defaults for the workers that start on this directory from now on.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn set_defaults(&self, defaults: Defaults) -> Result<(), Error> {
        let record = Record {
            release: defaults,
            origin: Origin::Chosen,
        };
        record.write(self.path())
    }

    /// Records the defaults of a backup. Unlike a choice, this does not end those of its cluster.
    #[cfg(all(feature = "server", feature = "etcd"))]
    pub(crate) fn restore_defaults(&self, release: Defaults) -> Result<(), Error> {
        let origin = Origin::Created;
        Record { release, origin }.write(self.path())
    }

    /// Keeps the defaults after 0.1.1 from a new directory that joins or restores an older cluster.
    #[cfg(any(feature = "server", feature = "worker"))]
    pub(crate) fn follow_defaults(&self, of_cluster: Defaults) -> Result<(), Error> {
        let record = Record::read(self.path())?;
        let release = of_cluster.max(Defaults::V0_1_1);
        if record.origin != Origin::Created || record.release <= release {
            return Ok(());
        }
        Record { release, ..record }.write(self.path())
    }
}

/// The content of the file.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Record {
    pub(crate) release: Defaults,
    origin: Origin,
}

/// The way in which a directory got its defaults.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Origin {
    Created,
    Upgraded,
    Chosen,
}

impl Origin {
    const ALL: [Self; 3] = [Self::Created, Self::Upgraded, Self::Chosen];

    fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Upgraded => "upgraded",
            Self::Chosen => "chosen",
        }
    }
}

impl Record {
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let file = path.join(FILE);
        let bytes = match fs::read(&file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Self::infer(path)),
            read => read.map_err(|e| explain(&file, &e))?,
        };

        Self::decode(&bytes).ok_or_else(|| {
            let text = message!(
                "{} is damaged, or a later release wrote it: name the release whose defaults \
                 apply with {SET_DEFAULTS}",
                file.display()
            );
            Error::message(ErrorKind::DataDir, text)
        })
    }

    /// Returns the defaults for node ports and the firewall in a cluster that has `of_cluster`.
    #[cfg(feature = "worker")]
    pub(crate) fn for_network(self, of_cluster: Defaults) -> Defaults {
        match self.origin {
            Origin::Created => self.release.min(of_cluster),
            Origin::Upgraded | Origin::Chosen => self.release,
        }
    }

    /// Enters a server's defaults into its cluster's settings. Only a choice ends the old ones.
    #[cfg(feature = "server")]
    pub(crate) fn share(self, settings: &mut BTreeMap<String, String>, is_new_cluster: bool) {
        if self.release >= Defaults::V0_1_1 && self.origin != Origin::Chosen && !is_new_cluster {
            return;
        }
        if self.release == Defaults::V0_1_1 {
            settings.remove(CLUSTER_KEY);
        } else {
            settings.insert(CLUSTER_KEY.to_owned(), self.release.to_string());
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let json: Value = serde_json::from_slice(bytes).ok()?;
        let release = json["release"].as_str()?.parse().ok()?;
        let origin = Origin::ALL
            .into_iter()
            .find(|origin| json["origin"] == origin.name())?;
        (json["version"] == VERSION).then_some(Self { release, origin })
    }

    /// The copy of the ID came with 0.1.1, and the records of the defaults and the place after it.
    fn infer(path: &Path) -> Self {
        let has = |name: &str| path.join(name).exists();
        let (release, origin) = match (has("id"), has("id-copy")) {
            (false, false) => (Defaults::LATEST, Origin::Created),
            (true, false) => (Defaults::V0_1_0, Origin::Upgraded),
            // The record was lost, so the cluster knows best what may be published.
            (_, true) if has("place.json") => (Defaults::V0_1_1, Origin::Created),
            (_, true) => (Defaults::V0_1_1, Origin::Upgraded),
        };
        Self { release, origin }
    }

    fn write(self, path: &Path) -> Result<(), Error> {
        let json = json!({
            "version": VERSION,
            "release": self.release.to_string(),
            "origin": self.origin.name(),
        });
        write_atomically(&path.join(FILE), &format!("{json}\n"))
    }
}

/// Writes the record if it is missing. Call it before the ID and its copy are written.
pub(super) fn record(path: &Path) -> Result<(), Error> {
    if path.join(FILE).symlink_metadata().is_ok() {
        return Ok(());
    }
    Record::infer(path).write(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(all(feature = "server", feature = "worker"))]
    #[test]
    fn only_a_new_directory_follows_an_old_cluster_and_only_a_choice_changes_the_cluster() {
        use Defaults::{V0_1_0, V0_1_1};

        for (origin, of_node, of_cluster) in [
            (Origin::Created, V0_1_0, V0_1_0),
            (Origin::Upgraded, V0_1_1, V0_1_0),
            (Origin::Chosen, V0_1_1, V0_1_1),
        ] {
            let record = |release| Record { release, origin };
            let mut settings = BTreeMap::new();
            record(V0_1_0).share(&mut settings, false);
            record(V0_1_1).share(&mut settings, false);

            assert_eq!(record(V0_1_1).for_network(V0_1_0), of_node);
            assert_eq!(Defaults::of_cluster(&settings), of_cluster);
        }
    }

    #[test]
    fn directory_keeps_the_defaults_of_its_release_until_they_are_set() {
        for (files, expected) in [
            (&[][..], Defaults::LATEST),
            (&["id"], Defaults::V0_1_0),
            (&["id", "id-copy"], Defaults::V0_1_1),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for name in files {
                fs::write(dir.path().join(name), "0123abcd").unwrap();
            }

            drop(DataDir::open(dir.path()).unwrap());
            let data = DataDir::open(dir.path()).unwrap();
            assert_eq!(Defaults::of(dir.path()).unwrap(), expected);

            fs::write(
                data.join(FILE),
                r#"{"version":2,"release":"0.1.1","origin":"chosen"}"#,
            )
            .unwrap();
            assert!(Defaults::of(dir.path()).is_err());
            data.set_defaults(Defaults::V0_1_1).unwrap();
            assert_eq!(Defaults::of(dir.path()).unwrap(), Defaults::V0_1_1);
        }
    }
}
