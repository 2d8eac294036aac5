//! The names of work and agents, and the IDs of runs.

use super::error::{Error, ErrorKind, Result};
use std::fmt;

/// The number of no run. Under it, an agent is assigned the release of a work's place.
pub(super) const RELEASE: u64 = 0;

/// The parts of a run's ID.
#[derive(Debug, PartialEq)]
pub(super) struct RunId<'a> {
    pub(super) name: &'a str,
    pub(super) uid: u64,
    pub(super) run: u64,
}

impl<'a> RunId<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (rest, run) = text.rsplit_once('-')?;
        let (name, uid) = rest.rsplit_once('-')?;
        Some(Self {
            name,
            uid: uid.parse().ok()?,
            run: run.parse().ok()?,
        })
    }

    /// Returns the ID of its work's kept place of this number. No run has an ID of that form.
    pub(super) fn place(&self, number: u64) -> String {
        format!("{}-{}-p{number}", self.name, self.uid)
    }
}

impl fmt::Display for RunId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.name, self.uid, self.run)
    }
}

/// Checks the name of a work or an agent. It must be a label of RFC 1123, because drivers use it in
/// the names of files and hosts.
pub(super) fn check_name(name: &str) -> Result<()> {
    if luthier_apimachinery::name::is_label(name) {
        return Ok(());
    }
    let why = "a name has 1 to 63 lowercase letters, digits and inner hyphens";
    let subject = format!("the name {name:?}");
    Err(Error::new(ErrorKind::Invalid, "use", subject, why))
}
