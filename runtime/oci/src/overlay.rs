//! Mounts unpacked layers with overlayfs.

use crate::owners::mapped_ids;
use nix::{
    fcntl::{OFlag, open},
    mount::{MsFlags, mount},
    sys::stat::Mode,
};
use std::{
    env, io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

/// Mounts `layers`, topmost first, at the absolute path `at`. `options` are further ones, each
/// after a comma. Leaves the calling thread's working directory at `/`.
///
/// The options of a mount must fit into a page, which holds the names of only 160 layers. So each
/// layer is named by the number of a descriptor, from the directory that lists those.
pub(crate) fn stack(
    layers: &[PathBuf],
    options: &str,
    flags: MsFlags,
    at: &Path,
) -> io::Result<()> {
    let how = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let opened = layers.iter().map(|layer| open(layer, how, Mode::empty()));
    let opened = opened.collect::<Result<Vec<_>, _>>()?;
    let numbers: Vec<_> = opened.iter().map(|fd| fd.as_raw_fd().to_string()).collect();
    let marks = option_for_marks();
    let options = format!("lowerdir={}{options}{marks}", numbers.join(":"));

    env::set_current_dir("/proc/self/fd")?;
    let kind = Some("overlay");
    let mounted = mount(kind, at, kind, flags, Some(&*options));
    env::set_current_dir("/")?;
    Ok(mounted?)
}

/// Returns the option, with its comma, that makes overlayfs obey this node's
/// [marks](crate::marks).
pub(crate) fn option_for_marks() -> &'static str {
    mapped_ids().map_or("", |_| ",userxattr")
}
