//! The steps that build a tree of mounts without a write to the machine's directories.
//!
//! A directory that lacks a mount point is replaced by one in memory, into which each of its
//! entries is bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, CString, OsStr},
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

/// The places of the machine's tree and of the program's, relative to the directory of the steps.
pub(super) const OLD_ROOT: &CStr = c"old";
pub(super) const NEW_ROOT: &CStr = c"new";

/// Real paths, by the path at which they are seen.
type Table = BTreeMap<PathBuf, PathBuf>;

pub(super) enum Step {
    /// Covers a directory with an empty one in memory.
    Empty(CString),
    Directory(CString),
    File(CString),
    Link {
        path: CString,
        to: CString,
    },
    Bind {
        path: CString,
        source: CString,
    },
    /// Binds an entry of a replaced directory, unless it has gone since or is out of reach.
    Keep {
        path: CString,
        source: CString,
    },
}

pub(super) fn steps(mounts: &Table) -> io::Result<Vec<Step>> {
    let mut table = Table::new();
    for (seen, real) in mounts {
        let real = real.canonicalize().map_err(|error| {
            let message = format!("cannot mount {}: {error}", real.display());
            io::Error::new(error.kind(), message)
        })?;
        table.insert(resolve(seen, &table), real);
    }

    let mut planner = Planner {
        table: &table,
        steps: vec![],
    };
    planner.place(Path::new("/"), Path::new("/"), false)?;
    Ok(planner.steps)
}

/// Follows the machine's symbolic links, such as `/var/run`, unless a mount covers them.
fn resolve(seen: &Path, table: &Table) -> PathBuf {
    let mut path = PathBuf::from("/");
    for component in seen.components() {
        let is_covered = path.ancestors().any(|above| table.contains_key(above));
        path.push(component);
        if !is_covered && path.is_symlink() {
            path = path.canonicalize().unwrap_or(path);
        }
    }
    path
}

struct Planner<'a> {
    table: &'a Table,
    steps: Vec<Step>,
}

impl Planner<'_> {
    /// Plans `seen` and all below it. Without a mount of its own it shows `inherited`, which
    /// `is_in_place` if the parent is bound as a whole.
    fn place(&mut self, seen: &Path, inherited: &Path, is_in_place: bool) -> io::Result<()> {
        let table = self.table;
        let own = table.get(seen);
        let source = own.map_or(inherited, PathBuf::as_path);
        let below = table.keys().filter_map(|path| path.strip_prefix(seen).ok());
        let children: BTreeSet<_> = below.filter_map(|rest| rest.iter().next()).collect();
        let is_directory = |name| table.get(&seen.join(name)).is_none_or(|real| real.is_dir());
        let has_mount_points = children.iter().all(|name| {
            let found = source.join(name).symlink_metadata();
            found.is_ok_and(|found| !found.is_symlink() && found.is_dir() == is_directory(name))
        });

        let path = under(NEW_ROOT, seen)?;
        if !has_mount_points {
            self.steps.push(Step::Empty(path));
            self.keep_entries(seen, source, &children)?;
            for name in &children {
                self.add_mount_point(under(NEW_ROOT, &seen.join(name))?, is_directory(name));
            }
        } else if own.is_some() || !is_in_place {
            let source = under(OLD_ROOT, source)?;
            self.steps.push(Step::Bind { path, source });
        }

        for name in &children {
            self.place(&seen.join(name), &source.join(name), has_mount_points)?;
        }
        Ok(())
    }

    fn keep_entries(
        &mut self,
        seen: &Path,
        source: &Path,
        except: &BTreeSet<&OsStr>,
    ) -> io::Result<()> {
        // What this process cannot list, the program could not list either.
        for entry in fs::read_dir(source).into_iter().flatten().flatten() {
            if except.contains(&*entry.file_name()) {
                continue;
            }
            let path = under(NEW_ROOT, &seen.join(entry.file_name()))?;
            if let Ok(to) = entry.path().read_link() {
                let to = c_path(&to)?;
                self.steps.push(Step::Link { path, to });
            } else if let Ok(kind) = entry.file_type() {
                self.add_mount_point(path.clone(), kind.is_dir());
                let source = under(OLD_ROOT, &entry.path())?;
                self.steps.push(Step::Keep { path, source });
            }
        }
        Ok(())
    }

    fn add_mount_point(&mut self, path: CString, is_directory: bool) {
        self.steps.push(if is_directory {
            Step::Directory(path)
        } else {
            Step::File(path)
        });
    }
}

fn under(root: &CStr, absolute: &Path) -> io::Result<CString> {
    Ok(CString::new(
        [root.to_bytes(), absolute.as_os_str().as_bytes()].concat(),
    )?)
}

pub(in crate::interposition) fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}
