//! Image archives: the output of `docker save`, or an OCI layout in a tar.

use crate::{
    error::{ImageError, ImageResult},
    go_json,
    links::clean,
    manifest::{self, Descriptor, Document, MAX_DOCUMENT_BYTES, MAX_INDEX_DEPTH},
    platform::Platform,
    section::Section,
    tar_reader::{Expanded, Fragment, Kind, TarReader},
};
use luthier_runtime::ImageFailure;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek},
    path::{Path, PathBuf},
};

const MAX_LINK_HOPS: usize = 40;

/// An uncompressed archive whose files can be read in any order.
#[derive(Debug)]
pub(crate) struct Archive {
    file: File,
    files: BTreeMap<PathBuf, FileLocation>,
}

#[derive(Clone, Debug)]
enum FileLocation {
    At(StoredFile),
    LinkTo(PathBuf),
}

#[derive(Clone, Debug)]
struct StoredFile {
    /// The range of its bytes in the archive.
    offset: u64,
    len: u64,
    /// Its length with the holes, which a file has if `fragments` do not cover it.
    size: u64,
    fragments: Vec<Fragment>,
}

/// An image in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArchivedImage {
    /// References, as the archive spells them.
    pub(crate) names: Vec<String>,
    /// The digests of the indexes that lead to it and of its manifest, outermost first.
    pub(crate) digests: Vec<String>,
    /// Whether an index lists it under this machine's platform.
    pub(crate) has_listed_platform: bool,
    pub(crate) config: Vec<u8>,
    /// Each layer's file and, in an OCI layout, that file's digest; lowest first.
    pub(crate) layers: Vec<(PathBuf, Option<String>)>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DockerManifest {
    config: PathBuf,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<PathBuf>>,
}

impl Archive {
    pub(crate) fn open(mut file: File) -> ImageResult<Self> {
        let files = list(&mut file).map_err(|e| match e.raw_os_error() {
            Some(_) => e.into(),
            None => ImageError::invalid(format!("not a tar archive, or a damaged one: {e}")),
        })?;
        Ok(Self { file, files })
    }

    pub(crate) fn read(&self, path: &Path) -> ImageResult<Expanded<'_, Section<'_>>> {
        let mut at = path;
        for _ in 0..MAX_LINK_HOPS {
            match self.files.get(at) {
                None => break,
                Some(FileLocation::LinkTo(to)) => at = to,
                Some(FileLocation::At(stored)) => {
                    let StoredFile { offset, len, .. } = *stored;
                    let file = &self.file;
                    if offset.saturating_add(len) > file.metadata()?.len() {
                        let why = format!("the archive is truncated in {}", path.display());
                        return Err(ImageError::invalid(why));
                    }
                    let section = Section { file, offset, len };
                    return Ok(Expanded::new(section, &stored.fragments, stored.size));
                }
            }
        }
        let why = format!("{} is missing from the archive", path.display());
        Err(ImageError::invalid(why))
    }

    /// Returns the images for this machine.
    pub(crate) fn images(&self) -> ImageResult<Vec<ArchivedImage>> {
        let has = |name: &str| self.files.contains_key(Path::new(name));
        match (has("manifest.json"), has("index.json")) {
            (false, false) => Err(ImageError::invalid(
                "the archive has neither manifest.json nor index.json: \
                 expected the output of `docker save` or an OCI layout",
            )),
            (false, true) => self.layout(),
            (true, false) => self.docker(),
            (true, true) => {
                // Docker's list has the names, and only the layout has the digests
                let layout = self.layout().inspect_err(|error| {
                    tracing::warn!(%error, "index.json is unusable: importing without digests");
                });
                let layout = layout.unwrap_or_default();
                let mut found = self.docker()?;
                for image in &mut found {
                    if let Some(same) = layout.iter().find(|l| l.config == image.config) {
                        image.digests.clone_from(&same.digests);
                        image.has_listed_platform = same.has_listed_platform;
                    }
                }
                Ok(found)
            }
        }
    }

    fn docker(&self) -> ImageResult<Vec<ArchivedImage>> {
        let text = self.document(Path::new("manifest.json"))?;
        let all: Vec<DockerManifest> = go_json::from_slice(&text)
            .map_err(|e| ImageError::invalid(format!("manifest.json: {e}")))?;
        let found = all.into_iter().map(|m| {
            let layers = m.layers.iter().flatten();
            Ok(ArchivedImage {
                names: m.repo_tags.unwrap_or_default(),
                digests: Vec::new(),
                has_listed_platform: false,
                config: self.document(&clean(&m.config))?,
                layers: layers.map(|l| (clean(l), None)).collect(),
            })
        });
        found.collect()
    }

    fn layout(&self) -> ImageResult<Vec<ArchivedImage>> {
        let text = self.document(Path::new("index.json"))?;
        let Document::Index(entries) = Document::parse(&text)? else {
            return Err(ImageError::invalid("index.json is not an index"));
        };
        // Entries with the same name are the platforms of one image. Each unnamed entry is an
        // image.
        let mut groups: BTreeMap<Result<String, usize>, Vec<Descriptor>> = BTreeMap::new();
        for (i, entry) in entries.into_iter().enumerate() {
            let key = name(&entry).ok_or(i);
            groups.entry(key).or_default().push(entry);
        }
        let (mut found, mut foreign) = (Vec::new(), None);
        for entries in groups.into_values() {
            match self.follow(entries) {
                Ok(image) => found.push(image),
                Err(e) if e.failure == ImageFailure::WrongPlatform => foreign = Some(e),
                Err(e) => return Err(e),
            }
        }
        match foreign {
            Some(fault) if found.is_empty() => Err(fault),
            _ => Ok(found),
        }
    }

    /// Follows indexes to the manifest for this machine.
    fn follow(&self, mut entries: Vec<Descriptor>) -> ImageResult<ArchivedImage> {
        let (mut found, host) = (ArchivedImage::default(), Platform::host());
        for _ in 0..=MAX_INDEX_DEPTH {
            let entry = manifest::choose(&entries, &host)?;
            if found.names.is_empty() {
                found.names.extend(name(entry));
            }
            found.digests.push(entry.digest.clone());
            found.has_listed_platform |= entry.platform.is_some();
            match Document::parse(&self.blob(entry)?)? {
                Document::Index(inner) => entries = inner,
                Document::Manifest(manifest) => {
                    manifest.check_runnable()?;
                    found.config = self.blob(&manifest.config)?;
                    let layers = manifest.layers.into_iter();
                    found.layers = layers.map(|l| (blob_path(&l), Some(l.digest))).collect();
                    return Ok(found);
                }
            }
        }
        Err(ImageError::invalid("indexes are nested too deeply"))
    }

    fn blob(&self, descriptor: &Descriptor) -> ImageResult<Vec<u8>> {
        let content = self.document(&blob_path(descriptor))?;
        descriptor.verify(&content)?;
        Ok(content)
    }

    fn document(&self, path: &Path) -> ImageResult<Vec<u8>> {
        let mut text = Vec::new();
        let mut bounded = self.read(path)?.take(MAX_DOCUMENT_BYTES + 1);
        if bounded.read_to_end(&mut text)? as u64 > MAX_DOCUMENT_BYTES {
            let why = format!("{} is over {MAX_DOCUMENT_BYTES} bytes", path.display());
            return Err(ImageError::invalid(why));
        }
        Ok(text)
    }
}

fn list(file: &mut File) -> io::Result<BTreeMap<PathBuf, FileLocation>> {
    file.rewind()?;
    let mut files = BTreeMap::new();
    let mut archive = TarReader::seeking(file);
    while let Some(header) = archive.next_entry()? {
        let at = clean(header.path());
        let location = match header.kind {
            Kind::Symlink => FileLocation::LinkTo(clean(&at.with_file_name(header.link()))),
            Kind::HardLink => FileLocation::LinkTo(clean(header.link())),
            Kind::File => {
                let (offset, len) = archive.extent()?;
                let whole = Fragment {
                    offset: 0,
                    length: len,
                };
                FileLocation::At(StoredFile {
                    offset,
                    len,
                    size: header.size(),
                    fragments: header.fragments.unwrap_or_else(|| vec![whole]),
                })
            }
            _ => continue,
        };
        files.insert(at, location);
    }
    Ok(files)
}

fn name(entry: &Descriptor) -> Option<String> {
    let annotations = entry.annotations.as_ref()?;
    let full = annotations.get("io.containerd.image.name");
    (full.or_else(|| annotations.get("org.opencontainers.image.ref.name"))).cloned()
}

fn blob_path(descriptor: &Descriptor) -> PathBuf {
    Path::new("blobs").join(descriptor.digest.replace(':', "/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::sha256;
    use serde_json::json;
    use std::io::Write;

    /// Returns a layout with a nested index, and the digests of that index and of the manifest.
    fn layout(architecture: &str, docker_too: bool) -> (Vec<u8>, [String; 2]) {
        let sum = |text: &str| sha256(text.as_bytes());
        let path = |text: &str| format!("blobs/{}", sum(text).replace(':', "/"));
        let manifest = json!({"config": {"digest": sum("{}")}, "layers": [{"digest": sum("x")}]});
        let manifest = manifest.to_string();
        let inner = json!({"manifests": [
            {"digest": sum("absent"), "platform": {"os": "linux", "architecture": "other"}},
            {"digest": sum(&manifest), "platform": {"os": "linux", "architecture": architecture}},
        ]});
        let inner = inner.to_string();
        let names =
            json!({"io.containerd.image.name": "x:1", "org.opencontainers.image.ref.name": "1"});
        let index = json!({"manifests": [{"digest": sum(&inner), "annotations": names}]});
        let blobs = ["{}", "x", &manifest, &inner].map(|blob| (path(blob), blob.to_owned()));
        let mut files = Vec::from(blobs);
        files.push(("index.json".into(), index.to_string()));
        if docker_too {
            let list = json!([{"Config": path("{}"), "RepoTags": ["x:1"], "Layers": [path("x")]}]);
            files.push(("manifest.json".into(), list.to_string()));
        }
        let mut tar = tar::Builder::new(Vec::new());
        for (name, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            tar.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        (tar.into_inner().unwrap(), [sum(&inner), sum(&manifest)])
    }

    fn read(bytes: &[u8]) -> ImageResult<Vec<ArchivedImage>> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        Archive::open(file)?.images()
    }

    #[test]
    fn layout_yields_this_machines_image_with_its_digests() {
        for docker_too in [false, true] {
            let (bytes, digests) = layout(&Platform::host().architecture, docker_too);
            let found = read(&bytes).unwrap();
            assert_eq!(found.len(), 1);
            assert_eq!(found[0].names, ["x:1"]);
            assert_eq!(found[0].digests, digests);
            assert!(found[0].layers[0].0.starts_with("blobs/sha256"));
        }
        let foreign = read(&layout("mips", false).0).unwrap_err();
        assert_eq!(foreign.failure, ImageFailure::WrongPlatform);
    }

    #[test]
    fn manifest_that_does_not_match_its_digest_is_refused() {
        let (mut bytes, _) = layout(&Platform::host().architecture, false);
        let at = bytes.windows(9).position(|w| w == b"\"config\":").unwrap();
        bytes[at + 1] = b'k';
        assert!(read(&bytes).unwrap_err().why.contains("digest mismatch"));
    }

    #[test]
    fn files_that_are_not_image_archives_are_refused() {
        assert!(read(b"").unwrap_err().why.contains("neither manifest.json"));
        assert!(read(&[b'x'; 2048]).unwrap_err().why.contains("not a tar"));
    }
}
