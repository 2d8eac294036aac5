//! The images of a node: its own names, for layers that stay in the cache.

use super::{
    at,
    cache::{Cache, Change, Entry, Key},
    tree::Tree,
};
use async_trait::async_trait;
use luthier_env::{Env, error_chain, lock};
use luthier_runtime::{Error, Image, ImageReference, ImageService, ImageWrapper, PullRequest};
use luthier_runtime_oci::{ImageStore, Images, Registries, reference};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// An image or archive that the test gives to the node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Source {
    Programs {
        name: String,
        tree: Tree,
        execution: Value,
    },
    Archive(PathBuf),
}

/// A node's image store and the cache behind it. All methods block.
#[derive(Debug)]
pub(super) struct Library {
    store: ImageStore,
    cache: Cache,
    /// The node's ID maps, which decide the owners that unpacked files have on disk.
    id_maps: String,
    /// The entries to which the store has links, by their content's path.
    held: Mutex<BTreeMap<PathBuf, Entry>>,
    /// The full names of the images that the test has loaded.
    loaded: Mutex<BTreeSet<String>>,
}

impl Library {
    pub(super) fn open(store: &Path, cache: Cache) -> io::Result<Self> {
        let users = fs::read_to_string("/proc/self/uid_map")?;
        let groups = fs::read_to_string("/proc/self/gid_map")?;
        Ok(Self {
            store: ImageStore::open(store).map_err(explained)?,
            cache,
            id_maps: users + &groups,
            held: Mutex::default(),
            loaded: Mutex::default(),
        })
    }

    /// Adds the images of `source` to the node, and returns their full names.
    pub(super) fn load(&self, source: &Source) -> io::Result<Vec<String>> {
        let names = match source {
            Source::Programs {
                name,
                tree,
                execution,
            } => vec![self.load_programs(name, tree, execution)?],
            Source::Archive(path) => self.load_archive(path)?,
        };
        lock(&self.loaded).extend(names.iter().cloned());
        Ok(names)
    }

    fn load_programs(&self, name: &str, tree: &Tree, execution: &Value) -> io::Result<String> {
        let full_name = reference(name).map_err(explained)?;
        // The copies are not synced, so they cannot be trusted after a power cut.
        let mut key = Key::new("programs");
        key.add(fs::read("/proc/sys/kernel/random/boot_id")?);
        tree.add_to(&mut key);

        let root = self.hold(self.cache.find_or_fill(&key, |root| tree.write(root))?);
        let linked = self.store.link_directory(name, &root, execution);
        linked.map(|_| full_name).map_err(explained)
    }

    fn load_archive(&self, path: &Path) -> io::Result<Vec<String>> {
        let file = fs::metadata(path).map_err(|error| at(path, &error))?;
        let mut key = self.key("archive");
        key.add_identity(&file);
        // Reproducible builds write other content with the same mtime.
        key.add(format!("{}.{}", file.ctime(), file.ctime_nsec()));
        let import = |dir: &Path| {
            let imported = ImageStore::open(dir).and_then(|store| store.import(path));
            imported.map(drop).map_err(explained)
        };
        let dir = self.hold(self.cache.find_or_fill(&key, import)?);

        let link_all = || -> luthier_runtime::Result<Vec<String>> {
            let cached = ImageStore::open(dir)?;
            let mut names = Vec::new();
            for image in cached.list()? {
                names.extend(image.tags);
                names.extend(image.digests);
            }
            for name in &names {
                self.store.link(&cached, name, None)?;
            }
            Ok(names)
        };
        let names = link_all().map_err(explained)?;
        if names.is_empty() {
            let why = "none of its images has a name; save them by their tags";
            return Err(io::Error::other(why));
        }
        Ok(names)
    }

    /// Adds an image that any test has pulled, unless it needed credentials.
    fn link_if_cached(&self, name: &str) -> io::Result<()> {
        match self.cache.find(&self.key_of_pull(name))? {
            Some(entry) => self.link(entry, &PullRequest::new(name)),
            None => Ok(()),
        }
    }

    fn link(&self, entry: Entry, pull: &PullRequest) -> io::Result<()> {
        let cached = ImageStore::open(self.hold(entry)).map_err(explained)?;
        let linked = self.store.link(&cached, &pull.image, pull.auth.as_ref());
        linked.map(drop).map_err(explained)
    }

    /// Keeps `entry` from eviction for as long as the node runs, and returns its content's path.
    fn hold(&self, entry: Entry) -> PathBuf {
        let content = entry.content();
        lock(&self.held).insert(content.clone(), entry);
        content
    }

    fn key(&self, kind: &str) -> Key {
        let mut key = Key::new(kind);
        key.add(&self.id_maps);
        key
    }

    fn key_of_pull(&self, full_name: &str) -> Key {
        let mut key = self.key("registry");
        key.add(full_name);
        key
    }
}

fn explained(error: Error) -> io::Error {
    io::Error::other(error_chain(&error))
}

/// The image service of a node, which pulls into the cache.
#[derive(Debug)]
pub(super) struct CachedImages {
    pub(super) env: Env,
    pub(super) own: Arc<dyn ImageService>,
    pub(super) library: Arc<Library>,
    pub(super) registries: Registries,
}

#[async_trait]
impl ImageWrapper for CachedImages {
    fn inner(&self) -> &dyn ImageService {
        &*self.own
    }

    async fn status(&self, image: &str) -> luthier_runtime::Result<Option<Image>> {
        let found = self.own.status(image).await?;
        let (None, Some(name)) = (&found, full_name(image)) else {
            return Ok(found);
        };
        let link = move |library: &Library| library.link_if_cached(&name);
        self.blocking(image, link).await?;
        self.own.status(image).await
    }

    async fn pull(&self, request: &PullRequest) -> luthier_runtime::Result<String> {
        let is_remote = |name: &String| !lock(&self.library.loaded).contains(name);
        let name = full_name(&request.image).filter(is_remote);
        if let Some(name) = name.filter(|_| !request.local_only) {
            self.pull_into_cache(name, request).await?;
        }

        let mut local = request.clone();
        local.local_only = true;
        self.own.pull(&local).await
    }
}

impl CachedImages {
    async fn pull_into_cache(
        &self,
        name: String,
        request: &PullRequest,
    ) -> luthier_runtime::Result<()> {
        let env = self.env.clone();
        let open = move |library: &Library| -> io::Result<(Change, Images)> {
            let change = library.cache.change(&library.key_of_pull(&name))?;
            let no_archives = change.content().join("archives");
            let images = Images::open(env, change.content(), no_archives).map_err(explained)?;
            Ok((change, images))
        };
        let (change, images) = self.blocking(&request.image, open).await?;

        let images = images.with_registries(self.registries.clone());
        images.pull(request).await?;

        let pull = request.clone();
        let link = move |library: &Library| library.link(change.commit()?, &pull);
        self.blocking(&request.image, link).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        image: &str,
        work: impl FnOnce(&Library) -> io::Result<T> + Send + 'static,
    ) -> luthier_runtime::Result<T> {
        let library = self.library.clone();
        let done = self.env.blocking(move || work(&library)).await;
        let done = done.unwrap_or_else(|error| Err(io::Error::other(error)));
        done.map_err(|error| Error::failed("cache", image, error))
    }
}

/// Returns the full form of a name that a registry may have, which an ID is not.
fn full_name(image: &str) -> Option<String> {
    let is_name = !ImageReference::is_digest(image) && !ImageReference::is_host_program(image);
    reference(image).ok().filter(|_| is_name)
}
