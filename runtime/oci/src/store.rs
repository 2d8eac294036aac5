//! Direct access to a node's images, for tools.

use crate::{
    content::ContentStore,
    error::ImageResult,
    import::{self, Imported},
};
use luthier_env::Rights;
use luthier_runtime::{Auth, Error, ErrorKind, Image, Result};
use std::{
    io::Read,
    path::{Path, PathBuf},
};

/// The images in a runtime's [`data_dir`](crate::Options::data_dir), for a process other than the
/// runtime's. All methods block.
///
/// # Guarantees
/// Any number of processes may use one directory, and a running runtime sees each change at once.
/// Containers keep their files when their image is removed.
///
/// # Example
/// The store needs root, or the root of the node's user namespace:
///
/// ```no_run
/// use luthier_runtime_oci::ImageStore;
///
/// let store = ImageStore::open("/var/lib/example/images")?;
/// let imported = store.import("busybox.tar".as_ref())?;
/// assert!(store.list()?.iter().any(|image| image.id == imported[0].id));
/// # Ok::<(), luthier_runtime::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ImageStore {
    content: ContentStore,
}

impl ImageStore {
    /// Opens the store, and creates it if it does not exist.
    ///
    /// # Errors
    /// The process is not root, or the directory cannot be used.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self> {
        open_content(root.into()).map(|content| Self { content })
    }

    /// Imports all images of an archive: the output of `docker save` or an OCI layout in a tar,
    /// plain or compressed with gzip or zstd. Each result has the tags that the archive gave it.
    ///
    /// # Errors
    /// [`ErrorKind::Image`].
    pub fn import(&self, archive: &Path) -> Result<Vec<Image>> {
        let imported = import::file(&self.content, archive);
        describe(imported, &archive.display().to_string())
    }

    /// Imports an archive from a stream, like [`import`](Self::import).
    ///
    /// # Errors
    /// [`ErrorKind::Image`].
    pub fn import_from(&self, archive: impl Read) -> Result<Vec<Image>> {
        describe(import::stream(&self.content, archive), "archive")
    }

    /// Adds the image that `other` has under the name `image`, without copying its layers. Returns
    /// `None` if there is none, or if it was pulled with other credentials than `auth`.
    ///
    /// The caller must keep the image in `other` while containers use it. Afterwards it may go, and
    /// is then missing here too.
    ///
    /// # Errors
    /// `image` is not a reference, or a directory cannot be used.
    pub fn link(&self, other: &Self, image: &str, auth: Option<&Auth>) -> Result<Option<Image>> {
        let reference = image.parse()?;
        let found = other.content.find(image)?;
        let Some(found) = found.filter(|found| found.permits(image, auth)) else {
            return Ok(None);
        };

        let linked = (self.content).link_image(&other.content, found, reference, auth);
        let record = linked.map_err(|e| e.into_error("link", image))?;
        Ok(Some(record.describe(image)))
    }

    /// Adds the image `image`, whose files are those of the directory `root`, without copying them.
    /// `execution` is the field `config` of its OCI configuration, with `Entrypoint`, `Env` and so
    /// on. The directory must never change, and must stay while containers use it.
    ///
    /// # Errors
    /// `image` is not a reference, `execution` is malformed, or a directory cannot be used.
    pub fn link_directory(
        &self,
        image: &str,
        root: &Path,
        execution: &serde_json::Value,
    ) -> Result<Image> {
        let linked = self.content.link_directory(root, execution, image.parse()?);
        let record = linked.map_err(|e| e.into_error("link", image))?;
        Ok(record.describe(image))
    }

    /// Lists all images, ordered by id.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(&self) -> Result<Vec<Image>> {
        let records = self.content.images();
        let records = records.map_err(|e| Error::failed("list", "images", e))?;
        Ok(records.iter().map(|r| r.describe(&r.id)).collect())
    }

    /// Removes a tag or repo digest, and the image with its last tag or when given its id. Returns
    /// whether there was such an image.
    ///
    /// # Errors
    /// `image` is not a reference, or the directory cannot be written.
    pub fn remove(&self, image: &str) -> Result<bool> {
        self.content.remove(image)
    }
}

pub(crate) fn open_content(root: PathBuf) -> Result<ContentStore> {
    let subject = root.display().to_string();
    // Layers have files of any owner, and devices. Root can list and remove them without a right
    // to create them, so an import names the one that it lacks
    if !Rights::probe().is_root() {
        let kind = ErrorKind::Unsupported("images without root".into());
        return Err(Error::new(kind, "open", subject));
    }
    ContentStore::open(root).map_err(|e| Error::failed("open", subject, e))
}

fn describe(imported: ImageResult<Vec<Imported>>, subject: &str) -> Result<Vec<Image>> {
    let imported = imported.map_err(|e| e.into_error("import", subject))?;
    let describe = |i: Imported| i.record.describe(&i.record.id).with_tags(i.names);
    Ok(imported.into_iter().map(describe).collect())
}
