//! Copies of trees into and out of a backup. Every function blocks.

pub(super) mod capture;
pub(super) mod extract;
pub(super) mod system;

use super::{
    index::{self, Content, Line, at},
    progress::Meter,
};
use luthier_env::hex;
use ring::digest::{Context, SHA256};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

const BLOCK_BYTES: usize = 4096;
const BUFFER_BYTES: u64 = 256 << 10;

/// Compares each file of a backup with the size and digest in its index.
pub(super) fn verify(backup: &Path, meter: &mut Meter) -> io::Result<()> {
    let mut item = PathBuf::new();
    index::read(backup, |line| {
        match line {
            Line::Item(next) => {
                item = next.path.as_path().to_owned();
                meter.begin("verifying", &item);
            }
            Line::Entry(entry) if matches!(entry.content, Content::File { .. }) => {
                let name = entry.path.below(&item);
                if describe(&backup.join(&name), meter).map_err(at(&name))? != entry.content {
                    return Err(at(&name)(io::Error::other(
                        "its size or digest differs from the index",
                    )));
                }
            }
            Line::Entry(_) | Line::Summary(_) => {}
        }
        Ok(())
    })?;
    Ok(())
}

/// Returns the size and digest of a file that does not change.
///
/// The digest is the SHA-256 of each block that is not all zeros, after its offset. So holes take
/// no time, and a tool that fills them does not change it.
pub(super) fn describe(path: &Path, meter: &mut Meter) -> io::Result<Content> {
    meter.add_file();
    read_content(path, |bytes| meter.add_bytes(bytes))
}

/// Compares a file with its entry. Progress is reported, but the file is not counted again.
fn has_content(path: &Path, content: &Content, meter: &mut Meter) -> io::Result<bool> {
    Ok(read_content(path, |_| meter.add_bytes(0))? == *content)
}

fn read_content(path: &Path, mut count: impl FnMut(u64)) -> io::Result<Content> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("expected a regular file"));
    }

    let file = File::open(path)?;
    let size = metadata.len();
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; size.min(BUFFER_BYTES) as usize];
    let mut offset = 0;
    while let Some(data) = system::next_data(&file, offset)?.filter(|data| *data < size) {
        offset = data - data % BLOCK_BYTES as u64;
        let part = &mut buffer[..(size - offset).min(BUFFER_BYTES) as usize];
        file.read_exact_at(part, offset)?;
        count(part.len() as u64);

        for block in part.chunks(BLOCK_BYTES) {
            if *block != [0u8; BLOCK_BYTES][..block.len()] {
                digest.update(&offset.to_be_bytes());
                digest.update(block);
            }
            offset += block.len() as u64;
        }
    }
    let digest = hex(digest.finish());
    Ok(Content::File { size, digest })
}

/// Copies `size` bytes, with their holes, into a new file of mode 0600.
fn copy_file(from: &Path, size: u64, to: &Path, meter: &mut Meter) -> io::Result<()> {
    let to = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)?;
    luthier_fstree::copy_data(File::open(from)?, size, to, |bytes| {
        meter.add_bytes(bytes);
        Ok(())
    })
}

#[allow(
    clippy::disallowed_methods,
    reason = "callers sync the whole file system"
)]
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}
