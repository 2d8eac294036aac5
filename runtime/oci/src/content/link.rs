//! Images whose layers stay outside the store, and are symbolic links in `layers`.

use super::{ContentStore, Label, Record};
use crate::{digest::sha256, error::ImageResult, platform::Platform};
use luthier_runtime::{Auth, ImageReference};
use serde_json::{Value, json};
use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt, fs::symlink},
    path::{Path, PathBuf},
};

impl ContentStore {
    /// Adds `image` of the store `other` under `reference`. `auth` has given access to it.
    pub(crate) fn link_image(
        &self,
        other: &Self,
        image: Record,
        reference: ImageReference,
        auth: Option<&Auth>,
    ) -> ImageResult<Record> {
        let repository = format!("{}@", reference.name());
        let digests = image.digests.iter();
        let digests = digests.filter_map(|digest| digest.strip_prefix(&repository));
        let is_open = image.permits(&reference.to_string(), None);
        let label = Label {
            digests: digests.map(str::to_owned).collect(),
            auth: auth.filter(|_| !is_open).cloned(),
            reference,
        };

        let layers = Vec::from_iter(image.layers.iter().map(|name| other.layer(name)));
        self.link(image, &layers, label)
    }

    /// Adds an image whose only layer is the directory `root`. `execution` is the field `config`
    /// of its configuration.
    pub(crate) fn link_directory(
        &self,
        root: &Path,
        execution: &Value,
        reference: ImageReference,
    ) -> ImageResult<Record> {
        // The directory never changes, so its path identifies its content
        let root = root.canonicalize()?;
        let platform = Platform::host();
        let config = json!({
            "architecture": platform.architecture,
            "os": platform.os,
            "config": execution,
            "rootfs": { "type": "layers", "diff_ids": [sha256(root.as_os_str().as_bytes())] },
        });

        let label = Label {
            reference,
            digests: Vec::new(),
            auth: None,
        };
        self.link(Record::new(config.to_string().as_bytes())?, &[root], label)
    }

    /// Records `image`, whose layers are the directories `layers`.
    fn link(&self, mut image: Record, layers: &[PathBuf], label: Label) -> ImageResult<Record> {
        let _lease = self.lease(&image.layers)?;
        for (name, directory) in image.layers.iter().zip(layers) {
            self.link_layer(name, directory)?;
        }

        // Its removal would free no space
        image.pinned = Some(true);
        self.add(&image, &[label])
    }

    fn link_layer(&self, name: &str, directory: &Path) -> io::Result<()> {
        let link = self.root.join("layers").join(name);
        let _lock = self.lock(fs::File::lock)?;
        if link.is_dir() {
            return Ok(());
        }

        // An earlier link may lead nowhere by now
        match fs::remove_file(&link) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => symlink(directory, link),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_with_directory(dir: &Path) -> (ContentStore, Record) {
        let root = dir.join("root");
        fs::create_dir(&root).unwrap();
        fs::write(root.join("file"), "content").unwrap();
        let store = ContentStore::open(dir.join("store")).unwrap();
        let execution = json!({ "Entrypoint": ["/file"] });
        let image = store.link_directory(&root, &execution, "app:1".parse().unwrap());
        (store, image.unwrap())
    }

    #[test]
    fn removal_of_a_linked_image_keeps_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (store, image) = store_with_directory(dir.path());
        assert!(image.size > 0);
        assert!(store.layer(&image.layers[0]).join("file").is_file());

        assert!(store.remove("app:1").unwrap());
        assert!(!store.layer(&image.layers[0]).exists());
        assert!(dir.path().join("root/file").is_file());
    }

    #[test]
    fn image_of_another_store_is_missing_once_its_layers_are_gone() {
        let dir = tempfile::tempdir().unwrap();
        let (first, image) = store_with_directory(dir.path());
        let second = ContentStore::open(dir.path().join("second")).unwrap();
        let id = image.id.clone();
        (second.link_image(&first, image, "app:1".parse().unwrap(), None)).unwrap();
        assert_eq!(second.find("app:1").unwrap().unwrap().id, id);

        luthier_fstree::remove(dir.path().join("root")).unwrap();
        assert_eq!(second.find("app:1").unwrap(), None);
    }
}
