//! The list of what a backup copies, and of what it cannot hold.

use super::{
    IMAGES, SERVER_ENTRIES, VOLUMES,
    disks::{Disks, without_remedies},
    invalid,
    volumes::{Place, Volume},
};
use crate::{
    DataDir, Error, data_dir::VolumeRoots, server::snapshot_file::file_error,
    terms::WITH_MISSING_VOLUMES,
};
use luthier_directory::backup::{Item, Origin, Role, is_reserved_name, is_vacant};
use luthier_env::message;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

/// The directories whose content is the running machine's, and no data.
const MACHINE_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

pub(super) struct Source {
    pub(super) item: Item,
    pub(super) path: PathBuf,
}

#[derive(Default)]
pub(super) struct Sources {
    pub(super) all: Vec<Source>,
    pub(super) omitted: Vec<String>,
    /// Lines of `omitted` with their remedies, which hold only here and now, and are not stored.
    pub(super) with_remedies: BTreeMap<String, String>,
    /// Keeps the layers while they are copied.
    #[cfg(feature = "oci")]
    images: Option<luthier_runtime_oci::ImportedFiles>,
}

impl Sources {
    pub(super) fn add_server_files(&mut self, dir: &Path) -> Result<(), Error> {
        for name in SERVER_ENTRIES {
            let path = dir.join(name);
            let unreadable = |e: io::Error| file_error(&path, &e);
            if path.is_symlink() && !path.try_exists().map_err(unreadable)? {
                self.omitted.push(format!("{name}: the link leads nowhere"));
            } else if name.starts_with("node-") && path.exists() && !DataDir::has_own(dir, name) {
                warn!("{name} is not saved, because it is not known to be Luthier's");
            } else if !is_vacant(&path).map_err(unreadable)? {
                let item = self.add(name, Role::Server, path.canonicalize().map_err(unreadable)?);
                // The server reads what is behind a link, which is of no use on another machine.
                item.follows_links = true;
                item.follows_folder_links = name == "manifests";
            }
        }
        Ok(())
    }

    pub(super) fn add_images(&mut self, dir: &Path) -> Result<(), Error> {
        let store = dir.join(IMAGES);
        if is_vacant(&store.join("images")).map_err(|e| file_error(&store, &e))?
            || !DataDir::has_own(dir, "containers/images")
        {
            return Ok(());
        }

        #[cfg(feature = "oci")]
        if luthier_env::Rights::probe().is_root() {
            let found = luthier_runtime_oci::ImportedFiles::of(&store);
            let found = found.map_err(|e| Error::caused(crate::ErrorKind::Runtime, &e))?;
            for path in found.paths().to_vec() {
                self.add(Path::new(IMAGES).join(&path), Role::Image, store.join(path));
            }
            for name in self.images.insert(found).incomplete() {
                self.omitted.push(format!(
                    "image {name}: its record or a layer is damaged, or outside the data directory"
                ));
            }
            return Ok(());
        }
        self.omitted.push(
            "imported images: they need the feature `oci`, and root or a user namespace".to_owned(),
        );
        Ok(())
    }

    /// Adds everything in `storage`, which may have files of volumes that were retained.
    pub(super) fn add_storage(&mut self, dir: &Path) -> io::Result<()> {
        let storage = dir.join(VOLUMES);
        if !storage.try_exists()? && !storage.is_symlink() {
            return Ok(());
        }
        for entry in fs::read_dir(storage.canonicalize()?)? {
            let entry = entry?;
            let name = entry.file_name();
            let text = name.to_string_lossy();
            if is_reserved_name(&text) || text.starts_with(".luthier-") {
                continue;
            }
            // A volume may have been moved to another disk. Other links are saved as links.
            let mut path = entry.path();
            if text.starts_with("pvc-") && path.is_symlink() {
                if !path.try_exists()? {
                    self.omitted
                        .push(format!("{VOLUMES}/{text}: the link leads nowhere"));
                    continue;
                }
                path = path.canonicalize()?;
            }
            self.add(Path::new(VOLUMES).join(&name), Role::Volume, path);
        }
        Ok(())
    }

    /// Adds or names each of the cluster's volumes.
    pub(super) fn add_volumes(
        &mut self,
        dir: &Path,
        mut volumes: Vec<Volume>,
        may_lack_volumes: bool,
    ) -> Result<(), Error> {
        let roots = VolumeRoots::of(dir)?;
        let disks = Disks::of(dir, &[])?;
        #[cfg(feature = "worker")]
        let disks = disks.with_pods()?;
        // A volume comes before those inside it.
        volumes.sort_by(|a, b| a.place.cmp(&b.place));

        for Volume {
            name,
            uid,
            place,
            is_required,
            #[cfg(feature = "worker")]
            is_host_path,
        } in volumes
        {
            let path = match &place {
                Place::Provisioned(written) => roots.locate(written),
                Place::Fixed(written) => roots.locate_fixed(written),
                Place::Elsewhere(why) => {
                    self.omitted.push(format!("volume {name}: {why}"));
                    continue;
                }
            };
            let shown = path.display();
            let found = path.canonicalize();
            let found = found.and_then(|real| disks.check(&real).map(|()| real));
            if let Ok(real) = &found
                && holds_data(real, dir)
            {
                if let Err(why) = disks.check_inside(real) {
                    self.omit(&format!("a part of the volume {name}"), &why);
                }
                #[cfg(feature = "worker")]
                disks.record(real, is_host_path);
            }

            match (found, place) {
                (Err(e), _) if e.kind() == io::ErrorKind::NotFound && !is_required => {
                    self.omitted
                        .push(format!("volume {name}: {shown} does not exist"));
                }
                (Err(e), _) if may_lack_volumes => {
                    // Restored from `storage`, its mount point would pass for the volume.
                    let real = path.canonicalize().unwrap_or_else(|_| path.clone());
                    self.all.retain(|source| source.path != real);
                    self.omit(&format!("volume {name}: {shown}"), &e);
                }
                (Err(e), _) => {
                    return Err(invalid(message!(
                        "cannot save the volume {name}: {shown}: {e}. Mount its disk, or save the \
                         others with {WITH_MISSING_VOLUMES}"
                    )));
                }
                (Ok(real), Place::Provisioned(_)) => self.add_provisioned(dir, &path, real),
                (Ok(real), Place::Fixed(written)) if holds_data(&real, dir) => {
                    // With its UID, no file of the user's has that name in another `storage`.
                    self.add_fixed(&format!("pvc-{uid}_{name:.200}"), &written, real);
                }
                (Ok(_), _) => self.omitted.push(format!(
                    "volume {name}: {shown} is a device, or a directory of the machine itself"
                )),
            }
        }
        Ok(())
    }

    fn omit(&mut self, what: &str, why: &io::Error) {
        let fact = format!("{what}: {}", without_remedies(why));
        self.omitted.push(fact.clone());
        self.with_remedies.insert(fact, format!("{what}: {why}"));
    }

    fn add_provisioned(&mut self, dir: &Path, located: &Path, real: PathBuf) {
        let name = Path::new(VOLUMES).join(located.file_name().unwrap_or_default());
        self.all.retain(|source| source.item.path.as_path() != name);

        // A restore uses the disk behind a link only if the link is still there.
        let inside = dir.join(&name);
        let is_inside = inside.canonicalize().is_ok_and(|found| found == real);
        let origin = if is_inside { inside.as_path() } else { located };
        self.add(name, Role::Volume, real).origin = Some(Origin::Provisioned(origin.into()));
    }

    fn add_fixed(&mut self, name: &str, written: &Path, real: PathBuf) {
        for source in &mut self.all {
            if let Ok(inside) = real.strip_prefix(&source.path) {
                source.item.volumes.push((written.into(), inside.into()));
                return;
            }
        }

        // The files take the place of a link to them, and of a copy that is no longer mounted.
        let name = Path::new(VOLUMES).join(name);
        self.all
            .retain(|source| source.path != written && source.item.path.as_path() != name);
        let item = self.add(name, Role::Volume, real);
        item.origin = Some(Origin::Fixed(written.into()));
        item.volumes.push((written.into(), Path::new("").into()));
    }

    fn add(&mut self, name: impl AsRef<Path>, role: Role, path: PathBuf) -> &mut Item {
        let position = self.all.len();
        self.all.push(Source {
            item: Item::new(name, role),
            path,
        });
        &mut self.all[position].item
    }
}

fn holds_data(path: &Path, data_dir: &Path) -> bool {
    (path.is_dir() || path.is_file())
        && !data_dir.starts_with(path)
        && !MACHINE_DIRECTORIES
            .iter()
            .any(|other| path.starts_with(other))
}
