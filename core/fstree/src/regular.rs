//! Opening a file that a container can replace with a link or a FIFO.

use nix::fcntl::OFlag;
use std::{fs, io, os::unix::fs::OpenOptionsExt, path::Path};

/// Opens a regular file for reading, without following a link or blocking on a FIFO.
///
/// # Errors
/// The file cannot be opened, or is of another type.
pub fn open_regular(path: &Path) -> io::Result<fs::File> {
    let flags = (OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits();
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).custom_flags(flags).open(path)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(io::Error::other("it is not a regular file"))
    }
}
