//! The steps of [`Backup::restore`].

use super::{
    Backup, BackupReport, IMAGES, KEYS, VOLUMES,
    contents::Contents,
    entry_names, invalid, pause,
    volumes::{self, Place, Stored},
};
use crate::{
    DataDir, DataDirSource, Defaults, Error,
    admin::snapshot,
    data_dir::{Part, VolumeRoots, create_private_dir},
    machine::node_name,
    server::{keys, snapshot_file::file_error},
};
use luthier_directory::backup::{Item, Origin, Role, is_vacant};
use luthier_env::Env;
use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The file with the keys for Secrets that do not follow from the shared ones.
const ROTATED_KEYS: &str = "rotated-keys.json";

/// The destination of each item that is copied, by its path in the backup.
type Targets = BTreeMap<PathBuf, PathBuf>;

pub(super) async fn run(
    backup: &Backup,
    env: &Env,
    data: DataDirSource,
) -> Result<BackupReport, Error> {
    let contents = backup.blocking(env, Contents::verify).await?;
    check_keys(&backup.path.join(KEYS), &data.path().join(KEYS))?;
    let defaults = match &contents.index.summary.defaults {
        Some(release) => release.parse::<Defaults>()?,
        // No later release writes an index without them.
        None => Defaults::V0_1_1,
    };

    let data = data.open()?;
    snapshot::check_vacant(&data)?;
    let has_node =
        |item: &Item| item.role == Role::Image || item.path.as_slice().starts_with(b"node-");
    if contents.index.items.iter().any(has_node) {
        data.reserve(Part::Worker)?;
    }
    // A server that has lost only its store keeps its defaults, like its other files.
    if !data.join("kubeconfig").exists()
        && !Defaults::of(data.path()).is_ok_and(|own| own == defaults)
    {
        data.restore_defaults(defaults)?;
    }

    let locked = data.clone();
    let copied = backup.blocking(env, move |backup, env| {
        let report = restore_files(backup, &contents, &locked, env)?;
        Ok((report, contents.snapshot))
    });
    let (report, saved) = copied.await?;

    // The store comes last, so that a restore which was interrupted can be repeated.
    match saved {
        Some(saved) => drop(saved.restore(env, &data).await?),
        None => snapshot::mark_restored(&data)?,
    }
    Ok(report)
}

/// Rejects a key that would be kept, and does not open the backup.
fn check_keys(saved: &Path, own: &Path) -> Result<(), Error> {
    for key in keys::SHARED_FILES {
        let [saved, file] = [saved, own].map(|dir| dir.join(key));
        let expected = fs::read(&saved).map_err(|e| file_error(&saved, &e))?;
        let fault = match fs::read(&file) {
            Ok(found) if found == expected => continue,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Ok(_) => format!(
                "{} has other keys than the backup: move it away",
                own.display()
            ),
            Err(e) if e.kind() == io::ErrorKind::NotADirectory => {
                format!("{} is not a directory: move it away", own.display())
            }
            Err(e) => format!(
                "cannot read {}: {e}. Make it readable for this user",
                file.display()
            ),
        };
        return Err(invalid(fault));
    }
    Ok(())
}

fn restore_files(
    backup: &Backup,
    contents: &Contents,
    data: &DataDir,
    env: &Env,
) -> Result<BackupReport, Error> {
    let saved_dir = saved_dir(&backup.path, contents, data)?;
    let is_same_path = is_same_place(&saved_dir, data.path());
    let roots = VolumeRoots::begin_restore(data, &saved_dir)?;
    let mut report = BackupReport::new(&contents.index.summary, &contents.index.items);
    let mut targets = Targets::new();
    let mut fixed = Vec::new();
    let mut copied = Vec::new();
    let mut kept = Vec::new();

    for item in &contents.index.items {
        if item.role == Role::Store || (item.role == Role::Volume && !backup.has_volumes) {
            continue;
        }
        let source = item.path.below(&backup.path);
        if !is_same_path
            && item.path.as_slice().starts_with(b"storage/pvc-")
            && let Ok(linked) = fs::read_link(&source)
        {
            report.omitted.push(format!(
                "{}: it is a link to the original's files in {}: copy those there",
                item.path.as_path().display(),
                linked.display()
            ));
            continue;
        }

        let target = match &item.origin {
            Some(Origin::Fixed(written)) if is_same_path => {
                Some(roots.locate_fixed(written.as_path()))
            }
            // A storage path may have outlived the data directory, with newer files.
            Some(Origin::Provisioned(path)) => {
                let found = roots.locate(path.as_path());
                let has_survived = found.symlink_metadata().is_ok();
                if has_survived {
                    VolumeRoots::record_survivor(data, &found)?;
                }
                has_survived.then_some(found)
            }
            _ => None,
        };
        let target = target.unwrap_or_else(|| item.path.below(data.path()));
        for (written, inside) in &item.volumes {
            fixed.push((written.as_path().to_owned(), inside.below(&target)));
        }

        if needs_copy(item, &source, &target).map_err(|e| file_error(&target, &e))? {
            if item.role == Role::Volume && !target.starts_with(data.join(VOLUMES)) {
                report.restored_outside.push(target.clone());
            }
            targets.insert(item.path.as_path().to_owned(), target);
            copied.push(item.clone());
        } else {
            report
                .kept_volumes
                .extend(item.origin.is_some().then_some(target));
            kept.push(item.clone());
        }
    }
    report.copied = entry_names(&copied);
    report.kept = entry_names(&kept);

    let failed = |e: io::Error| invalid(format!("cannot restore {e}. The restore can be repeated"));
    if report.copied.contains(&VOLUMES) {
        prepare_for_volumes(data).map_err(failed)?;
    }
    report.left_out += contents.index.restore(env, &targets).map_err(failed)?;

    for item in copied.iter().filter(|item| item.origin.is_some()) {
        data.recorder()(&item.path.below(data.path()));
    }
    fixed.retain(|(written, target)| !is_same_place(written, target));
    for (written, target) in &fixed {
        VolumeRoots::record_relocation(data, written, target)?;
    }
    report.relocated = fixed;
    Ok(report)
}

/// Returns the path that the saved server had, or an empty one if it is not known.
fn saved_dir(backup: &Path, contents: &Contents, data: &DataDir) -> Result<PathBuf, Error> {
    let Some(saved) = contents
        .snapshot
        .as_ref()
        .filter(|_| !contents.index.has_digests())
    else {
        return Ok(contents.index.summary.data_dir.as_path().to_owned());
    };

    // An index of version 1 has no path, but the volumes may name this one.
    let node = node_name::remembered(backup);
    let volumes = volumes::list(&Stored::in_state(&saved.state)?, node.as_deref())?;
    let is_here = volumes.iter().any(|volume| {
        matches!(&volume.place, Place::Provisioned(path) if path.starts_with(data.join(VOLUMES)))
    });
    Ok(if is_here {
        data.path().to_owned()
    } else {
        PathBuf::new()
    })
}

fn is_same_place(a: &Path, b: &Path) -> bool {
    a.canonicalize()
        .is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

fn needs_copy(item: &Item, source: &Path, target: &Path) -> io::Result<bool> {
    if item.path.as_path() == Path::new(KEYS) {
        let mut needed = keys::SHARED_FILES.into_iter().chain([ROTATED_KEYS]);
        if needed.any(|key| source.join(key).exists() && !target.join(key).exists()) {
            return Ok(true);
        }
    }
    if item.origin.is_some() && target.is_symlink() && !target.try_exists()? {
        return Err(io::Error::other(
            "the link leads nowhere: mount its disk, or remove the link",
        ));
    }
    if !is_vacant(target)? {
        return Ok(false);
    }
    // A container could change the copy, and put links in its way.
    let is_in_use =
        item.role == Role::Volume && target.is_dir() && pause::is_in_use(&target.canonicalize()?)?;
    Ok(!is_in_use)
}

fn prepare_for_volumes(data: &DataDir) -> io::Result<()> {
    let error_at = |path: &Path, e| io::Error::other(format!("{}: {e}", path.display()));

    // Volumes are world-writable, so only this mode keeps other users out. A directory with files,
    // or the root of another user's disk, is not the restore's to close.
    let storage = data.join(VOLUMES);
    if storage.is_dir()
        && is_vacant(&storage).map_err(|e| error_at(&storage, e))?
        && let Err(error) = fs::set_permissions(&storage, Permissions::from_mode(0o700))
        && error.kind() != io::ErrorKind::PermissionDenied
    {
        return Err(error_at(&storage, error));
    }

    // Without root, `down` looks for files of subordinate IDs only if this directory exists.
    let images = data.join(IMAGES);
    if !images.exists() {
        create_private_dir(&images).map_err(|e| error_at(&images, e))?;
    }
    Ok(())
}
