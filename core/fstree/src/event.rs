//! The steps of a walk, as its visitor sees them.

use std::{ffi::OsStr, os::fd::BorrowedFd, path::Path};

/// A step of a [`walk`](crate::walk()).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// An entry of any type. A directory comes before its content.
    Found(Entry<'a>),
    /// A directory after its content. There is none for one that was not entered.
    Left(Entry<'a>),
    /// A directory that was found, and is not entered because the walk has reached its bound.
    TooDeep(Entry<'a>),
    /// The loss of the rest of a directory, because the way back to it was renamed.
    Lost,
}

/// The response of a visitor to an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Next {
    /// Continues, with the content if a directory was found.
    Continue,
    /// Continues without the content of the directory that was found.
    Skip,
    /// Ends the walk.
    Stop,
}

/// A name in an open directory.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    pub(crate) parent: BorrowedFd<'a>,
    pub(crate) path: &'a Path,
    pub(crate) is_dir: bool,
}

impl<'a> Entry<'a> {
    /// Returns the directory that has the entry, for the `*at` system calls.
    pub fn parent(&self) -> BorrowedFd<'a> {
        self.parent
    }

    /// Returns its name in the [parent](Self::parent).
    pub fn name(&self) -> &'a OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Returns its path relative to the root. Open it only in a tree that nothing else changes.
    pub fn path(&self) -> &'a Path {
        self.path
    }

    /// Returns whether it was a directory when it was listed.
    pub fn is_dir(&self) -> bool {
        self.is_dir
    }
}
