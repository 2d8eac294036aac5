//! The record of the release whose defaults a data directory runs under.

use super::{DataDir, explain, write_atomically};
use crate::{Error, ErrorKind};
use serde_json::{Value, json};
use std::{fmt, fs, io, path::Path, str::FromStr};

const FILE: &str = "defaults.json";
const VERSION: u64 = 1;

/// The defaults of one release. A data directory keeps its defaults across upgrades, until
/// [`DataDir::set_defaults`] changes them. A setting that is given always takes precedence.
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
}

impl Defaults {
    /// The defaults of a new data directory.
    pub const LATEST: Self = Self::V0_1_1;

    /// Returns the defaults of the data directory at `path`, which need not exist. One without a
    /// record has those of the newest release that has opened it.
    ///
    /// # Errors
    /// The record cannot be read, is damaged, or is that of a later release.
    pub fn of(path: &Path) -> Result<Self, Error> {
        let file = path.join(FILE);
        let bytes = match fs::read(&file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Self::infer(path)),
            read => read.map_err(|e| explain(&file, &e))?,
        };

        let record: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let release = record["release"]
            .as_str()
            .filter(|_| record["version"] == VERSION);
        release.and_then(|text| text.parse().ok()).ok_or_else(|| {
            let text = format!(
                "{} is damaged, or a later release wrote it: name the release whose defaults \
                 apply with `DataDir::set_defaults`",
                file.display()
            );
            Error::message(ErrorKind::DataDir, text)
        })
    }

    /// The copy of the ID came with 0.1.1, and the record after it.
    fn infer(path: &Path) -> Self {
        if path.join("id-copy").exists() {
            Self::V0_1_1
        } else if path.join("id").exists() {
            Self::V0_1_0
        } else {
            Self::LATEST
        }
    }

    fn write(self, path: &Path) -> Result<(), Error> {
        let record = json!({ "version": VERSION, "release": self.to_string() });
        write_atomically(&path.join(FILE), &format!("{record}\n"))
    }
}

impl fmt::Display for Defaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V0_1_0 => "0.1.0",
            Self::V0_1_1 => "0.1.1",
        })
    }
}

impl FromStr for Defaults {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "0.1.0" => Ok(Self::V0_1_0),
            "0.1.1" => Ok(Self::V0_1_1),
            _ => {
                let text = format!("unknown defaults `{text}`: expected 0.1.0 or 0.1.1");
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
        defaults.write(self.path())
    }
}

/// Writes the record if it is missing. Call it before the ID and its copy are written.
pub(super) fn record(path: &Path) -> Result<(), Error> {
    if path.join(FILE).symlink_metadata().is_ok() {
        return Ok(());
    }
    Defaults::infer(path).write(path)
}

#[cfg(test)]
mod tests {
    use super::*;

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

            fs::write(data.join(FILE), r#"{"version":2,"release":"0.1.1"}"#).unwrap();
            assert!(Defaults::of(dir.path()).is_err());
            data.set_defaults(Defaults::V0_1_1).unwrap();
            assert_eq!(Defaults::of(dir.path()).unwrap(), Defaults::V0_1_1);
        }
    }
}
