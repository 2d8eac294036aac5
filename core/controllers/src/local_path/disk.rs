//! Creating and removing the directories of volumes, inside one root directory.

use super::task::Work;
use luthier_fstree::MountTable;
use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::Path,
};

/// Does the work for a volume and returns the directory's path. Each kind of work is idempotent.
pub(super) fn perform(root: &Path, volume: &str, work: &Work) -> io::Result<String> {
    if matches!(work, Work::Delete(_)) && !root.exists() {
        let why = format!(
            "{} is missing: mount its disk, or create it if its volumes are gone for good",
            root.display()
        );
        return Err(io::Error::new(ErrorKind::NotFound, why));
    }

    // Only the owner may enter the root, because the volumes in it are world-writable.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(root);
    let resolved = made.and_then(|()| root.canonicalize());
    let root = resolved.map_err(|error| with_path(root, &error))?;

    let (Work::Create(given) | Work::Discard(given) | Work::Delete(given)) = work;
    let path = root.join(given);
    let name = path.file_name().and_then(|name| name.to_str());
    let own = name.is_some_and(|name| name.starts_with(&format!("{volume}_")));
    // Rebuild the path from its last component, so that a trailing `/` or `/.` cannot make a
    // symbolic link resolve.
    let path = match name {
        Some(name) if own && path.parent() == Some(&root) => root.join(name),
        _ => {
            let root = root.display();
            let why = format!("{given} is not a directory of {volume} in {root}");
            return Err(io::Error::new(ErrorKind::InvalidInput, why));
        }
    };
    let text = path
        .to_str()
        .ok_or_else(|| io::Error::other(format!("{path:?} is not UTF-8")))?;
    let done = match work {
        Work::Create(_) => create(&path),
        Work::Discard(_) => fs::remove_dir(&path).or_else(ignore(ErrorKind::NotFound)),
        Work::Delete(_) => delete(&path),
    };
    done.and_then(|()| File::open(&root)?.sync_all())
        .map(|()| text.to_owned())
        .map_err(|error| with_path(&path, &error))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn create(path: &Path) -> io::Result<()> {
    fs::create_dir(path).or_else(ignore(ErrorKind::AlreadyExists))?;
    if !path.symlink_metadata()?.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    // A pod may run as any user. A directory that is in use keeps the mode that the pod gave it.
    if path.read_dir()?.next().is_none() {
        fs::set_permissions(path, Permissions::from_mode(0o777))?;
        File::open(path)?.sync_all()?;
    }
    Ok(())
}

fn delete(path: &Path) -> io::Result<()> {
    // The removal would stop at a mount too, but only after it has deleted other files.
    let mounts = match MountTable::read() {
        Err(error) if error.kind() == ErrorKind::NotFound => MountTable::parse(b""),
        read => read?,
    };
    if let Some(mount) = mounts.within(path).next() {
        let point = mount.point.display();
        return Err(io::Error::other(format!("{point} is a mount point")));
    }
    luthier_fstree::remove(path)
}

fn ignore(kind: ErrorKind) -> impl Fn(io::Error) -> io::Result<()> {
    move |error| {
        if error.kind() == kind {
            Ok(())
        } else {
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn work_outside_the_root_or_for_another_volume_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("storage"), dir.path().join("v_outside"));
        let other = perform(&root, "w", &Work::Create("w_a_b".into())).unwrap();
        fs::create_dir(&outside).unwrap();
        let shown = |path: &Path| path.to_str().unwrap().to_owned();
        let paths = [
            shown(&outside),
            shown(&root.join("../v_outside")),
            shown(&root),
            "../v_outside".into(),
            "v_a/..".into(),
            String::new(),
            other.clone(),
        ];
        for path in paths {
            for work in [Work::Create, Work::Discard, Work::Delete] {
                let error = perform(&root, "v", &work(path.clone()))
                    .unwrap_err()
                    .to_string();
                assert!(error.contains("is not a directory of v in"), "{error}");
            }
        }
        assert!(outside.exists() && Path::new(&other).exists());
    }

    #[test]
    fn volume_in_a_missing_root_is_not_reported_as_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("storage");

        let error = perform(&root, "v", &Work::Delete("v_a_b".into()))
            .unwrap_err()
            .to_string();

        assert!(error.contains("mount its disk"), "{error}");
        assert!(!root.exists());
    }

    #[test]
    fn delete_removes_read_only_contents_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("storage"), dir.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("keep"), "").unwrap();
        let path = perform(&root, "v", &Work::Create("v_a_b".into())).unwrap();
        let inner = Path::new(&path).join("inner");
        fs::create_dir(&inner).unwrap();
        symlink(&outside, inner.join("link")).unwrap();
        fs::set_permissions(&inner, Permissions::from_mode(0o500)).unwrap();
        assert!(perform(&root, "v", &Work::Discard("v_a_b".into())).is_err());
        for _ in 0..2 {
            perform(&root, "v", &Work::Delete(path.clone())).unwrap();
        }
        symlink(&outside, &path).unwrap();
        assert!(perform(&root, "v", &Work::Create("v_a_b".into())).is_err());
        perform(&root, "v", &Work::Delete(format!("{path}/"))).unwrap();
        assert_eq!(root.read_dir().unwrap().count(), 0);
        assert!(outside.join("keep").exists());
    }
}
