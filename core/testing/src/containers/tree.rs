//! The files of an image, listed without being read.

use super::{at, cache::Key};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io,
    os::unix::{ffi::OsStrExt, fs::PermissionsExt},
    path::{Component, Path, PathBuf},
};

/// The most files and directories of one image. A cycle of symbolic links ends earlier, at ELOOP.
const MAX_ITEMS: usize = 100_000;

/// The items of an image by their absolute path, so each directory precedes its content.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tree(BTreeMap<PathBuf, Item>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Item {
    Directory { mode: u32 },
    File(Vec<u8>),
    Copy { from: PathBuf, identity: String },
}

impl Tree {
    pub(super) fn add_file(&mut self, path: &Path, content: Vec<u8>) -> io::Result<()> {
        self.add(path, Item::File(content))
    }

    pub(super) fn add_writable_directory(&mut self, path: &Path) -> io::Result<()> {
        self.add(path, Item::Directory { mode: 0o1777 })
    }

    /// Adds a file, or a directory with all that it holds.
    pub(super) fn add_copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let found = fs::metadata(from).map_err(|error| at(from, &error))?;
        if found.is_file() {
            let copy = Item::Copy {
                from: std::path::absolute(from)?,
                identity: identity_of(&found),
            };
            return self.add(to, copy);
        }

        let entries = fs::read_dir(from).map_err(|error| at(from, &error))?;
        self.add_directory(&normalized(to))?;
        for entry in entries {
            let name = entry?.file_name();
            self.add_copy(&from.join(&name), &to.join(&name))?;
        }
        Ok(())
    }

    fn add(&mut self, path: &Path, item: Item) -> io::Result<()> {
        let path = normalized(path);
        let is_directory = |item: &Item| matches!(item, Item::Directory { .. });
        let earlier = self.0.get(&path).map(is_directory);
        let parent = path.parent();
        let Some(parent) = parent.filter(|_| earlier != Some(!is_directory(&item))) else {
            return Err(conflict(&path));
        };

        self.add_directory(parent)?;
        self.0.insert(path, item);
        Ok(())
    }

    /// Adds the directory `path` and its parents, unless they exist.
    fn add_directory(&mut self, path: &Path) -> io::Result<()> {
        if self.0.len() >= MAX_ITEMS {
            return Err(io::Error::other(format!("it has over {MAX_ITEMS} files")));
        }
        for directory in path.ancestors() {
            let new = Item::Directory { mode: 0o755 };
            let item = self.0.entry(directory.to_owned()).or_insert(new);
            if !matches!(item, Item::Directory { .. }) {
                return Err(conflict(directory));
            }
        }
        Ok(())
    }

    pub(super) fn add_to(&self, key: &mut Key) {
        for (path, item) in &self.0 {
            key.add(path.as_os_str().as_bytes());
            match item {
                Item::Directory { mode } => key.add(format!("directory {mode}")),
                Item::File(content) => key.add([&b"file "[..], &content[..]].concat()),
                Item::Copy { identity, .. } => key.add(format!("copy {identity}")),
            }
        }
    }

    /// Creates the items in the empty directory `root`, with modes that ignore the umask.
    pub(super) fn write(&self, root: &Path) -> io::Result<()> {
        for (path, item) in &self.0 {
            let to = root.join(path.strip_prefix("/").unwrap_or(path));
            let mode = match item {
                Item::Directory { mode } => fs::create_dir_all(&to).map(|()| *mode)?,
                Item::File(content) => fs::write(&to, content).map(|()| 0o644)?,
                Item::Copy { from, identity } => {
                    copy(from, identity, &to).map_err(|error| at(from, &error))?
                }
            };
            fs::set_permissions(to, Permissions::from_mode(mode))?;
        }
        Ok(())
    }
}

/// Copies a file, which shares its blocks where the file system can, and returns the copy's mode.
fn copy(from: &Path, identity: &str, to: &Path) -> io::Result<u32> {
    fs::copy(from, to)?;
    let found = fs::metadata(from)?;
    if identity_of(&found) != identity {
        return Err(io::Error::other(
            "it has changed since the image was loaded",
        ));
    }

    let is_executable = found.permissions().mode() & 0o111 != 0;
    Ok(if is_executable { 0o755 } else { 0o644 })
}

fn identity_of(file: &fs::Metadata) -> String {
    let mut key = Key::new("file");
    key.add_identity(file);
    key.name()
}

fn conflict(path: &Path) -> io::Error {
    let path = path.display();
    io::Error::other(format!("{path} would be both a file and a directory"))
}

/// Returns the absolute path in an image for `path`, which no `..` leads out of.
pub(super) fn normalized(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_of(from: &Path) -> String {
        let mut tree = Tree::default();
        tree.add_copy(from, "/data".as_ref()).unwrap();
        let mut key = Key::new("test");
        tree.add_to(&mut key);
        key.name()
    }

    #[test]
    fn key_changes_with_a_copied_file_and_not_with_a_new_link_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "one").unwrap();
        let first = key_of(&file);

        fs::hard_link(&file, dir.path().join("link")).unwrap();
        assert_eq!(key_of(&file), first);
        fs::write(&file, "other").unwrap();
        assert_ne!(key_of(&file), first);
    }

    #[test]
    fn paths_stay_inside_the_root_and_private_files_become_readable() {
        let dir = tempfile::tempdir().unwrap();
        let private = tempfile::NamedTempFile::new().unwrap();
        let mut tree = Tree::default();
        tree.add_copy(private.path(), "../../a/b".as_ref()).unwrap();
        tree.write(dir.path()).unwrap();

        let mode = |path| {
            dir.path()
                .join(path)
                .metadata()
                .unwrap()
                .permissions()
                .mode()
        };
        assert_eq!(["", "a", "a/b"].map(mode), [0o40755, 0o40755, 0o100_644]);
    }

    #[test]
    fn path_cannot_be_both_a_file_and_a_directory() {
        let mut tree = Tree::default();
        tree.add_file("/a/b".as_ref(), vec![]).unwrap();
        tree.add_file("/a/b".as_ref(), vec![1]).unwrap();
        for path in ["/", "/a", "/a/b/c"] {
            let error = tree.add_file(path.as_ref(), vec![]).unwrap_err();
            assert!(error.to_string().contains("both a file"), "{path}: {error}");
        }
    }
}
