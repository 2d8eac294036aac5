//! Imports image archives into the content store.

use crate::{
    archive::{Archive, ArchivedImage},
    compression::{decompressed, is_compressed},
    content::{ContentStore, Label, Record},
    digest::Verified,
    error::{ImageError, ImageResult},
    section::Section,
    space::{MonitoredReader, SpaceMonitor},
};
use luthier_runtime::{ImageFailure, ImageReference};
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// An image of an archive, as it is now stored.
#[derive(Debug)]
pub(crate) struct Imported {
    pub(crate) record: Record,
    /// The names that this archive gave it.
    pub(crate) names: Vec<String>,
    /// The repo digests that this archive gave it.
    pub(crate) digests: Vec<String>,
}

pub(crate) fn file(content: &ContentStore, path: &Path) -> ImageResult<Vec<Imported>> {
    let file =
        File::open(path).map_err(|e| ImageError::new(ImageFailure::NotFound, e.to_string()))?;
    if file.metadata()?.is_file() && !is_compressed(Section::whole(&file))? {
        images(content, file)
    } else {
        stream(content, file)
    }
}

/// Imports an archive from a stream. It is spooled to disk first, because its manifest may follow
/// its layers.
pub(crate) fn stream(content: &ContentStore, from: impl Read) -> ImageResult<Vec<Imported>> {
    let mut spool = content.lease(&[])?.temporary_file()?;
    let mut plain = MonitoredReader(decompressed(from)?, SpaceMonitor::new(spool.try_clone()?));
    io::copy(&mut plain, &mut spool)?;
    images(content, spool)
}

fn images(content: &ContentStore, plain: File) -> ImageResult<Vec<Imported>> {
    let archive = Archive::open(plain)?;
    let (mut imported, mut foreign) = (Vec::new(), None);
    for found in archive.images()? {
        match image(content, &archive, &found) {
            Ok(image) => imported.push(image),
            Err(e) if e.failure == ImageFailure::WrongPlatform => foreign = Some(e),
            Err(e) => {
                content.collect();
                return Err(e);
            }
        }
    }
    if imported.is_empty() {
        Err(foreign.unwrap_or_else(|| ImageError::invalid("the archive has no image")))
    } else {
        Ok(imported)
    }
}

fn image(
    content: &ContentStore,
    archive: &Archive,
    found: &ArchivedImage,
) -> ImageResult<Imported> {
    let mut record = Record::new(&found.config)?;
    record.pinned = Some(true);
    let config = record.parsed_config()?;
    if !found.has_listed_platform {
        config.check_platform()?;
    }
    config.check_layer_count(found.layers.len())?;
    let label = |name: &String| {
        let reference = name.parse::<ImageReference>();
        Ok(Label {
            reference: reference.map_err(|e| ImageError::invalid(e.to_string()))?,
            digests: found.digests.clone(),
            auth: None,
        })
    };
    let labels: Vec<_> = found.names.iter().map(label).collect::<ImageResult<_>>()?;
    let lease = content.lease(&record.layers)?;
    for (i, (path, digest)) in found.layers.iter().enumerate() {
        if content.layer(&record.layers[i]).is_dir() {
            continue;
        }
        let add = || -> ImageResult<()> {
            let diff_id = &config.layers()[i];
            if let Some(digest) = digest.as_ref().filter(|digest| *digest != diff_id) {
                Verified::new(archive.read(path)?, digest).finish()?;
            }
            let layers = &record.layers[..=i];
            Ok(content.add_layer(&lease, layers, diff_id, archive.read(path)?)?)
        };
        add().map_err(|e| e.context(format_args!("layer {}", path.display())))?;
    }
    let tagged = labels.iter().map(|label| &label.reference);
    let names = tagged.filter_map(|r| Some(format!("{}:{}", r.name(), r.tag.as_ref()?)));
    let digests = labels.iter().flat_map(|label| {
        let name = label.reference.name();
        label.digests.iter().map(move |d| format!("{name}@{d}"))
    });
    Ok(Imported {
        names: names.collect(),
        digests: digests.collect(),
        record: content.add(&record, &labels)?,
    })
}
