//! Finds and reads the files of a manifests folder.

use super::parse::{Manifest, has_manifest_extension, parse};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const MAX_FILE_BYTES: u64 = 64 << 20;

/// The files to apply, and the files and folders that cannot be read, with the cause.
pub(super) type Listing = BTreeMap<PathBuf, Result<Stamp, String>>;

/// The metadata that changes with a file. Unlike its modification time, `cp -p` cannot keep it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    bytes: u64,
    changed_at: (i64, i64),
}

/// Lists a folder and its subfolders, following links. One that does not exist is empty.
pub(super) fn list(root: &Path) -> Listing {
    let (mut listing, mut seen) = (Listing::new(), BTreeSet::new());
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        match entries(&folder, &mut seen) {
            Ok(entries) => {
                for path in entries {
                    if path.is_dir() {
                        folders.push(path);
                    } else if has_manifest_extension(&path) {
                        let stamp = stamp(&path).map_err(unreadable);
                        listing.insert(path, stamp);
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => drop(listing.insert(folder, Err(unreadable(error)))),
        }
    }
    listing
}

/// Returns the entries that are neither hidden nor skipped; none if links have led here before.
fn entries(folder: &Path, seen: &mut BTreeSet<PathBuf>) -> io::Result<Vec<PathBuf>> {
    if !seen.insert(folder.canonicalize()?) {
        return Ok(vec![]);
    }
    let names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<BTreeSet<_>>>()?;
    let kept = names.iter().filter(|name| {
        let mut marker = (*name).clone();
        marker.push(".skip");
        !name.as_encoded_bytes().starts_with(b".") && !names.contains(&marker)
    });
    Ok(kept.map(|name| folder.join(name)).collect())
}

fn stamp(path: &Path) -> io::Result<Stamp> {
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(Stamp {
        inode: metadata.ino(),
        bytes: metadata.len(),
        changed_at: (metadata.ctime(), metadata.ctime_nsec()),
    })
}

/// Returns the objects of a file.
pub(super) fn read(path: &Path) -> Result<Vec<Manifest>, String> {
    let mut bytes = vec![];
    let file = fs::File::open(path).map_err(unreadable)?;
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(format!(
            "it is larger than {} MiB; split it",
            MAX_FILE_BYTES >> 20
        ));
    }
    let text = luthier_env::decode_text(&bytes).map_err(unreadable)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // Further lines of an error quote the file, which may hold Secrets.
    parse(&name, &text).map_err(|error| error.lines().next().unwrap_or_default().to_owned())
}

fn unreadable(error: io::Error) -> String {
    format!("cannot read it: {error}")
}
