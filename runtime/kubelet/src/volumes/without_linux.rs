//! The mounts on a system other than Linux. Each fails. A kubelet has no root directory there, and
//! so asks for none.

use crate::error::needs_linux;
use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

pub(super) fn bind(_: &Path, _: &Path, _: &Path, _: usize) -> io::Result<PathBuf> {
    Err(needs_linux("a subPath"))
}

pub(super) fn bind_directory(_: &Path, _: &Path) -> io::Result<bool> {
    Err(needs_linux("a bind mount"))
}

pub(super) fn clone_mount(_: &Path) -> io::Result<File> {
    Err(needs_linux("a bind mount"))
}

pub(super) fn protect(_: &Path) -> io::Result<()> {
    Err(needs_linux("a read-only mount"))
}

pub(super) fn mount_new(_: &Path, kind: &str, _: &str) -> io::Result<bool> {
    Err(needs_linux(&format!("a {kind}")))
}

pub(super) fn make_shared(_: &Path) -> io::Result<()> {
    Err(needs_linux("mount propagation"))
}

pub(super) fn detach(_: &Path) -> io::Result<()> {
    Err(needs_linux("unmounting a volume"))
}
