//! Unpacks a layer into a directory that overlayfs can use as a lower one (OCI image
//! specification, "Image Layer Filesystem Changeset").
//!
//! Invariant: nothing outside that directory is written or removed, whatever the archive holds.
//! The kernel resolves parents as if the directory were the root of the file system, and the last
//! component of a path is never followed.

mod entries;
mod lower;
#[cfg(test)]
mod tests;

use crate::{
    attributes,
    compression::decompressed,
    digest::Verified,
    space::{MonitoredReader, SpaceMonitor},
};
use entries::Records;
pub(crate) use lower::visible;
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2},
    sys::stat::{
        FchmodatFlags, Mode, SFlag, UtimensatFlags, fchmodat, makedev, mkdirat, mknodat, utimensat,
    },
    sys::time::TimeSpec,
    unistd::{UnlinkatFlags, fchownat, linkat, symlinkat, unlinkat},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CString, OsStr},
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::MetadataExt},
    },
    path::{Component, Path, PathBuf},
};
use tar::{Entry, EntryType};

/// The prefix of a whiteout, which hides an entry of the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// The whiteout that hides all entries of its directory in the lower layers.
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// The maximum memory for the directories and whiteouts of one layer, which are applied last.
const MAX_DEFERRED_BYTES: usize = 128 << 20;
/// The maximum directory depth. Removal recurses, with a descriptor for each level.
const MAX_DEPTH: usize = 256;

/// Unpacks a plain or compressed layer into the empty directory `root`, and verifies `diff_id`.
/// `lower` has the unpacked layers below it, lowest first.
pub(crate) fn unpack(
    layer: impl Read,
    diff_id: &str,
    root: &Path,
    lower: &[PathBuf],
) -> io::Result<()> {
    let plain = MonitoredReader(decompressed(layer)?, SpaceMonitor::new(File::open(root)?));
    let mut plain = Verified::new(plain, diff_id);
    let mut layer = Unpacker {
        root: File::open(root)?.into(),
        root_path: root,
        lower,
        directories: BTreeMap::new(),
        whiteouts: BTreeSet::new(),
        deferred_bytes: 0,
    };
    entries::for_each(&mut plain, |entry, records| {
        let path = entry.path()?.into_owned();
        (layer.put(&path, entry, records))
            .map_err(|e| io::Error::new(e.kind(), format!("{:.200}: {e}", path.to_string_lossy())))
    })?;
    plain.finish()?;
    layer.finish()
}

/// Creates a directory and its parents, resolving `path` as if `root` were the root directory.
pub(crate) fn create_dir_in_root(root: &Path, path: &Path) -> io::Result<()> {
    let parts = (path.components()).filter(|part| matches!(part, Component::Normal(_)));
    let path: PathBuf = parts.collect();
    // A volume may be a FIFO, whose opening would wait
    let flags = OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let root = nix::fcntl::open(root, flags, Mode::empty())?;
    make_directories(&root, &path, |_, _| Ok(())).map(drop)
}

struct Unpacker<'a> {
    root: OwnedFd,
    root_path: &'a Path,
    lower: &'a [PathBuf],
    /// Each directory's mtime; `None` for a parent that has no entry in the archive.
    directories: BTreeMap<PathBuf, Option<i64>>,
    /// The paths to hide. Whiteouts apply to lower layers only, wherever they are in the archive.
    whiteouts: BTreeSet<PathBuf>,
    deferred_bytes: usize,
}

struct Ownership {
    uid: u32,
    gid: u32,
    /// `None` for a symbolic link.
    mode: Option<u32>,
}

impl Unpacker<'_> {
    fn put<R: Read>(
        &mut self,
        path: &Path,
        entry: &mut Entry<'_, R>,
        records: &Records<'_>,
    ) -> io::Result<()> {
        let header = entry.header();
        let raw = header.as_old();
        // The oldest tar format marks a directory only by a trailing slash
        let kind = match raw.linkflag == [0] && path.as_os_str().as_bytes().ends_with(b"/") {
            true => EntryType::Directory,
            false => header.entry_type(),
        };
        let path = &relative(path)?;
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(());
        };
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        if records.iter().any(|r| r.0.starts_with(b"GNU.sparse.")) {
            return Err(invalid("sparse files in PAX format are not supported"));
        }
        let parent = self.parent(above)?;
        if name.as_bytes() == OPAQUE_WHITEOUT {
            return self.hide_all(&parent, above);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(hidden, b"" | b"." | b"..") {
                return Err(invalid("the whiteout names no entry"));
            }
            defer(&mut self.deferred_bytes, path)?;
            self.whiteouts.insert(above.join(OsStr::from_bytes(hidden)));
            return Ok(());
        }
        let ownership = Ownership {
            uid: id(or_blank(header.uid(), &raw.uid)?)?,
            gid: id(or_blank(header.gid(), &raw.gid)?)?,
            mode: (kind != EntryType::Symlink).then_some(or_blank(header.mode(), &raw.mode)?),
        };
        let time = or_blank(header.mtime(), &raw.mtime)? as i64;
        let merges = kind == EntryType::Directory && is_directory(&parent, name);
        if !merges {
            clear(&parent, name)?;
        }
        let private = Mode::S_IRWXU;
        let target = || (entry.link_name()?).ok_or_else(|| invalid("the link has no target"));
        match kind {
            EntryType::Directory if merges => {}
            EntryType::Directory => {
                self.check_depth(&parent)?;
                mkdirat(&parent, name, private)?;
            }
            EntryType::Symlink => symlinkat(&*target()?, &parent, name)?,
            // Its owner, mode and attributes are the target's
            EntryType::Link => return self.link(&relative(&target()?)?, &parent, name),
            EntryType::Fifo => mknodat(&parent, name, SFlag::S_IFIFO, private, 0)?,
            EntryType::Char | EntryType::Block => {
                let flag = match kind {
                    EntryType::Char => SFlag::S_IFCHR,
                    _ => SFlag::S_IFBLK,
                };
                let major = header.device_major()?.unwrap_or(0).into();
                let minor = header.device_minor()?.unwrap_or(0).into();
                mknodat(&parent, name, flag, private, makedev(major, minor))?;
            }
            _ => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                let mut file = File::from(openat(&parent, name, flags, private)?);
                // Through the buffer, which is larger than the one of `io::copy`
                let capacity = entry.size().min(256 << 10) as usize;
                let mut buffered = io::BufWriter::with_capacity(capacity, &mut file);
                io::copy(entry, &mut buffered)?;
                io::Write::flush(&mut buffered)?;
            }
        }
        set_ownership(&parent, name, &ownership)?;
        set_attributes(&parent, name, records)?;
        if kind != EntryType::Directory {
            return set_time(&parent, name, time);
        }
        self.directories.insert(path.clone(), Some(time));
        defer(&mut self.deferred_bytes, path)
    }

    /// Opens an entry's directory, and creates it if the archive had no entry for it.
    fn parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let mut made = Vec::new();
        let directory = make_directories(&self.root, path, |above, path| {
            made.push(path.to_owned());
            self.check_depth(above)
        })?;
        for path in made {
            defer(&mut self.deferred_bytes, &path)?;
            self.directories.insert(path, None);
        }
        Ok(directory)
    }

    /// Measures the real path, which symbolic links can make much longer than an entry's.
    fn check_depth(&self, parent: &OwnedFd) -> io::Result<()> {
        let real = fs::read_link(format!("/proc/self/fd/{}", parent.as_raw_fd()))?;
        match real.iter().count() >= self.root_path.iter().count() + MAX_DEPTH {
            true => Err(invalid("directories are nested too deeply")),
            false => Ok(()),
        }
    }

    /// Creates a hard link to a file of this layer or, failing that, of a lower one.
    fn link(&self, target: &Path, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let own = self
            .locate(target)
            .and_then(|(from, target)| Ok(linkat(&from, target, parent, name, AtFlags::empty())?));
        if !matches!(&own, Err(e) if e.kind() == ErrorKind::NotFound) {
            return own;
        }
        let Some((file, _)) = lower::visible(self.lower, target) else {
            return Err(invalid("the target of the hard link does not exist"));
        };
        Ok(linkat(AT_FDCWD, &file, parent, name, AtFlags::empty())?)
    }

    fn hide_all(&mut self, directory: &OwnedFd, path: &Path) -> io::Result<()> {
        if !path.as_os_str().is_empty() {
            return attributes::set(&inside(directory, ".".as_ref()), lower::OPAQUE, b"y");
        }
        // overlayfs ignores the attribute on a layer's root
        for layer in self.lower {
            for entry in fs::read_dir(layer)? {
                self.whiteouts.insert(entry?.file_name().into());
            }
        }
        Ok(())
    }

    /// Applies the whiteouts, then sets what their creation would have changed again.
    fn finish(self) -> io::Result<()> {
        // Parents sort first, so each whiteout sees the opaque directories above it
        for path in &self.whiteouts {
            // overlayfs would list a whiteout that has nothing to hide
            let (Some(_), Some((parent, name))) = (self.below(path), self.existing(path)?) else {
                continue;
            };
            if is_directory(&parent, name) {
                attributes::set(&inside(&parent, name), lower::OPAQUE, b"y")?;
                continue;
            }
            match mknodat(&parent, name, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0)) {
                // A file of this layer hides it too
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(e) => return Err(e.into()),
            }
        }
        for (path, time) in &self.directories {
            let found = self.existing(path)?;
            let Some((parent, name)) = found.filter(|(parent, name)| is_directory(parent, name))
            else {
                continue;
            };
            if let Some(time) = time {
                set_time(&parent, name, *time)?;
                continue;
            }
            // As in containerd, a parent without an entry keeps the attributes it has below
            let replaced = self.whiteouts.contains(path);
            let below = self.below(path).filter(|m| m.is_dir() && !replaced);
            let (uid, gid, mode) =
                (below.as_ref()).map_or((0, 0, 0o755), |m| (m.uid(), m.gid(), m.mode()));
            let mode = Some(mode);
            set_ownership(&parent, name, &Ownership { uid, gid, mode })?;
            if let Some(below) = below {
                set_time(&parent, name, below.mtime())?;
            }
        }
        Ok(())
    }

    /// Returns the lower layers' entry at a path, unless an opaque directory of this layer hides
    /// it.
    fn below(&self, path: &Path) -> Option<fs::Metadata> {
        let (_, found) = lower::visible(self.lower, path)?;
        let mut parents = path.ancestors().skip(1);
        let hidden = parents.any(|parent| lower::is_opaque(&self.root_path.join(parent)));
        (!hidden).then_some(found)
    }

    /// Opens the parent of a path, and returns it with the last component.
    fn locate<'p>(&self, path: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
        let both = path.parent().zip(path.file_name());
        let (parent, name) = both.ok_or_else(|| invalid("the path has no name"))?;
        Ok((open_directory(&self.root, parent)?, name))
    }

    /// Like `locate`, with `None` where a later entry has replaced the parent.
    fn existing<'p>(&self, path: &'p Path) -> io::Result<Option<(OwnedFd, &'p OsStr)>> {
        match self.locate(path) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.to_owned())
}

fn defer(used: &mut usize, path: &Path) -> io::Result<()> {
    *used += path.as_os_str().len() + size_of::<(PathBuf, Option<i64>)>();
    match *used > MAX_DEFERRED_BYTES {
        true => Err(invalid("the layer has too many directories and whiteouts")),
        false => Ok(()),
    }
}

/// Reads a blank numeric field as 0, as Go's archive/tar does.
fn or_blank<T: Default>(parsed: io::Result<T>, field: &[u8]) -> io::Result<T> {
    match field.iter().all(|b| matches!(b, 0 | b' ')) {
        true => Ok(T::default()),
        false => parsed,
    }
}

fn id(number: u64) -> io::Result<u32> {
    u32::try_from(number).map_err(|_| invalid("the owner's id is over 32 bits"))
}

/// Returns the path without `.` and a leading slash.
fn relative(path: &Path) -> io::Result<PathBuf> {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir if clean.pop() => {}
            _ => return Err(invalid("the path leads out of the layer")),
        }
    }
    Ok(clean)
}

/// Opens a directory. Creates it and its parents where they are missing, and reports each
/// with its parent.
fn make_directories(
    root: &OwnedFd,
    path: &Path,
    mut made: impl FnMut(&OwnedFd, &Path) -> io::Result<()>,
) -> io::Result<OwnedFd> {
    match open_directory(root, path) {
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        other => return other,
    }
    let mut at = PathBuf::new();
    for part in path {
        let above = open_directory(root, &at)?;
        at.push(part);
        match mkdirat(&above, part, Mode::from_bits_truncate(0o755)) {
            Ok(()) => made(&above, &at)?,
            Err(Errno::EEXIST) => {}
            Err(e) => return Err(e.into()),
        }
    }
    open_directory(root, &at)
}

fn open_directory(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    /// openat2(2) asks for a retry when any mount or rename on the machine races with a `..`.
    const MAX_ATTEMPTS: usize = 64;
    let path = Path::new(".").join(path);
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut attempts = (0..MAX_ATTEMPTS).map(|_| openat2(root, &path, how));
    let opened = attempts.find(|result| !matches!(result, Err(Errno::EAGAIN)));
    Ok(opened.unwrap_or(Err(Errno::EAGAIN))?)
}

fn is_directory(parent: &OwnedFd, name: &OsStr) -> bool {
    let found = nix::sys::stat::fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    found.is_ok_and(|found| found.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFDIR.bits())
}

/// Removes what an earlier entry of the archive put there.
fn clear(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(Errno::EISDIR) => fs::remove_dir_all(inside(parent, name)),
        Err(e) => Err(e.into()),
    }
}

fn set_ownership(parent: &OwnedFd, name: &OsStr, to: &Ownership) -> io::Result<()> {
    let (uid, gid) = (Some(to.uid.into()), Some(to.gid.into()));
    fchownat(parent, name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    // After the owner, whose change clears the set-uid bit. With a mode it is no symbolic link.
    if let Some(mode) = to.mode {
        let mode = Mode::from_bits_truncate(mode & 0o7777);
        fchmodat(parent, name, mode, FchmodatFlags::FollowSymlink)?;
    }
    Ok(())
}

fn set_attributes(parent: &OwnedFd, name: &OsStr, records: &Records<'_>) -> io::Result<()> {
    for (key, value) in records {
        let Some(attribute) = key.strip_prefix(b"SCHILY.xattr.") else {
            continue;
        };
        // Never those that redirect overlayfs
        let user = attribute.starts_with(b"user.") && !attribute.starts_with(b"user.overlay.");
        if !user && attribute != b"security.capability" {
            continue;
        }
        match attributes::set(&inside(parent, name), &CString::new(attribute)?, value) {
            Err(e) if e.kind() == ErrorKind::Unsupported => {}
            // Linux has user attributes on regular files and directories only
            Err(e) if user && e.kind() == ErrorKind::PermissionDenied => {}
            other => other?,
        }
    }
    Ok(())
}

fn set_time(parent: &OwnedFd, name: &OsStr, time: i64) -> io::Result<()> {
    let time = TimeSpec::new(time, 0);
    let flag = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(parent, name, &time, &time, flag)?)
}

/// Returns a path to an entry of an open directory, for calls that take no descriptor.
fn inside(parent: &OwnedFd, name: &OsStr) -> PathBuf {
    let directory = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string());
    directory.join(name)
}
