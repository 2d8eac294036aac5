//! The configuration of an image (OCI image specification, "Image Configuration").

use crate::{
    error::{ImageError, ImageResult},
    go_json,
    platform::Platform,
};
use luthier_runtime::{ImageFailure, ImageReference};
use regex::Regex;
use serde::{Deserialize, Deserializer, de::IgnoredAny};
use std::collections::BTreeMap;

/// The maximum number of layers. One overlayfs mount takes 500.
const MAX_LAYERS: usize = 256;
/// The form of a time that Go accepts (RFC 3339).
const TIME_PATTERN: &str = r"(?x) ^[0-9]{4} - (0[1-9]|1[0-2]) - (0[1-9]|[12][0-9]|3[01])
    T ([01]?[0-9]|2[0-3]) : [0-5][0-9] : [0-5][0-9] ([.,][0-9]+)? (Z|[+-][0-9]{2}:[0-9]{2})$";

/// The used part of an image's configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ImageConfig {
    architecture: String,
    os: String,
    config: ExecutionConfig,
    rootfs: RootFs,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// The default execution parameters for containers of an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ExecutionConfig {
    /// The user ID or name, optionally with `:group`.
    pub(crate) user: String,
    /// The environment variables, each as `NAME=value`.
    pub(crate) env: Vec<String>,
    pub(crate) entrypoint: Vec<String>,
    pub(crate) cmd: Vec<String>,
    pub(crate) working_dir: String,
    pub(crate) stop_signal: String,
    /// The `VOLUME` paths.
    #[serde(deserialize_with = "object_or_empty")]
    pub(crate) volumes: BTreeMap<String, IgnoredAny>,
}

/// The fields that nothing here uses. containerd rejects an image in which one has another type,
/// so such an image must not seem to work.
#[derive(Default, Deserialize)]
#[serde(default)]
#[allow(dead_code, reason = "decoding checks the types")]
struct UnusedFields {
    created: Option<String>,
    author: String,
    variant: String,
    #[serde(rename = "os.version")]
    os_version: String,
    #[serde(rename = "os.features")]
    os_features: Vec<String>,
    config: UnusedExecutionFields,
    history: Vec<HistoryEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[allow(dead_code, reason = "decoding checks the types")]
struct UnusedExecutionFields {
    exposed_ports: BTreeMap<String, EmptyObject>,
    volumes: BTreeMap<String, EmptyObject>,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
#[allow(dead_code, reason = "decoding checks the types")]
struct HistoryEntry {
    created: Option<String>,
    created_by: String,
    author: String,
    comment: String,
    empty_layer: bool,
}

#[derive(Deserialize)]
struct EmptyObject {}

impl ImageConfig {
    /// Parses the configuration of an image that is being added.
    pub(crate) fn read_new(text: &[u8]) -> ImageResult<Self> {
        let unused: UnusedFields = go_json::from_slice(text).map_err(malformed)?;
        let pattern = Regex::new(TIME_PATTERN).expect("the pattern is valid");
        let history = unused.history.iter().map(|entry| &entry.created);
        let mut times = history.chain([&unused.created]).flatten();
        if let Some(time) = times.find(|time| !pattern.is_match(time)) {
            let why = format!("created is \"{time:.60}\", not a time like 2006-01-02T15:04:05Z");
            return Err(malformed(why));
        }

        Self::read(text)
    }

    /// Parses the fields that containers need.
    pub(crate) fn read(text: &[u8]) -> ImageResult<Self> {
        let config: Self = go_json::from_slice(text).map_err(malformed)?;
        let layers = config.layers();
        if layers.len() > MAX_LAYERS {
            return Err(ImageError::invalid(format!(
                "the image has {} layers, and at most {MAX_LAYERS} can be mounted: build it in \
                 fewer steps",
                layers.len()
            )));
        }
        if let Some(bad) = layers.iter().find(|d| !ImageReference::is_digest(d)) {
            return Err(malformed(format_args!("bad diff id {bad:.150}")));
        }
        Ok(config)
    }

    /// Rejects an image for another platform. It is not for one that an index lists under this
    /// platform: cross-built images often name the builder's in their configuration.
    pub(crate) fn check_platform(&self) -> ImageResult<()> {
        let host = Platform::host();
        let Self {
            os, architecture, ..
        } = self;
        if host.has_os(os) && (architecture.is_empty() || host.has_architecture(architecture)) {
            return Ok(());
        }
        let why = format!("wanted {host}, the image is for {os:.30}/{architecture:.30}");
        Err(ImageError::new(ImageFailure::WrongPlatform, why))
    }

    pub(crate) fn check_layer_count(&self, in_manifest: usize) -> ImageResult<()> {
        match self.layers().len() {
            own if own == in_manifest => Ok(()),
            own => Err(ImageError::invalid(format!(
                "the manifest has {in_manifest} layers and the configuration {own}"
            ))),
        }
    }

    /// Returns the diff IDs (the digests of the uncompressed layers), lowest first.
    pub(crate) fn layers(&self) -> &[String] {
        &self.rootfs.diff_ids
    }

    pub(crate) fn execution(&self) -> ExecutionConfig {
        self.config.clone()
    }
}

/// Earlier releases stored images whose `Volumes` has another type, and those must still run.
fn object_or_empty<'a, D: Deserializer<'a>>(
    from: D,
) -> Result<BTreeMap<String, IgnoredAny>, D::Error> {
    Ok(BTreeMap::deserialize(from).unwrap_or_default())
}

fn malformed(why: impl std::fmt::Display) -> ImageError {
    ImageError::invalid(format!("malformed configuration: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_of_another_type_are_refused_in_a_new_image_and_ignored_in_a_stored_one() {
        let text = br#"{"config":{"Volumes":["/data"]}}"#;
        assert!(ImageConfig::read_new(text).is_err());
        assert!(ImageConfig::read(text).unwrap().config.volumes.is_empty());
    }
}
