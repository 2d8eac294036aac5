//! The disks that a service needs. systemd orders no service after a `nofail` mount by itself, and
//! under an empty mount point a server would begin a new cluster (systemd.unit(5)).

use crate::{output::remark, unit::quoted};
use luthier_assembly::DataDir;
use luthier_fstree::MountTable;
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Component, Path, PathBuf},
};

/// The number of links that Linux follows in one path.
const MAX_LINKS: usize = 40;
/// The folders of a data directory, apart from its storage, that may be on a disk of their own.
const FOLDERS: [&str; 2] = ["snapshots", "store"];

/// Returns the paths whose disks the service of `data_dir` needs, with `others` that its flags name.
pub(super) fn required(data_dir: &Path, others: Vec<PathBuf>) -> BTreeSet<PathBuf> {
    // A storage path stays in use without its flag.
    let storage = DataDir::storage_paths(data_dir).unwrap_or_else(|error| {
        remark(&format!(
            "the service will not wait for the disks of earlier storage paths: {error}"
        ));
        Vec::new()
    });
    let mut paths = BTreeSet::from_iter(others);
    paths.insert(data_dir.to_owned());
    paths.extend(storage);
    paths.extend(FOLDERS.map(|name| data_dir.join(name)));

    // systemd follows no link, and ignores a path with `..`.
    let resolved = Vec::from_iter(paths.iter().map(|path| resolve(path)));
    paths.retain(|path| path.components().all(|part| part != Component::ParentDir));
    paths.extend(resolved);
    paths
}

/// Formats the line of a unit that requires the disk of `path`.
pub(super) fn line(path: &str) -> String {
    let path = path.replace('%', "%%");
    if path.contains([' ', '"', '\'', '\\']) {
        format!("RequiresMountsFor={}\n", quoted(&path))
    } else {
        format!("RequiresMountsFor={path}\n")
    }
}

/// Formats the lines that keep a user's service from starting without the present disks of `paths`.
/// A user's systemd does not read `/etc/fstab`, and so cannot require a disk that is absent.
pub(super) fn assertions(paths: &[String]) -> io::Result<String> {
    let table = MountTable::read()?;
    let disks = paths
        .iter()
        .filter_map(|path| table.separate_disk(Path::new(path), Path::new("/")));
    let line = |point: &Path| {
        let point = point.to_string_lossy().replace('%', "%%");
        format!("AssertPathIsMountPoint={point}\n")
    };
    Ok(BTreeSet::from_iter(disks).into_iter().map(line).collect())
}

/// Follows the links in an absolute path. Unlike for `canonicalize`, its disk may be absent.
fn resolve(path: &Path) -> PathBuf {
    let mut real = PathBuf::new();
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut parts = rest.components();
        match parts.next() {
            None => return real,
            Some(Component::ParentDir) => {
                real.pop();
            }
            Some(Component::CurDir) => {}
            Some(part) => real.push(part),
        }
        rest = parts.as_path().to_owned();

        if links < MAX_LINKS
            && let Ok(target) = fs::read_link(&real)
        {
            links += 1;
            real.pop();
            rest = target.join(rest);
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn each_disk_other_than_the_root_is_asserted_once() {
        let paths = ["/no-such-disk/data", "/proc/a", "/proc/b"].map(str::to_owned);

        assert_eq!(
            assertions(&paths).unwrap(),
            "AssertPathIsMountPoint=/proc\n"
        );
    }
}
