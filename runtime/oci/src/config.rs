//! The configuration of an image.

use crate::{
    digest::sha256,
    error::{ImageError, ImageResult},
    platform::Platform,
};
use luthier_runtime::{ImageFailure, ImageReference};
use serde::Deserialize;

/// The maximum number of layers, which exceeds what fits in the options of one overlayfs mount.
const MAX_LAYERS: usize = 256;

/// The used part of an image's configuration (OCI image specification, "Image Configuration").
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ImageConfig {
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    os: String,
    #[serde(default)]
    config: Option<ExecutionConfig>,
    rootfs: RootFs,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

/// The default execution parameters for containers of an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ExecutionConfig {
    /// The user ID or name, optionally with `:group`.
    pub(crate) user: Option<String>,
    /// The environment variables, each as `NAME=value`.
    pub(crate) env: Option<Vec<String>>,
    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) cmd: Option<Vec<String>>,
    pub(crate) working_dir: Option<String>,
    pub(crate) stop_signal: Option<String>,
}

impl ImageConfig {
    /// Parses a configuration for this machine, and returns it with its digest, the image's id.
    pub(crate) fn read(text: &[u8]) -> ImageResult<(Self, String)> {
        let malformed =
            |why: String| ImageError::invalid(format!("malformed configuration: {why}"));
        let utf8 = str::from_utf8(text).map_err(|e| malformed(e.to_string()))?;
        let config: Self = serde_json::from_str(utf8).map_err(|e| malformed(e.to_string()))?;
        let (host, os, architecture) = (Platform::host(), &config.os, &config.architecture);
        let fits = (os.is_empty() || *os == host.os)
            && (architecture.is_empty() || host.has_architecture(architecture));
        if !fits {
            let why = format!("wanted {host}, the image is for {os:.30}/{architecture:.30}");
            return Err(ImageError::new(ImageFailure::WrongPlatform, why));
        }
        if config.layers().len() > MAX_LAYERS {
            return Err(ImageError::invalid(format!("over {MAX_LAYERS} layers")));
        }
        if let Some(bad) = (config.layers().iter()).find(|d| !ImageReference::is_digest(d)) {
            return Err(malformed(format!("bad diff id {bad:.150}")));
        }
        Ok((config, sha256(text)))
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
        self.rootfs.diff_ids.as_deref().unwrap_or_default()
    }

    pub(crate) fn execution(&self) -> ExecutionConfig {
        self.config.clone().unwrap_or_default()
    }
}
