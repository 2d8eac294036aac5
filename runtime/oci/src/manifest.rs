//! Manifests and indexes, in the OCI format and Docker's schema 2.

use crate::{
    digest,
    error::{ImageError, ImageResult},
    go_json,
    platform::Platform,
};
use luthier_runtime::{ImageFailure, ImageReference};
use serde::{Deserialize, de::IgnoredAny};
use std::collections::BTreeMap;

/// The maximum size of a manifest, index or image configuration.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 8 << 20;
/// The maximum number of nested indexes above a manifest.
pub(crate) const MAX_INDEX_DEPTH: usize = 4;

/// The `Accept` header for manifests.
pub(crate) const MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

const CONFIG_MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
    "",
];

pub(crate) enum Document {
    Index(Vec<Descriptor>),
    Manifest(Box<Manifest>),
}

pub(crate) struct Manifest {
    pub(crate) config: Descriptor,
    /// The layers, lowest first.
    pub(crate) layers: Vec<Descriptor>,
    /// Whether an index lists it under this machine's platform.
    pub(crate) has_listed_platform: bool,
}

/// A reference to content. Its `urls` are not read: content comes from the registry only.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: String,
    pub(crate) size: Option<u64>,
    pub(crate) annotations: Option<BTreeMap<String, String>>,
    pub(crate) platform: Option<Platform>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(dead_code, reason = "decoding checks the types of the unused fields")]
struct Fields {
    schema_version: i64,
    media_type: String,
    annotations: BTreeMap<String, String>,
    /// The layers of schema 1.
    fs_layers: Vec<IgnoredAny>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

impl Document {
    /// Parses a document. Its digests are then safe to use in URLs and file names.
    pub(crate) fn parse(text: &[u8]) -> ImageResult<Self> {
        let fields: Fields = go_json::from_slice(text)
            .map_err(|e| ImageError::invalid(format!("malformed manifest: {e}")))?;
        // Like containerd, this does not go by the version, which some tools leave out
        let has_content = fields.manifests.is_some() || fields.config.is_some();
        if !fields.fs_layers.is_empty() || fields.schema_version == 1 && !has_content {
            return Err(ImageError::invalid(
                "manifests of schema 1 are not supported: push the image again",
            ));
        }

        let lists = fields.manifests.iter().chain(&fields.layers).flatten();
        let mut all = lists.chain(&fields.config);
        if let Some(bad) = all.find(|d| !ImageReference::is_digest(&d.digest)) {
            return Err(ImageError::invalid(format!(
                "bad digest {:.150}",
                bad.digest
            )));
        }
        match (fields.manifests, fields.config) {
            (Some(entries), None) => Ok(Self::Index(entries)),
            (None, Some(config)) => Ok(Self::Manifest(Box::new(Manifest {
                config,
                layers: fields.layers.unwrap_or_default(),
                has_listed_platform: false,
            }))),
            _ => Err(ImageError::invalid(
                "malformed manifest: expected either `manifests` or `config`",
            )),
        }
    }
}

impl Manifest {
    /// Rejects artifacts, such as Helm charts, and encrypted images.
    pub(crate) fn check_runnable(&self) -> ImageResult<()> {
        let kind = &self.config.media_type;
        if !CONFIG_MEDIA_TYPES.contains(&kind.as_str()) {
            let why = format!("not a container image: its configuration is {kind:.100}");
            return Err(ImageError::invalid(why));
        }
        if (self.layers.iter()).any(|l| l.media_type.ends_with("+encrypted")) {
            Err(ImageError::invalid("encrypted layers are not supported"))
        } else {
            Ok(())
        }
    }
}

impl Descriptor {
    pub(crate) fn verify(&self, content: &[u8]) -> ImageResult<()> {
        digest::verify(content, &self.digest)?;
        self.verify_size(content.len() as u64)
    }

    pub(crate) fn verify_size(&self, actual: u64) -> ImageResult<()> {
        match self.size.filter(|size| *size != actual) {
            Some(size) => Err(ImageError::invalid(format!(
                "size mismatch: expected {size} bytes, got {actual}"
            ))),
            None => Ok(()),
        }
    }
}

/// Chooses the best entry of an index: the first among equals, and one without platform last.
pub(crate) fn choose<'a>(
    entries: &'a [Descriptor],
    host: &Platform,
) -> ImageResult<&'a Descriptor> {
    let ranked = entries.iter().filter_map(|entry| match &entry.platform {
        Some(platform) => Some((Some(host.rank(platform)?), entry)),
        None => Some((None, entry)),
    });
    let best = ranked.rev().max_by_key(|(rank, _)| *rank);
    best.map(|(_, entry)| entry).ok_or_else(|| {
        let platforms = entries.iter().filter_map(|e| e.platform.as_ref());
        let offered: Vec<_> = platforms.map(ToString::to_string).collect();
        let why = format!("wanted {host}, the index has [{:.300}]", offered.join(", "));
        ImageError::new(ImageFailure::WrongPlatform, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Option<Platform> {
        let mut parts = text.split('/').map(str::to_owned);
        Some(Platform {
            os: parts.next()?,
            architecture: parts.next()?,
            variant: parts.next(),
        })
    }

    #[test]
    fn index_entry_with_the_highest_variant_that_runs_is_chosen() {
        let arm = "linux/arm/v5 linux/arm/v7 linux/arm/v6 linux/arm64/v8";
        for (host, offered, chosen) in [
            ("linux/arm/v7", arm, Some(1)),
            ("linux/arm/v6", arm, Some(2)),
            ("linux/arm64", arm, Some(3)),
            ("linux/amd64", arm, None),
            ("linux/amd64", "linux/amd64/v3 linux/amd64", Some(1)),
            ("linux/amd64", "linux/amd64/v1 linux/amd64", Some(0)),
            ("linux/amd64", "none windows/amd64 linux/x86_64", Some(2)),
            ("linux/amd64", "unknown/unknown none", Some(1)),
            ("linux/arm64", "linux/arm64/v9 linux/arm64/v8.2", None),
        ] {
            let entry = |(i, text): (usize, &str)| Descriptor {
                media_type: String::new(),
                digest: String::new(),
                size: Some(i as u64),
                annotations: None,
                platform: platform(text),
            };
            let entries: Vec<_> = offered.split(' ').enumerate().map(entry).collect();
            let got = choose(&entries, &platform(host).unwrap()).ok();
            assert_eq!(got.and_then(|e| e.size), chosen, "{host} of {offered}");
        }
    }

    #[test]
    fn malformed_documents_name_their_fault() {
        for (text, cause) in [
            ("<html>", "malformed manifest"),
            (r#"{"schemaVersion":1,"fsLayers":[]}"#, "schema 1"),
            (r#"{"config":{"digest":"sha256:../x"}}"#, "bad digest"),
            ("{}", "either"),
        ] {
            let fault = Document::parse(text.as_bytes()).err().unwrap();
            assert!(fault.why.contains(cause), "{fault}");
        }
    }
}
