//! The record of a stored image.
//!
//! Version 1 has no `version` field and ends after `config`; its layers are named by diff id.

use crate::{
    config::ImageConfig,
    digest::{sha256, short},
    error::ImageResult,
    go_json,
};
use luthier_runtime::{Auth, Image, ImageReference};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const VERSION: u32 = 2;
/// The maximum number of credentials recorded per image and repository. Beyond it the oldest are
/// dropped, and must be verified again.
const MAX_CREDENTIALS: usize = 100;

/// An image whose layers are all unpacked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(default)]
    version: u32,
    /// The digest of the configuration.
    pub(crate) id: String,
    /// The repo tags: full names with a tag.
    pub(crate) names: Vec<String>,
    /// The disk usage of the layers in bytes.
    pub(crate) size: u64,
    /// The image configuration, byte for byte but for invalid UTF-8.
    pub(crate) config: String,
    /// The directories in `layers`, lowest first.
    #[serde(default)]
    pub(crate) layers: Vec<String>,
    /// Those of `layers` that have content. Earlier releases did not record them.
    #[serde(default)]
    pub(super) filled_layers: Vec<String>,
    /// The repo digests: full names with a digest.
    #[serde(default)]
    pub(crate) digests: Vec<String>,
    /// The entry of `digests` that each name last resolved to.
    #[serde(default)]
    resolved: BTreeMap<String, String>,
    /// By repository, the hashes of the pod credentials that pulled it. A repository that is not
    /// listed is open to all pods.
    #[serde(default)]
    credentials: BTreeMap<String, Vec<String>>,
    /// Whether it came from an archive, and so may be in no registry. Earlier releases did not
    /// record that, and their images count as pinned until they are pulled again.
    #[serde(default)]
    pub(crate) pinned: Option<bool>,
    /// A counter that orders two records with the same name, which exist if a crash interrupts the
    /// move of a tag.
    #[serde(default)]
    pub(super) sequence: u64,
}

/// The reason why a record cannot be decoded.
pub(super) enum Unreadable {
    Damaged(String),
    Newer(u32),
}

/// A reference to an image, with the credentials that gave access to it.
#[derive(Clone, Debug)]
pub(crate) struct Label {
    pub(crate) reference: ImageReference,
    /// Verified digests of its indexes and manifest, outermost first.
    pub(crate) digests: Vec<String>,
    /// The pod's credentials, if the registry asked for them.
    pub(crate) auth: Option<Auth>,
}

impl Record {
    pub(crate) fn new(config: &[u8]) -> ImageResult<Self> {
        let parsed = ImageConfig::read_new(config)?;
        // An unpacked layer depends on those below it, so its name covers them too
        let layers = parsed
            .layers()
            .iter()
            .scan(String::new(), |chain, diff_id| {
                *chain = sha256(format!("{chain} {diff_id}").as_bytes());
                Some(short(chain).to_owned())
            });
        Ok(Self {
            version: VERSION,
            pinned: Some(false),
            id: sha256(config),
            layers: layers.collect(),
            config: go_json::to_text(config),
            ..Self::default()
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let damaged = |e: &dyn std::error::Error| Unreadable::Damaged(e.to_string());
        let decoded = serde_json::from_slice::<Self>(bytes);
        let version = match &decoded {
            Ok(record) => record.version,
            Err(_) => serde_json::from_slice(bytes).map_or(0, |v: Versioned| v.version),
        };
        if version > VERSION {
            return Err(Unreadable::Newer(version));
        }
        let mut record = decoded.map_err(|e| damaged(&e))?;
        if version < VERSION {
            let config = record.parsed_config().map_err(|e| damaged(&e))?;
            record.layers = config.layers().iter().map(|l| short(l).into()).collect();
            record.version = VERSION;
        }
        Ok(record)
    }

    pub(crate) fn parsed_config(&self) -> ImageResult<ImageConfig> {
        ImageConfig::read(self.config.as_bytes())
    }

    /// Returns the entry of `names` or `digests` that a reference selects.
    pub(crate) fn key(reference: &ImageReference) -> String {
        match &reference.digest {
            Some(digest) => format!("{}@{digest}", reference.name()),
            None => reference.to_string(),
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &String> {
        self.names.iter().chain(&self.digests)
    }

    pub(super) fn label(&mut self, label: &Label) {
        let repository = label.reference.name();
        let was_open = self.has_repository(&repository) && self.is_open(&repository);
        match label.auth.as_ref().map(|auth| self.hash(auth)) {
            Some(hash) if !was_open => {
                let known = self.credentials.entry(repository.clone()).or_default();
                add_once(known, hash);
                known.drain(..known.len().saturating_sub(MAX_CREDENTIALS));
            }
            _ => drop(self.credentials.remove(&repository)),
        }
        for digest in &label.digests {
            add_once(&mut self.digests, format!("{repository}@{digest}"));
        }
        if let Some(tag) = &label.reference.tag {
            let name = format!("{repository}:{tag}");
            if let Some(digest) = label.digests.first() {
                (self.resolved).insert(name.clone(), format!("{repository}@{digest}"));
            }
            add_once(&mut self.names, name);
            self.names.sort();
        }
    }

    /// Removes a name or digest.
    pub(super) fn forget(&mut self, key: &str) {
        // An image that a newer build has replaced is garbage
        if self.names == [key] {
            self.pinned = Some(false);
        }
        self.names.retain(|name| name != key);
        self.digests.retain(|digest| digest != key);
        (self.resolved).retain(|name, digest| name != key && digest != key);
    }

    /// Returns whether a pod with these credentials may use the image by this reference or ID.
    pub(crate) fn permits(&self, image: &str, auth: Option<&Auth>) -> bool {
        let hash = auth.map(|auth| self.hash(auth));
        let permits = |repository: &str| match self.credentials.get(repository) {
            Some(known) => hash.as_ref().is_some_and(|hash| known.contains(hash)),
            None => true,
        };
        if image != self.id {
            return (image.parse()).is_ok_and(|r: ImageReference| permits(&r.name()));
        }
        self.credentials.is_empty() || self.repositories().any(|r| permits(&r))
    }

    /// Returns the id for a container's status: the repo digest of `image`, if there is one.
    pub(crate) fn status_id(&self, image: &str) -> &str {
        let digest = match image.parse() {
            Ok(reference) if image != self.id => {
                let key = Self::key(&reference);
                (self.resolved.get(&key)).or_else(|| self.digests.iter().find(|d| **d == key))
            }
            _ => self.digests.first(),
        };
        digest.unwrap_or(&self.id)
    }

    /// Returns the public description of the image, as looked up by `image`.
    pub(crate) fn describe(&self, image: &str) -> Image {
        let config = self.parsed_config().unwrap_or_default();
        Image::new(&self.id)
            .with_tags(self.names.clone())
            .with_digests(self.digests.clone())
            .with_size(self.size)
            .with_pinned(self.pinned.unwrap_or(true))
            .with_user(config.execution().user)
            .with_needs_credentials(!self.permits(image, None))
    }

    fn repositories(&self) -> impl Iterator<Item = String> {
        let references = self.keys().filter_map(|key| key.parse().ok());
        references.map(|reference: ImageReference| reference.name())
    }

    fn has_repository(&self, repository: &str) -> bool {
        self.repositories().any(|r| r == repository)
    }

    fn is_open(&self, repository: &str) -> bool {
        !self.credentials.contains_key(repository)
    }

    /// Hashes credentials, with the image id as the salt.
    fn hash(&self, auth: &Auth) -> String {
        let parts = match auth {
            Auth::Basic(user, password) => ["basic", user, password],
            Auth::Bearer(token) => ["bearer", token, ""],
            Auth::Identity(token) => ["identity", token, ""],
            // Never sent to a registry, so never recorded
            _ => ["", "", ""],
        };
        sha256(serde_json::json!([self.id, parts]).to_string().as_bytes())
    }
}

fn add_once(list: &mut Vec<String>, item: String) {
    if !list.contains(&item) {
        list.push(item);
    }
}
