//! The removal of layers that were unpacked when the node had other user and group IDs.

use super::{ContentStore, Lease, sync};
use crate::owners;
use luthier_runtime::MappedIds;
use std::{
    fs::{self, File},
    io,
};

impl ContentStore {
    /// Removes the layers that lack owners which `ids` may have, so that their images count as
    /// missing. No container uses them: other IDs mean another user namespace.
    pub(crate) fn remove_outdated_layers(&self, ids: &MappedIds) -> io::Result<()> {
        // Declared first so that it is dropped last: files are removed without the store's lock
        let mut garbage = Vec::new();
        let _lock = self.lock(File::lock)?;

        let layers = self.root.join("layers");
        for layer in fs::read_dir(&layers)? {
            let path = layer?.path();
            if owners::is_outdated(&path, ids) {
                tracing::warn!(
                    "the layer {} was unpacked with other user IDs: its images are pulled or \
                     imported again",
                    path.display()
                );
                garbage.push(Lease::trash(&self.ingest(), &path)?);
            }
        }

        // Otherwise a power cut could restore the name of a partly removed layer
        if !garbage.is_empty() {
            sync(&layers)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Falls back to the build directory, because a tmpfs has no user attributes before Linux 6.6.
    fn directory_with_attributes() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        if crate::attributes::set(dir.path(), c"user.probe", b"y").is_ok() {
            return dir;
        }
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    #[test]
    fn layer_that_lost_owners_goes_only_when_the_ids_have_changed() {
        let dir = directory_with_attributes();
        let store = ContentStore::open(dir.path().join("store")).unwrap();
        let [whole, lossy] = ["whole", "lossy"].map(|name| store.layer(name));
        fs::create_dir(&whole).unwrap();
        fs::create_dir(&lossy).unwrap();
        let single = MappedIds::new("0 1000 1", "0 1000 1");
        owners::mark_lost(&lossy, &single).unwrap();
        assert!(owners::has_lost(&lossy), "no user attributes in {dir:?}");

        store.remove_outdated_layers(&single).unwrap();
        assert!(whole.exists() && lossy.exists());

        let more = MappedIds::new("0 1000 65537", "0 1000 65537");
        store.remove_outdated_layers(&more).unwrap();
        assert!(whole.exists() && !lossy.exists());
    }
}
