//! The versions of the CNI specification.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A version of the specification that this crate implements.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version(u32, u32, u32);

impl Version {
    pub(crate) const OLDEST: Self = Self(0, 1, 0);
    /// The first version with chained plugins and lists of addresses.
    pub(crate) const CHAINS: Self = Self(0, 3, 0);
    /// The first version with `CHECK`, and with `prevResult` in `DEL`.
    pub(crate) const CHECK: Self = Self(0, 4, 0);
    /// The first version whose addresses have no `version` field.
    pub(crate) const STABLE: Self = Self(1, 0, 0);
    /// The first version with `GC` and `STATUS`.
    pub(crate) const GC: Self = Self(1, 1, 0);

    /// In ascending order.
    pub(crate) const ALL: [Self; 7] = [
        Self::OLDEST,
        Self(0, 2, 0),
        Self::CHAINS,
        Self(0, 3, 1),
        Self::CHECK,
        Self::STABLE,
        Self::GC,
    ];

    /// Parses `major.minor.patch`, whether or not this crate implements that version.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u32>> = text.split('.').map(|n| n.parse().ok()).collect();
        match numbers?[..] {
            [major, minor, patch] => Some(Self(major, minor, patch)),
            _ => None,
        }
    }

    /// Returns the highest of `listed` that is `supported`, or else the highest supported version
    /// below them: a configuration may be newer than the installed plugins.
    pub(crate) fn negotiate(listed: &[Self], supported: &[Self]) -> Option<Self> {
        let newest = listed.iter().max()?;
        let usable = supported.iter().filter(|v| Self::ALL.contains(v));
        let exact = usable.clone().filter(|v| listed.contains(v)).max();
        exact.or(usable.filter(|v| *v < newest).max()).copied()
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}
