//! The steps of [`Backup::save`].

use super::{
    Backup, BackupReport, SNAPSHOT_FILE, VOLUMES, disks, invalid,
    owners::PodOwners,
    pause,
    sources::{Source, Sources},
    volumes::{self, Stored},
};
use crate::{
    Defaults, Error,
    admin::Snapshot,
    data_dir::{create_private_dir, remove_file},
    machine::node_name,
    server::{datastore::Choice, keys, snapshot_file::file_error},
};
use luthier_directory::backup::{Bytes, Entry, Item, Role};
use luthier_env::{Env, message};
use std::{collections::BTreeSet, fs, io, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

/// The time that an external etcd gets to list the volumes.
const ETCD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(backup: &Backup, env: &Env, dir: &Path) -> Result<BackupReport, Error> {
    check_keys(dir)?;
    disks::check_destination(dir, &backup.path)?;
    create(&backup.path)?;

    let saved = fill(backup, env, dir).await;
    if saved.is_err()
        && let Err(error) = luthier_fstree::remove(&backup.path)
    {
        warn!(
            "cannot remove the partial backup {}: {error}",
            backup.path.display()
        );
    }
    saved
}

fn check_keys(dir: &Path) -> Result<(), Error> {
    for key in keys::SHARED_FILES {
        let path = dir.join("pki").join(key);
        if !path.try_exists().map_err(|e| file_error(&path, &e))? {
            let dir = dir.display();
            return Err(invalid(format!(
                "{dir} has no pki/{key}: expected the data directory of a server"
            )));
        }
    }
    Ok(())
}

fn create(path: &Path) -> Result<(), Error> {
    let parent = path.parent().map_or(Ok(()), create_private_dir);
    match parent.and_then(|()| fs::DirBuilder::new().mode(0o700).create(path)) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Err(invalid(format!(
            "{} exists: name a new directory",
            path.display()
        ))),
        created => created.map_err(|e| file_error(path, &e)),
    }
}

async fn fill(backup: &Backup, env: &Env, dir: &Path) -> Result<BackupReport, Error> {
    // The store comes first, so that every key and volume which it names is copied.
    let external = match Choice::recorded(dir)? {
        Some(Choice::Etcd(etcd)) if backup.has_volumes => {
            let read = async { Stored::in_store(&etcd.connect(env, None).await?).await };
            let read = env.timeout(ETCD_TIMEOUT, read).await;
            Some(read.unwrap_or_else(|_| Err(invalid("etcd does not respond".to_owned()))))
        }
        Some(Choice::Postgres(_)) if backup.has_volumes => {
            let file = backup.path.join(SNAPSHOT_FILE);
            let saved = Snapshot::save(env, dir, &file).await;
            let stored = saved.and_then(|()| Stored::in_state(&Snapshot::read(&file)?.state));
            // With it, a restore would move the cluster to Raft, apart from the other servers.
            remove_file(&file)?;
            Some(stored)
        }
        Some(Choice::Etcd(_) | Choice::Postgres(_) | Choice::Custom) => Some(Err(invalid(
            "only the external datastore lists them".to_owned(),
        ))),
        _ => {
            Snapshot::save(env, dir, backup.path.join(SNAPSHOT_FILE)).await?;
            None
        }
    };

    let dir = dir.canonicalize().map_err(|e| file_error(dir, &e))?;
    backup
        .blocking(env, move |backup, env| {
            let sources = find_sources(backup, &dir, external)?;
            copy(backup, env, &dir, &sources)
        })
        .await
}

/// `external` is the outcome of reading a store of which the backup has no snapshot.
fn find_sources(
    backup: &Backup,
    dir: &Path,
    external: Option<Result<Stored, Error>>,
) -> Result<Sources, Error> {
    let mut sources = Sources::default();
    sources.add_server_files(dir)?;
    sources.add_images(dir)?;
    if !backup.has_volumes {
        return Ok(sources);
    }

    match sources.add_storage(dir) {
        // It is a link to an absent disk.
        Err(e) if e.kind() == io::ErrorKind::NotFound && backup.may_lack_volumes => {
            sources.omitted.push(format!("{VOLUMES}: {e}"));
        }
        added => added.map_err(|e| file_error(&dir.join(VOLUMES), &e))?,
    }
    let stored = match external {
        None => Stored::in_state(&Snapshot::read(backup.path.join(SNAPSHOT_FILE))?.state)?,
        Some(Ok(stored)) => stored,
        Some(Err(why)) => {
            sources
                .omitted
                .push(format!("any volume outside {VOLUMES}: {why}"));
            return Ok(sources);
        }
    };
    let node = node_name::remembered(dir);
    let volumes = volumes::list(&stored, node.as_deref())?;
    sources.add_volumes(dir, volumes, backup.may_lack_volumes)?;
    Ok(sources)
}

fn copy(backup: &Backup, env: &Env, dir: &Path, sources: &Sources) -> Result<BackupReport, Error> {
    let unwritable = |e: io::Error| file_error(&backup.path, &e);
    let owners = PodOwners::of(dir)?;
    let mut writer = backup.files.writer(env).map_err(unwritable)?;
    if backup.may_pause {
        writer = writer.with_pause(pause::during);
    }
    let snapshot = backup.path.join(SNAPSHOT_FILE);
    if snapshot.try_exists().map_err(unwritable)? {
        let item = Item::new(SNAPSHOT_FILE, Role::Store);
        writer.add_written(&item).map_err(unwritable)?;
    }

    let summary = writer.summary_mut();
    summary.data_dir = dir.into();
    summary.defaults = Some(Defaults::of(dir)?.to_string());
    summary.omitted.clone_from(&sources.omitted);
    summary.skips_volumes = !backup.has_volumes;
    summary.disks = mount_points(dir, sources).map_err(|e| file_error(dir, &e))?;

    for Source { item, path } in &sources.all {
        let name = item.path.as_path().display();
        if matches!(item.role, Role::Volume | Role::Image)
            && fs::symlink_metadata(path).is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
        {
            writer
                .summary_mut()
                .omitted
                .push(format!("{name}: it was deleted during the backup"));
            continue;
        }

        // A link may lead to another directory in `storage`, under whose name the owners are.
        let inside = path
            .strip_prefix(dir)
            .ok()
            .filter(|inside| inside.starts_with(VOLUMES));
        let inside = inside.unwrap_or(item.path.as_path());
        let correct = |entry: &mut Entry| owners.correct(inside, entry);
        writer.add_with(item, path, correct).map_err(|e| {
            invalid(message!(
                "cannot copy {} to {}: {e}",
                path.display(),
                item.path.below(&backup.path).display()
            ))
        })?;
    }

    let index = writer.commit().map_err(unwritable)?;
    let mut report = BackupReport::new(backup, &index);
    for line in &mut report.omitted {
        if let Some(longer) = sources.with_remedies.get(line.as_str()) {
            line.clone_from(longer);
        }
    }
    Ok(report)
}

/// Returns the mount points around the data directory, and those around and in its volumes.
fn mount_points(dir: &Path, sources: &Sources) -> io::Result<Vec<Bytes>> {
    let volumes = sources
        .all
        .iter()
        .filter(|source| source.item.role == Role::Volume);
    let volumes = BTreeSet::from_iter(volumes.map(|source| source.path.as_path()));
    let around = BTreeSet::from_iter(
        volumes
            .iter()
            .chain([&dir])
            .flat_map(|path| path.ancestors()),
    );

    let table = disks::mounts()?;
    let mut points = BTreeSet::from_iter(table.mounts().iter().map(|mount| mount.point.as_path()));
    points.retain(|point| {
        around.contains(point) || point.ancestors().any(|outer| volumes.contains(outer))
    });
    Ok(points.into_iter().map(Bytes::from).collect())
}
