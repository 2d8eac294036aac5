//! An image to compare, and its blobs.

use super::tar_writer::{Dialect, archive, directory, file, symlink};
use crate::containers::BUSYBOX;
use luthier_env::hex;
use ring::digest::{SHA256, digest};
use std::{
    fs,
    sync::{Arc, LazyLock},
};

const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};

const PASSWD: &str = "root:x:0:0::/root:/bin/sh\n\n# comment\nweb:x:33:34::/srv:/bin/sh\n\
    alias:x:33:35::/alias:/bin/sh\n  padded:x:40:41::/padded:/bin/sh\nshort:x:42:43::/short\n";
const GROUP: &str = "root:x:0:\nwww:x:34:\nweb:x:36:web\nlogs:x:50:web,short\nother:x:51:alias\n";

/// The layer with busybox, and `/bin/hold`, which runs until it is killed.
static BASE: LazyLock<Blob> = LazyLock::new(|| {
    let entries = [
        directory("bin"),
        file("bin/busybox", fs::read(BUSYBOX).unwrap()).mode(0o755),
        symlink("bin/sh", "busybox"),
        file("bin/hold", "#!/bin/sh\n/bin/busybox sleep 600\nexit\n").mode(0o755),
        directory("etc"),
        file("etc/passwd", PASSWD),
        file("etc/group", GROUP),
    ];
    Blob::new(LAYER_TYPE, archive(Dialect::Gnu, &entries))
});

/// What the built-in runtime must do with an image.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    /// Both run it, with the same result.
    Same,
    /// Neither runs it.
    Refused,
    /// It has these paths below `/t`, as the OCI specification or Go's tar reader has it.
    /// containerd's overlayfs snapshotter refuses it, or shows files that it deletes.
    Tree(&'static [&'static str]),
    /// It has this group ID, which the image's `User` names. A kubelet passes only the user to
    /// containerd, so the group is lost there.
    Group(u32),
}

/// An image. Its documents are templates, in which `$NAME` stands for a generated part.
#[derive(Clone)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) expected: Expected,
    /// The layers, lowest first. `None` is the one with busybox.
    pub(super) layers: Vec<Option<Vec<u8>>>,
    /// With `$ARCH`, `$IDS` and `$ROOTFS`, the whole member.
    pub(super) config: Vec<u8>,
    /// With `$CONFIG` and `$LAYERS`.
    pub(super) manifest: &'static str,
    /// With `$ARCH`, and `$MANIFEST` for the members of its descriptor.
    pub(super) index: Option<&'static str>,
}

impl Case {
    pub(super) fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            expected: Expected::Same,
            layers: vec![None],
            config: Vec::new(),
            manifest: r#"{"schemaVersion":2,"config":$CONFIG,"layers":$LAYERS}"#,
            index: None,
        }
        .running(r#""Cmd":["/bin/hold"]"#)
    }

    pub(super) fn layer(mut self, tar: Vec<u8>) -> Self {
        self.layers.push(Some(tar));
        self
    }

    /// Sets the members of the configuration's `config`.
    pub(super) fn running(mut self, members: impl AsRef<[u8]>) -> Self {
        let start = br#"{"architecture":"$ARCH","os":"linux",$ROOTFS,"config":{"#;
        self.config = [&start[..], members.as_ref(), b"}}"].concat();
        self
    }

    pub(super) fn expect(mut self, expected: Expected) -> Self {
        self.expected = expected;
        self
    }

    /// Returns the layers, the configuration, the manifest and the index, if there is one.
    pub(super) fn blobs(&self) -> Vec<Blob> {
        let layer = |tar: &Option<Vec<u8>>| match tar {
            Some(tar) => Blob::new(LAYER_TYPE, tar.clone()),
            None => BASE.clone(),
        };
        let mut blobs: Vec<_> = self.layers.iter().map(layer).collect();
        let list = |item: fn(&Blob) -> String| {
            format!("[{}]", Vec::from_iter(blobs.iter().map(item)).join(","))
        };
        let ids = list(|blob| format!(r#""{}""#, blob.digest));
        let layers = list(|blob| format!("{{{}}}", blob.members()));

        let rootfs = r#""rootfs":{"type":"layers","diff_ids":$IDS}"#;
        let parts = [("$ROOTFS", rootfs), ("$IDS", &ids), ("$ARCH", ARCHITECTURE)];
        let config = Blob::new(CONFIG_TYPE, fill(&self.config, &parts));

        let descriptor = format!("{{{}}}", config.members());
        let parts = [("$CONFIG", &*descriptor), ("$LAYERS", &layers)];
        let manifest = Blob::new(MANIFEST_TYPE, fill(self.manifest.as_bytes(), &parts));

        let members = manifest.members();
        let parts = [("$MANIFEST", &*members), ("$ARCH", ARCHITECTURE)];
        let index = self
            .index
            .map(|text| Blob::new(INDEX_TYPE, fill(text.as_bytes(), &parts)));

        blobs.extend([config, manifest].into_iter().chain(index));
        blobs
    }
}

/// A layer or a document.
#[derive(Clone)]
pub(super) struct Blob {
    pub(super) media_type: &'static str,
    pub(super) digest: String,
    pub(super) content: Arc<[u8]>,
}

impl Blob {
    fn new(media_type: &'static str, content: Vec<u8>) -> Self {
        let sum = hex(digest(&SHA256, &content));
        Self {
            media_type,
            digest: format!("sha256:{sum}"),
            content: content.into(),
        }
    }

    /// Returns its descriptor without the braces.
    fn members(&self) -> String {
        let Self {
            media_type,
            digest,
            content,
        } = self;
        format!(
            r#""mediaType":"{media_type}","digest":"{digest}","size":{}"#,
            content.len()
        )
    }
}

/// Replaces the placeholders of a template, which need not be UTF-8.
fn fill(template: &[u8], parts: &[(&str, &str)]) -> Vec<u8> {
    let mut text = template.to_vec();
    for (name, value) in parts {
        while let Some(at) = text.windows(name.len()).position(|w| w == name.as_bytes()) {
            text.splice(at..at + name.len(), value.bytes());
        }
    }
    text
}
