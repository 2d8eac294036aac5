//! Atomic updates of a volume's files: a reader sees all the old files or all the new ones
//! (Kubernetes: `AtomicWriter`).
//!
//! The files are in a directory `..v<number>`. `..data` is a link to it, and containers see links
//! through `..data`. An update writes a new directory and swaps that one link. It removes only
//! links, so the mount points of nested mounts stay.
//!
//! Source: `pkg/volume/util/atomic_writer.go`.

use super::payload::File;
use crate::volumes::pod_file;
use luthier_fstree::{Event, Next, walk};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown, symlink},
    path::{Component, Path, PathBuf},
};

const DATA: &str = "..data";
const VERSION_PREFIX: &str = "..v";
/// The permissions that `fsGroup` adds to each file.
const FS_GROUP_BITS: u32 = 0o440;

/// Makes `directory` hold exactly these files. Does nothing if it already does.
pub(super) fn write(directory: &Path, files: &[File], group: Option<u32>) -> io::Result<()> {
    if !directory.exists() {
        create_dir(directory)?;
    }
    let mut name = version(directory).map(|number| format!("{VERSION_PREFIX}{number}"));
    if !name
        .as_ref()
        .is_some_and(|n| has_files(&directory.join(n), files))
    {
        let number = version(directory).map_or(1, |number| number.wrapping_add(1));
        let next = format!("{VERSION_PREFIX}{number}");
        remove_other_versions(directory, name.as_deref())?;
        fill(&directory.join(&next), files, group)?;
        let swap = directory.join("..data_tmp");
        let _ = fs::remove_file(&swap); // left by an agent that was killed here
        symlink(&next, &swap)?;
        #[expect(clippy::disallowed_methods, reason = "swaps a link")]
        fs::rename(&swap, directory.join(DATA))?;
        name = Some(next);
    }
    // These steps also run without a change, since an agent may have been killed before them.
    link_all(directory)?;
    remove_other_versions(directory, name.as_deref())
}

/// Returns the directory with the current files, if some were written.
pub(super) fn current(directory: &Path) -> Option<PathBuf> {
    version(directory).map(|number| directory.join(format!("{VERSION_PREFIX}{number}")))
}

/// Returns the directory, and the path in it, that a subPath of the volume refers to. A mount point
/// may have replaced the link that containers see.
pub(super) fn resolve<'a>(directory: &Path, path: &'a Path) -> io::Result<(PathBuf, &'a Path)> {
    let base = current(directory).ok_or_else(|| io::Error::other("the volume has no files yet"))?;
    Ok((base, path.strip_prefix(DATA).unwrap_or(path)))
}

/// Creates a mount point that updates leave alone. It hides a file of the same path, and no other.
pub(super) fn add_mount_point(directory: &Path, path: &Path, is_dir: bool) -> io::Result<()> {
    if is_reserved(path) {
        return Err(io::Error::other("names that begin with '..' are reserved"));
    }
    create_mount_point(directory, path, is_dir)?;
    link_all(directory)
}

/// Creates a directory or an empty file without permissions at `path` below `base`. Links on the
/// way are replaced, not followed.
pub(super) fn create_mount_point(base: &Path, path: &Path, is_dir: bool) -> io::Result<()> {
    let mut at = base.to_owned();
    let names = path
        .components()
        .filter(|c| matches!(c, Component::Normal(_)));
    let mut names = names.peekable();
    while let Some(name) = names.next() {
        at.push(name);
        if at.is_symlink() {
            fs::remove_file(&at)?;
        }
        if at.exists() {
            continue;
        }
        if is_dir || names.peek().is_some() {
            create_dir(&at)?;
        } else {
            create_file(&at)?;
        }
    }
    Ok(())
}

/// Reads the link `..data`, whose target is never used as a path.
fn version(directory: &Path) -> Option<u64> {
    let target = fs::read_link(directory.join(DATA)).ok()?;
    let number = target
        .to_str()?
        .strip_prefix(VERSION_PREFIX)?
        .parse()
        .ok()?;
    // Containers that earlier releases started can write here.
    let name = format!("{VERSION_PREFIX}{number}");
    let found = fs::symlink_metadata(directory.join(&name)).ok()?;
    (found.is_dir() && target == Path::new(&name)).then_some(number)
}

fn remove_other_versions(directory: &Path, keep: Option<&str>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(VERSION_PREFIX) && keep != Some(&*name) {
            luthier_fstree::remove(entry.path())?;
        }
    }
    Ok(())
}

fn fill(to: &Path, files: &[File], group: Option<u32>) -> io::Result<()> {
    create_dir(to)?;
    for file in files {
        let path = Path::new(&file.path);
        create_mount_point(to, path.parent().unwrap_or(Path::new("")), true)?;
        let mut out = create_file(&to.join(path))?;
        out.write_all(&file.data)?;
        // Only root can change the owner. Without root, containers run as the agent's user anyway.
        let owned =
            (file.owner.is_some() || group.is_some()) && fchown(&out, file.owner, group).is_ok();
        let extra = if owned && group.is_some() {
            FS_GROUP_BITS
        } else {
            0
        };
        out.set_permissions(fs::Permissions::from_mode(file.mode | extra))?;
    }
    Ok(())
}

/// Returns whether a path in the volume belongs to the writer, as `..data` does.
fn is_reserved(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(b"..")
}

/// Brings all links up to date. Real directories lead to mount points, and get links of their own.
fn link_all(directory: &Path) -> io::Result<()> {
    link(directory, Path::new(""))?;
    walk(directory, |event| match event {
        Event::Found(entry) if entry.is_dir() && !is_reserved(entry.path()) => {
            link(directory, entry.path()).map(|()| Next::Continue)
        }
        _ => Ok(Next::Skip),
    })
}

/// Brings the links in the directory `inside` of the volume up to date: one for each entry of
/// `..data` there.
fn link(directory: &Path, inside: &Path) -> io::Result<()> {
    let (visible, data) = (directory.join(inside), directory.join(DATA).join(inside));
    let mut missing = BTreeSet::new();
    if data.is_dir() {
        for entry in fs::read_dir(&data)? {
            missing.insert(entry?.file_name());
        }
    }
    for entry in fs::read_dir(&visible)? {
        let entry = entry?;
        let (name, kind) = (entry.file_name(), entry.file_type()?);
        if is_reserved(&inside.join(&name)) {
            continue;
        }
        let wanted = missing.remove(&name);
        if kind.is_symlink() && !wanted {
            fs::remove_file(entry.path())?;
        }
    }
    let up: PathBuf = inside.components().map(|_| "..").collect();
    for name in missing {
        symlink(up.join(DATA).join(inside).join(&name), visible.join(&name))?;
    }
    Ok(())
}

/// Returns whether the directory has exactly these files, with this content and these modes.
fn has_files(data: &Path, files: &[File]) -> bool {
    let is_there = |file: &File| {
        let path = data.join(&file.path);
        let mode = fs::metadata(&path).map(|m| m.permissions().mode() & 0o777);
        mode.is_ok_and(|mode| mode == file.mode || mode == file.mode | FS_GROUP_BITS)
            && pod_file::has_content(&path, &file.data)
    };
    let wanted: BTreeSet<_> = files.iter().map(|file| data.join(&file.path)).collect();
    files.iter().all(is_there) && has_only(data, &wanted).unwrap_or(false)
}

/// Returns whether each file below `directory` is wanted or a mount point.
fn has_only(directory: &Path, wanted: &BTreeSet<PathBuf>) -> io::Result<bool> {
    let mut fits = true;
    walk(directory, |event| {
        if let Event::Found(entry) = event
            && !entry.is_dir()
        {
            let path = directory.join(entry.path());
            let found = fs::symlink_metadata(&path)?;
            let is_mount_point = found.len() == 0 && found.permissions().mode() & 0o777 == 0;
            fits = is_mount_point || wanted.contains(&path);
        }
        Ok(if fits { Next::Continue } else { Next::Stop })
    })?;
    Ok(fits)
}

/// Creates a directory that every user can read, whatever the umask.
fn create_dir(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

fn create_file(path: &Path) -> io::Result<fs::File> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o000).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, data: &str) -> File {
        File {
            path: path.into(),
            data: data.into(),
            mode: 0o640,
            owner: None,
        }
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut all: Vec<_> = entries
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        all.sort();
        all
    }

    #[test]
    fn update_swaps_all_files_atomically_and_removes_the_old_version() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("v");
        write(&at, &[file("a", "1"), file("deep/b", "2")], None).unwrap();
        assert_eq!(names(&at), ["..data", "..v1", "a", "deep"]);
        let mode = fs::metadata(at.join("a")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
        // Writing the same files creates no new version.
        write(&at, &[file("a", "1"), file("deep/b", "2")], None).unwrap();
        assert_eq!(
            names(&at),
            ["..data", "..v1", "a", "deep"],
            "an unchanged write created a new version"
        );
        write(&at, &[file("a", "new"), file("c", "3")], None).unwrap();
        assert_eq!(names(&at), ["..data", "..v2", "a", "c"]);
        assert_eq!(fs::read_to_string(at.join("a")).unwrap(), "new");
    }

    #[test]
    fn write_recovers_from_an_interrupted_update() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        fs::create_dir(at.join("..v1")).unwrap();
        fs::write(at.join("..v1/half"), "").unwrap();
        symlink("..v1", at.join("..data_tmp")).unwrap();
        write(at, &[file("a", "1")], None).unwrap();
        assert_eq!(names(at), ["..data", "..v1", "a"]);
        fs::remove_file(at.join("a")).unwrap();
        write(at, &[file("a", "1")], None).unwrap();
        assert_eq!(fs::read_to_string(at.join("a")).unwrap(), "1");
    }

    #[test]
    fn mount_points_survive_updates_and_hide_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        let read = |path: &str| fs::read_to_string(at.join(path)).unwrap();
        write(at, &[file("conf/a", "1"), file("key", "2")], None).unwrap();
        add_mount_point(at, Path::new("conf/inner"), true).unwrap();
        add_mount_point(at, Path::new("key"), false).unwrap();
        assert_eq!([read("conf/a"), read("..data/key")], ["1", "2"]);
        write(at, &[file("conf/b", "3")], None).unwrap();
        assert_eq!(names(at), ["..data", "..v2", "conf", "key"]);
        assert_eq!(names(&at.join("conf")), ["b", "inner"]);
        assert_eq!(read("conf/b"), "3");
    }

    #[test]
    fn version_that_was_swapped_for_a_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (at, outside) = (dir.path().join("v"), dir.path().join("outside"));
        write(&outside, &[file("a", "1")], None).unwrap();
        write(&at, &[file("a", "1")], None).unwrap();
        luthier_fstree::remove(at.join("..v1")).unwrap();
        symlink(outside.join("..v1"), at.join("..v1")).unwrap();
        assert_eq!(current(&at), None);
        write(&at, &[file("a", "2")], None).unwrap();
        let read = |directory: &Path| fs::read_to_string(directory.join("a")).unwrap();
        assert_eq!([read(&at), read(&outside)], ["2", "1"]);
    }

    #[test]
    fn target_of_a_foreign_data_link_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let (at, canary) = (dir.path().join("v"), dir.path().join("canary"));
        fs::create_dir(&canary).unwrap();
        write(&at, &[file("a", "1")], None).unwrap();
        fs::remove_file(at.join(DATA)).unwrap();
        symlink(&canary, at.join(DATA)).unwrap();
        write(&at, &[file("a", "2")], None).unwrap();
        assert!(canary.exists());
        assert_eq!(fs::read_to_string(at.join("a")).unwrap(), "2");
    }
}
