//! Creates the inode of one tar entry, with the rules of containerd's `pkg/archive`.
//!
//! The parents of each path here must be free of symbolic links. Its last component is never
//! followed.

use super::invalid;
use crate::{
    attributes,
    owners::{Ownership, mapped_ids},
    tar_reader::{Header, Kind, Time},
};
use luthier_env::{Right, Rights};
use nix::{
    fcntl::AT_FDCWD,
    sys::{
        stat::{Mode, SFlag, UtimensatFlags, makedev, mknod, utimensat},
        time::TimeSpec,
    },
};
use std::{
    ffi::CString,
    fs::{self, File, Permissions},
    io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt, lchown},
    path::Path,
    time::Duration,
};

const MAX_BUFFER_BYTES: u64 = 256 << 10;

/// The access and the modification time of a file.
#[derive(Clone, Copy)]
pub(super) struct Times(TimeSpec, TimeSpec);

impl Times {
    pub(super) fn of_entry(header: &Header) -> Self {
        let accessed = header.accessed.unwrap_or(header.modified);
        Self(
            bounded(accessed.max(header.modified)),
            bounded(header.modified),
        )
    }

    pub(super) fn of_file(seconds: i64, nanoseconds: i64) -> Self {
        let time = TimeSpec::new(seconds, nanoseconds);
        Self(time, time)
    }

    pub(super) fn set(self, path: &Path) -> io::Result<()> {
        let flag = UtimensatFlags::NoFollowSymlink;
        Ok(utimensat(AT_FDCWD, path, &self.0, &self.1, flag)?)
    }
}

/// Creates a regular file. A sparse one keeps its holes.
pub(super) fn create_file(path: &Path, header: &Header, content: &mut impl Read) -> io::Result<()> {
    let mut options = File::options();
    let file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    // `io::copy` uses this buffer, which is larger than its own
    let capacity = header.size().min(MAX_BUFFER_BYTES) as usize;
    let mut file = BufWriter::with_capacity(capacity, file);

    let Some(fragments) = &header.fragments else {
        io::copy(content, &mut file)?;
        return file.flush();
    };
    for fragment in fragments {
        file.seek(SeekFrom::Start(fragment.offset))?;
        io::copy(&mut content.by_ref().take(fragment.length), &mut file)?;
    }
    file.flush()?;
    file.get_ref().set_len(header.size())
}

/// Creates a FIFO or a device.
pub(super) fn create_node(path: &Path, header: &Header) -> io::Result<()> {
    let kind = match header.kind {
        Kind::CharDevice => SFlag::S_IFCHR,
        Kind::BlockDevice => SFlag::S_IFBLK,
        _ => SFlag::S_IFIFO,
    };
    let (Ok(major), Ok(minor)) = (
        u32::try_from(header.device.0),
        u32::try_from(header.device.1),
    ) else {
        return Err(invalid("the device number is out of range"));
    };
    let device = makedev(major.into(), minor.into());
    Ok(mknod(path, kind, Mode::S_IRWXU, device)?)
}

/// Sets the owner, the extended attributes, the mode and the times.
pub(super) fn set_metadata(path: &Path, header: &Header, owner: Ownership) -> io::Result<()> {
    // The owner comes first, because its change clears the set-uid bit and the capabilities
    lchown(path, Some(owner.uid), Some(owner.gid))
        .map_err(|error| Rights::probe().explain(Right::Owners, error))?;

    for (name, value) in &header.attributes {
        if attributes::is_of_image(name) {
            set_attribute(path, name, value)?;
        }
    }

    // A hard link can be one to a symbolic link, which has no mode
    let is_symlink = header.kind == Kind::Symlink
        || header.kind == Kind::HardLink && fs::symlink_metadata(path)?.is_symlink();
    if !is_symlink {
        fs::set_permissions(path, Permissions::from_mode(owner.mode))?;
    }
    Times::of_entry(header).set(path)
}

fn set_attribute(path: &Path, name: &[u8], value: &[u8]) -> io::Result<()> {
    match attributes::set(path, &CString::new(name)?, value) {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == ErrorKind::Unsupported => Ok(()),
        // Linux has user attributes on regular files and directories only
        Err(e) if e.kind() == ErrorKind::PermissionDenied && name.starts_with(b"user.") => Ok(()),
        // An ACL or a capability that names an ID which the node's user namespace lacks
        Err(e) if e.kind() == ErrorKind::InvalidInput && mapped_ids().is_some() => Ok(()),
        Err(e) => {
            let why = format!("set the attribute {:.100}: {e}", name.escape_ascii());
            Err(io::Error::new(e.kind(), why))
        }
    }
}

/// Replaces a time before 1970, or after 2262 where 63 bits of nanoseconds end, with 1970.
fn bounded(time: Time) -> TimeSpec {
    let nanoseconds = i64::try_from(time.0).unwrap_or(0).max(0);
    Duration::from_nanos(nanoseconds.cast_unsigned()).into()
}
