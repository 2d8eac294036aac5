use crate::{
    digest::sha256,
    fault::{Fault, Faulty},
    platform::Platform,
};
use luthier_runtime::{ImageFailure, ImageReference};
use serde::Deserialize;

/// More than the options of one overlayfs mount can name.
const MAX_LAYERS: usize = 256;

/// The used part of an image's configuration (OCI image specification, "Image Configuration").
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ImageConfig {
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    os: String,
    #[serde(default)]
    config: Option<Execution>,
    rootfs: RootFs,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

/// How containers of an image run unless told otherwise.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Execution {
    /// A number or name, perhaps with `:group`.
    pub(crate) user: Option<String>,
    /// `NAME=value`.
    pub(crate) env: Option<Vec<String>>,
    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) cmd: Option<Vec<String>>,
    pub(crate) working_dir: Option<String>,
    pub(crate) stop_signal: Option<String>,
}

impl ImageConfig {
    /// Parses a configuration for this machine, and returns it with its digest, the image's id.
    pub(crate) fn read(text: &[u8]) -> Faulty<(Self, String)> {
        let malformed = |why: String| Fault::invalid(format!("malformed configuration: {why}"));
        let utf8 = str::from_utf8(text).map_err(|e| malformed(e.to_string()))?;
        let config: Self = serde_json::from_str(utf8).map_err(|e| malformed(e.to_string()))?;
        let (host, os, architecture) = (Platform::host(), &config.os, &config.architecture);
        let fits = (os.is_empty() || *os == host.os)
            && (architecture.is_empty() || host.has_architecture(architecture));
        if !fits {
            let why = format!("wanted {host}, the image is for {os:.30}/{architecture:.30}");
            return Err(Fault::new(ImageFailure::WrongPlatform, why));
        }
        if config.layers().len() > MAX_LAYERS {
            return Err(Fault::invalid(format!("over {MAX_LAYERS} layers")));
        }
        if let Some(bad) = (config.layers().iter()).find(|d| !ImageReference::is_digest(d)) {
            return Err(malformed(format!("bad diff id {bad:.150}")));
        }
        Ok((config, sha256(text)))
    }

    pub(crate) fn check_layer_count(&self, in_manifest: usize) -> Faulty<()> {
        match self.layers().len() {
            own if own == in_manifest => Ok(()),
            own => Err(Fault::invalid(format!(
                "the manifest has {in_manifest} layers and the configuration {own}"
            ))),
        }
    }

    /// The digests of its layers as plain archives, lowest first.
    pub(crate) fn layers(&self) -> &[String] {
        self.rootfs.diff_ids.as_deref().unwrap_or_default()
    }

    pub(crate) fn execution(&self) -> Execution {
        self.config.clone().unwrap_or_default()
    }
}
