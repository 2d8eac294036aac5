//! The steps of [`Backup::restore`].

use super::{
    Backup, BackupReport, IMAGES, VOLUMES,
    contents::Contents,
    entry_names,
    index::{self, Item, Line, Origin, Role, at},
    invalid,
    progress::Meter,
    tree::extract::{Extraction, is_vacant},
    volumes,
};
use crate::{
    DataDir, DataDirSource, Defaults, Error,
    admin::snapshot,
    data_dir::{Part, VolumeRoots, create_private_dir},
    server::{keys, snapshot_file::file_error},
};
use luthier_env::Env;
use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The destination of each item that is copied, by its path in the backup.
type Targets = BTreeMap<PathBuf, PathBuf>;

pub(super) async fn run(
    backup: &Backup,
    env: &Env,
    data: DataDirSource,
) -> Result<BackupReport, Error> {
    let mut contents = backup.blocking(env, Contents::verify).await?;
    check_keys(&backup.path.join("pki"), &data.path().join("pki"))?;

    let defaults = match &contents.summary.defaults {
        Some(release) => release.parse::<Defaults>()?,
        // No later release writes an index without them.
        None => Defaults::of(data.path())?.min(Defaults::V0_1_1),
    };

    let data = data.open()?;
    snapshot::check_vacant(&data)?;
    if contents.items.iter().any(|item| item.role == Role::Image) {
        data.reserve(Part::Worker)?;
    }
    data.set_defaults(defaults)?;
    // From here on, the directory does not take another's volumes for its own.
    snapshot::mark_restored(&data)?;

    let locked = data.clone();
    let copied = backup.blocking(env, move |backup, meter| {
        let report = restore_files(backup, &mut contents, &locked, meter)?;
        Ok((report, contents.snapshot))
    });
    let (report, saved) = copied.await?;

    // The store comes last, so that a restore which was interrupted can be repeated.
    if let Some(saved) = saved {
        saved.restore(env, &data).await?;
    }
    Ok(report)
}

/// Rejects a `pki` directory that would be kept, and does not open the backup.
fn check_keys(saved: &Path, own: &Path) -> Result<(), Error> {
    if is_vacant(own).map_err(|e| file_error(own, &e))? {
        return Ok(());
    }
    for key in keys::SHARED_FILES {
        let [saved, file] = [saved, own].map(|dir| dir.join(key));
        let expected = fs::read(&saved).map_err(|e| file_error(&saved, &e))?;
        let shown = file.display();
        let fault = match fs::read(&file) {
            Ok(found) if found == expected => continue,
            Ok(_) => format!(
                "{} has other keys than the backup: move it away",
                own.display()
            ),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                format!("{shown} is missing: copy {} there", saved.display())
            }
            Err(e) => format!("cannot read {shown}: {e}. Make it readable for this user"),
        };
        return Err(invalid(fault));
    }
    Ok(())
}

fn restore_files(
    backup: &Backup,
    contents: &mut Contents,
    data: &DataDir,
    meter: &mut Meter,
) -> Result<BackupReport, Error> {
    let roots = VolumeRoots::of(data.path())?;
    let is_same_path = contents.summary.data_dir.as_path() == data.path();
    let mut report = BackupReport::new(&contents.summary, &contents.items);
    let mut targets = Targets::new();
    let mut copied = Vec::new();
    let mut kept = Vec::new();

    for item in &contents.items {
        if item.role == Role::Store || (item.role == Role::Volume && !backup.has_volumes) {
            continue;
        }
        let target = match &item.origin {
            Some(Origin::Fixed(path)) if is_same_path => Some(path.as_path().to_owned()),
            // A storage path may have outlived the data directory, with newer files.
            Some(Origin::Provisioned(path)) if is_same_path && path.as_path().exists() => {
                Some(path.as_path().to_owned())
            }
            Some(Origin::Provisioned(path)) => {
                Some(roots.locate(path.as_path())).filter(|found| found.exists())
            }
            _ => None,
        };
        let target = target.unwrap_or_else(|| item.path.below(data.path()));

        for (name, inside) in &item.volumes {
            let path = inside.below(&target);
            if let Some(saved) = &mut contents.snapshot
                && volumes::relocate(&mut saved.state, name, &path)?
            {
                report.relocated.push((name.clone(), path));
            }
        }
        if needs_copy(item, &target).map_err(|e| file_error(&target, &e))? {
            targets.insert(item.path.as_path().to_owned(), target);
            copied.push(item.clone());
        } else {
            kept.push(item.clone());
        }
    }
    report.copied = entry_names(&copied);
    report.kept = entry_names(&kept);

    // Volumes are world-writable, so only this mode keeps other users out.
    let storage = data.join(VOLUMES);
    if report.copied.contains(&VOLUMES) && storage.is_dir() {
        fs::set_permissions(&storage, Permissions::from_mode(0o700))
            .map_err(|e| file_error(&storage, &e))?;
    }

    // Without root, `down` looks for files of subordinate IDs only if this directory exists.
    if report.copied.contains(&VOLUMES) {
        let images = data.join(IMAGES);
        create_private_dir(&images).map_err(|e| file_error(&images, &e))?;
    }

    let failed = |e: io::Error| invalid(format!("cannot restore {e}. The restore can be repeated"));
    if contents.has_entries {
        extract(&backup.path, &targets, meter).map_err(failed)?;
    } else {
        report.left_out = copy_version_1(&backup.path, &copied, data.path()).map_err(failed)?;
    }
    targets
        .values()
        .map(PathBuf::as_path)
        .for_each(data.recorder());
    Ok(report)
}

fn needs_copy(item: &Item, target: &Path) -> io::Result<bool> {
    if item.origin.is_some() && target.is_symlink() && !target.try_exists()? {
        return Err(io::Error::other(
            "the link leads nowhere: mount its disk, or remove the link",
        ));
    }
    is_vacant(target)
}

fn extract(backup: &Path, targets: &Targets, meter: &mut Meter) -> io::Result<()> {
    let mut current: Option<Extraction> = None;
    index::read(backup, |line| match line {
        Line::Item(item) => {
            current.take().map_or(Ok(()), Extraction::finish)?;
            if let Some(target) = targets.get(item.path.as_path()) {
                meter.begin("restoring", item.path.as_path());
                let begun = Extraction::begin(item.path.below(backup), target, item.role);
                current = Some(begun.map_err(at(target))?);
            }
            Ok(())
        }
        Line::Entry(entry) => current
            .as_mut()
            .map_or(Ok(()), |item| item.add(entry, meter)),
        Line::Summary(_) => Ok(()),
    })?;
    current.map_or(Ok(()), Extraction::finish)
}

/// Returns the number of files that were left out.
fn copy_version_1(backup: &Path, items: &[Item], dir: &Path) -> io::Result<u64> {
    let mut left_out = 0;
    for item in items {
        let target = item.path.below(dir);
        let copy =
            Extraction::begin(item.path.below(backup), &target, item.role).map_err(at(&target))?;
        left_out += copy.add_unlisted().map_err(at(&target))?;
        copy.finish()?;
    }
    Ok(left_out)
}
