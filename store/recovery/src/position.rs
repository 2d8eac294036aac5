//! A point in a cluster's history.

use std::fmt;

/// The reason why a server must not serve a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mismatch {
    /// The store holds another cluster, or none.
    OtherCluster,
    /// The store has lost revisions without a restore.
    WentBack,
}

/// A point in a cluster's history. Its text is the fields in this order, with `;` between them.
#[derive(Clone, Copy, Debug)]
pub struct Position<'a> {
    /// The ID of the cluster.
    pub cluster: &'a str,
    /// The time of its last restore in milliseconds since 1970, or 0.
    pub restored_at: u64,
    /// The revision of its store.
    pub revision: u64,
    pub(crate) timeline: &'a str,
}

impl<'a> Position<'a> {
    /// Parses the text that `Display` writes. Further fields are ignored.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut fields = text.split(';');
        Some(Self {
            cluster: fields.next()?,
            restored_at: fields.next()?.parse().ok()?,
            revision: fields.next()?.parse().ok()?,
            timeline: fields.next()?,
        })
    }
}

impl fmt::Display for Position<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{};{};{};{}",
            self.cluster, self.restored_at, self.revision, self.timeline
        )
    }
}
