//! The kernel's table of mounts, in the format of proc_pid_mountinfo(5).

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// One mount of a [`MountTable`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mount {
    /// The mount point.
    pub point: PathBuf,
    /// The number that a shared mount has in common with its peers, or `None` if it is not shared.
    /// A mount in one peer appears in all.
    pub peer_group: Option<u64>,
    /// The type of the file system, such as `tmpfs`.
    pub file_system: String,
    /// The device, or whatever name a file system without one was mounted with.
    pub source: PathBuf,
    /// The directory of the file system that appears at `point`.
    pub root: PathBuf,
    /// The number that `/proc/<pid>/fdinfo` shows as `mnt_id`.
    pub id: u64,
    parent: u64,
}

/// The mounts of a mount namespace at one moment. Paths given to it must be canonical.
#[derive(Clone, Debug)]
pub struct MountTable(Vec<Mount>);

impl MountTable {
    /// Reads the mounts of the calling thread.
    ///
    /// # Errors
    /// Fails without Linux's `/proc`.
    pub fn read() -> io::Result<Self> {
        Ok(Self::parse(&fs::read("/proc/thread-self/mountinfo")?))
    }

    /// Parses the text of a `mountinfo` file, and skips lines in another format.
    pub fn parse(mountinfo: &[u8]) -> Self {
        let lines = mountinfo.split(|byte| *byte == b'\n');
        Self(lines.filter_map(parse_line).collect())
    }

    /// Returns all mounts, also those that others cover.
    pub fn mounts(&self) -> &[Mount] {
        &self.0
    }

    /// Returns the mounts whose mount point is `directory` or lies below it.
    pub fn within<'a>(&'a self, directory: &'a Path) -> impl Iterator<Item = &'a Mount> {
        self.0
            .iter()
            .filter(move |m| m.point.starts_with(directory))
    }

    /// Returns the latest mount whose mount point is `path`.
    pub fn at(&self, path: &Path) -> Option<&Mount> {
        self.0.iter().rfind(|mount| mount.point == path)
    }

    /// Returns the mount point that `path` needs, unless `base` needs it too. Both are canonical.
    ///
    /// A program with its state in `base` records it, to tell an absent disk from an empty directory.
    pub fn separate_disk(&self, path: &Path, base: &Path) -> Option<&Path> {
        let point = self.enclosing(path)?.point.as_path();
        (!base.starts_with(point)).then_some(point)
    }

    /// Returns whether the canonical `path` leads to a mount at `point` or below it.
    pub fn is_on_disk(&self, path: &Path, point: &Path) -> bool {
        self.enclosing(path)
            .is_some_and(|mount| mount.point.starts_with(point))
    }

    /// Returns the mount that `path` leads to.
    pub fn enclosing(&self, path: &Path) -> Option<&Mount> {
        let around = Vec::from_iter(self.0.iter().filter(|m| path.starts_with(&m.point)));
        let parent_of = |mount: &Mount| {
            let is_known = around.iter().any(|other| other.id == mount.parent);
            (is_known && mount.parent != mount.id).then_some(mount.parent)
        };

        // Of the mounts on one mount, a lookup meets the outermost, which covers the others.
        let first_on = |parent: Option<u64>| {
            let children = around.iter().copied().filter(|m| parent_of(m) == parent);
            children.min_by_key(|mount| mount.point.as_os_str().len())
        };
        std::iter::successors(first_on(None), |mount| first_on(Some(mount.id))).last()
    }

    /// Returns the other paths of a directory under which whatever is mounted in it appears too.
    pub fn twins(&self, directory: &Path) -> Vec<PathBuf> {
        let Some(own) = self.enclosing(directory).filter(|m| m.peer_group.is_some()) else {
            return Vec::new();
        };
        let inside = directory.strip_prefix(&own.point).unwrap_or(directory);
        let in_file_system = own.root.join(inside);

        let is_peer = |mount: &&Mount| mount.peer_group == own.peer_group && mount.id != own.id;
        let twin_in = |peer: &Mount| {
            let twin = peer
                .point
                .join(in_file_system.strip_prefix(&peer.root).ok()?);
            (self.enclosing(&twin)?.id == peer.id).then_some(twin)
        };
        self.0.iter().filter(is_peer).filter_map(twin_in).collect()
    }
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let number = |field: &[u8]| str::from_utf8(field).ok()?.parse::<u64>().ok();
    let mut fields = line.split(|byte| *byte == b' ');
    let id = number(fields.next()?)?;
    let parent = number(fields.next()?)?;
    let root = unescape(fields.nth(1)?);
    let point = unescape(fields.next()?);

    let mut last = fields.clone().skip_while(|field| *field != b"-");
    let file_system = last.nth(1);
    let source = unescape(last.next().unwrap_or_default());
    let mut optional = fields.take_while(|field| *field != b"-");
    let peer_group = optional.find_map(|field| number(field.strip_prefix(b"shared:")?));
    Some(Mount {
        point,
        peer_group,
        file_system: String::from_utf8_lossy(file_system.unwrap_or_default()).into_owned(),
        source,
        id,
        parent,
        root,
    })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped = digits.and_then(|d| u8::from_str_radix(str::from_utf8(d).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"1 0 8:1 / / rw shared:1 - ext4 sda rw
2 1 8:1 /the\\040data/agent /var/lib/kubelet rw shared:1 - ext4 sda rw
3 1 0:3 / /mnt/a/b rw shared:3 - tmpfs none rw
4 1 8:1 / /mnt rw shared:1 - ext4 sda rw
5 4 0:5 / /mnt rw master:3 - tmpfs shared:9 rw
";

    #[test]
    fn enclosing_mount_is_never_one_that_another_covers() {
        let table = MountTable::parse(TABLE);
        let enclosing = |path: &str| table.enclosing(Path::new(path)).unwrap();

        assert_eq!(enclosing("/var/lib/kubelet-2").id, 1);
        assert_eq!(enclosing("/var/lib/kubelet").id, 2);
        assert_eq!(enclosing("/mnt/a/b/c").id, 5);
        assert_eq!(enclosing("/mnt").peer_group, None);
    }

    #[test]
    fn mounts_are_found_by_whole_components_of_their_point() {
        let table = MountTable::parse(TABLE);
        let within = |path: &str| Vec::from_iter(table.within(Path::new(path)).map(|m| m.id));

        assert_eq!(within("/mnt"), [3, 4, 5]);
        assert!(within("/var/lib/kube").is_empty());
        assert_eq!(table.at(Path::new("/mnt")).unwrap().file_system, "tmpfs");
        assert_eq!(table.at(Path::new("/mnt/a")), None);
    }

    #[test]
    fn twins_are_in_the_visible_peers_that_show_the_directory() {
        let table = MountTable::parse(TABLE);
        let twins = |path: &str| table.twins(Path::new(path));
        let (own, visible) = ("/the data/agent/pods", "/var/lib/kubelet/pods");

        assert_eq!(twins(own), [Path::new(visible)]);
        assert_eq!(twins(visible), [Path::new(own)]);
        assert!(twins("/the data/store").is_empty());
        assert!(twins("/mnt/x").is_empty());
    }
}
