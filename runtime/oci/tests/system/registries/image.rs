//! Images built in memory.

use luthier_env::hex;
use serde_json::{Value, json};
use std::{collections::BTreeMap, io::Write};

pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

#[derive(Clone, Default)]
pub(crate) struct Image {
    pub(crate) id: String,
    /// The digest of the outermost manifest or index.
    pub(crate) digest: String,
    /// The digests of the layers' blobs.
    pub(crate) layers: Vec<String>,
    /// Manifests, configurations and layers, by digest.
    pub(crate) blobs: BTreeMap<String, Vec<u8>>,
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    let sum = ring::digest::digest(&ring::digest::SHA256, bytes);
    format!("sha256:{}", hex(sum))
}

pub(crate) fn tar<N: AsRef<str>, C: AsRef<[u8]>>(
    files: impl IntoIterator<Item = (N, C)>,
) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let (path, content) = (path.as_ref(), content.as_ref());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, path, content).unwrap();
    }
    tar.into_inner().unwrap()
}

pub(crate) fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn zstd(plain: &[u8]) -> Vec<u8> {
    ruzstd::encoding::compress_to_vec(plain, ruzstd::encoding::CompressionLevel::Fastest)
}

impl Image {
    /// Builds an image with one gzip layer per text, which becomes the content of its `file`.
    pub(crate) fn of(texts: &[&str]) -> Self {
        let layers = texts.iter().map(|text| tar([("file", text)]));
        Self::new(ARCHITECTURE, layers.map(|plain| (gzip(&plain), plain)))
    }

    /// Builds an image from layers, each given as its blob and its uncompressed form.
    pub(crate) fn new(
        architecture: &str,
        layers: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> Self {
        let mut image = Self::default();
        let (mut descriptors, mut diff_ids) = (Vec::new(), Vec::new());
        for (blob, plain) in layers {
            image.layers.push(sha256(&blob));
            diff_ids.push(sha256(&plain));
            descriptors.push(image.add("application/vnd.oci.image.layer.v1.tar", blob));
        }
        let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
        let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs});
        let config = config.to_string().into_bytes();
        image.id = sha256(&config);
        let config = image.add("application/vnd.oci.image.config.v1+json", config);
        image.set_top(json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config,
            "layers": descriptors,
        }));
        image
    }

    /// Builds an index of images by architecture. Its ID is that of the last image.
    pub(crate) fn index(media_type: &str, images: &[(&str, &Self)]) -> Self {
        let (mut index, mut entries) = (Self::default(), Vec::new());
        for (architecture, image) in images {
            index.blobs.extend(image.blobs.clone());
            index.id.clone_from(&image.id);
            let mut entry = image.descriptor();
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
            entries.push(entry);
        }
        index.set_top(json!({"schemaVersion": 2, "mediaType": media_type, "manifests": entries}));
        index
    }

    /// Returns a copy with an edited manifest.
    pub(crate) fn edited(&self, edit: impl FnOnce(&mut Value)) -> Self {
        let (mut image, mut top) = (self.clone(), self.top());
        edit(&mut top);
        image.set_top(top);
        image
    }

    /// Returns the image as an OCI layout in a tar.
    pub(crate) fn archive(&self, name: &str) -> Vec<u8> {
        let mut entry = self.descriptor();
        entry["annotations"] = json!({"io.containerd.image.name": name});
        let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string();
        let path = |digest: &str| format!("blobs/{}", digest.replace(':', "/"));
        let blobs = self.blobs.iter().map(|(d, blob)| (path(d), &blob[..]));
        tar(blobs.chain([("index.json".into(), index.as_bytes())]))
    }

    fn top(&self) -> Value {
        serde_json::from_slice(&self.blobs[&self.digest]).unwrap()
    }

    fn descriptor(&self) -> Value {
        let size = self.blobs[&self.digest].len();
        json!({"mediaType": self.top()["mediaType"], "digest": self.digest, "size": size})
    }

    fn set_top(&mut self, document: Value) {
        let text = document.to_string().into_bytes();
        self.digest = sha256(&text);
        self.blobs.insert(self.digest.clone(), text);
    }

    fn add(&mut self, media_type: &str, blob: Vec<u8>) -> Value {
        let (digest, size) = (sha256(&blob), blob.len());
        self.blobs.insert(digest.clone(), blob);
        json!({"mediaType": media_type, "digest": digest, "size": size})
    }
}
