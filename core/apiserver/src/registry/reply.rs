//! The result of a verb, before it is encoded.

pub(crate) use super::watch::{Event, Watch};

use crate::{extend::Outcome, storage::Object};
use std::sync::Arc;

/// The result of a [`Call`](super::Call). Stored objects still need
/// [`convert_all`](super::Call::convert_all), unless only their metadata is read.
#[derive(Debug)]
pub(crate) enum Reply {
    Outcome(Outcome),
    /// An HTTP status code and one object.
    Stored(u16, Arc<Object>),
    List(List),
    Watch(Box<Watch>),
}

impl Reply {
    /// Returns the size of the stored objects in the reply.
    pub(crate) fn stored_bytes(&self) -> usize {
        match self {
            Self::Stored(_, object) => object.stored().len(),
            Self::List(list) => total_bytes(&list.objects),
            Self::Outcome(_) | Self::Watch(_) => 0,
        }
    }
}

pub(super) fn total_bytes(objects: &[Arc<Object>]) -> usize {
    objects.iter().map(|object| object.stored().len()).sum()
}

/// A list, or one page of it.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) objects: Vec<Arc<Object>>,
    pub(crate) revision: u64,
    /// The continue token.
    pub(crate) next: Option<String>,
    /// The number of objects on later pages, if it is known.
    pub(crate) remaining: Option<u64>,
}
