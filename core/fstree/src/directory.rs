//! One open directory: reading its entries from a known position, and opening them safely.

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2},
    libc::{self, dirent64},
    sys::stat::{Mode, fstat},
    unistd::{Whence, lseek64},
};
use std::{
    ffi::{CStr, OsStr},
    fs::{self, Permissions},
    io,
    mem::offset_of,
    ops::Range,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::{Path, PathBuf},
};

const BUFFER_BYTES: usize = 8 << 10;
pub(crate) const DIRECTORY: OFlag = OFlag::O_DIRECTORY
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_CLOEXEC);

/// Returns whether something is mounted on the directory `path`.
///
/// # Errors
/// Returns any file system error. A missing path is none.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let parts = path.parent().zip(path.file_name());
    let Some((parent, name)) = parts.filter(|_| path.is_dir()) else {
        return Ok(false);
    };
    let parent = open(parent, DIRECTORY, Mode::empty())?;
    Ok(open_entry(parent.as_fd(), name, DIRECTORY)?.is_none())
}

/// A stream of entries that, unlike `std::fs::ReadDir`, can be closed and resumed.
pub(crate) struct Directory {
    pub(crate) fd: OwnedFd,
    buffer: Vec<u8>,
    unread: Range<usize>,
}

/// An entry as getdents64(2) returns it.
pub(crate) struct RawEntry<'a> {
    pub(crate) name: &'a [u8],
    /// One of the `DT_` constants.
    pub(crate) kind: u8,
    /// The position of the entry after it.
    pub(crate) next_position: i64,
}

impl Directory {
    pub(crate) fn new(fd: OwnedFd, position: i64) -> io::Result<Box<Self>> {
        if position != 0 {
            lseek64(&fd, position, Whence::SeekSet)?;
        }
        Ok(Box::new(Self {
            fd,
            buffer: vec![0; BUFFER_BYTES],
            unread: 0..0,
        }))
    }

    /// Returns the next entry, which may be `.` or `..`.
    pub(crate) fn read(&mut self) -> io::Result<Option<RawEntry<'_>>> {
        if self.unread.is_empty() {
            self.unread = 0..self.fill()?;
        }
        if self.unread.is_empty() {
            return Ok(None);
        }

        let record = &self.buffer[self.unread.clone()];
        let length = u16::from_ne_bytes(field(record, offset_of!(dirent64, d_reclen)));
        self.unread.start += usize::from(length);

        let name = CStr::from_bytes_until_nul(&record[offset_of!(dirent64, d_name)..]);
        Ok(Some(RawEntry {
            name: name.map_err(io::Error::other)?.to_bytes(),
            kind: record[offset_of!(dirent64, d_type)],
            next_position: i64::from_ne_bytes(field(record, offset_of!(dirent64, d_off))),
        }))
    }

    #[allow(unsafe_code, reason = "nix does not wrap getdents64")]
    fn fill(&mut self) -> io::Result<usize> {
        let fd = self.fd.as_raw_fd();
        let buffer = self.buffer.as_mut_ptr();
        // SAFETY: the buffer is writable for its length.
        let filled = unsafe { libc::syscall(libc::SYS_getdents64, fd, buffer, self.buffer.len()) };
        match Errno::result(filled) {
            // The directory was removed meanwhile.
            Err(Errno::ENOENT) => Ok(0),
            other => Ok(other? as usize),
        }
    }
}

fn field<const N: usize>(record: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| record[offset + index])
}

/// Opens an entry without following a link. Returns `None` for a mount point, and for an entry that
/// is gone or no longer of the type that `flags` ask for.
pub(crate) fn open_entry(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    flags: OFlag,
) -> nix::Result<Option<OwnedFd>> {
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags);
    let opened = match openat2(parent, name, how.resolve(ResolveFlag::RESOLVE_NO_XDEV)) {
        // Before Linux 5.6, or under a seccomp profile of that time, only its device shows a mount.
        Err(Errno::ENOSYS | Errno::EPERM) => {
            openat(parent, name, flags, Mode::empty()).and_then(|child| {
                let is_same_device = fstat(&child)?.st_dev == fstat(parent)?.st_dev;
                is_same_device.then_some(child).ok_or(Errno::EXDEV)
            })
        }
        other => other,
    };
    match opened {
        Err(Errno::EXDEV | Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns a path that leads to an open file, whatever happens to its name.
pub(crate) fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Sets the mode of a file that was opened with `O_PATH`, which fchmod(2) rejects.
pub(crate) fn set_mode(file: &OwnedFd, mode: u32) -> io::Result<()> {
    fs::set_permissions(path_of(file), Permissions::from_mode(mode))
}
