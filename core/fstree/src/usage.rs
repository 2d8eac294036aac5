//! The storage that a tree takes, as du(1) counts it.

use crate::{
    amount::Usage,
    event::{Entry, Event, Next},
    walk::{MAX_DEPTH, Resume, Walk},
};
use nix::sys::statvfs::fstatvfs;
use std::{collections::BTreeSet, io, path::Path};

/// The maximum number of files with several names that are remembered.
const MAX_LINKED_FILES: usize = 1 << 18;

/// Returns the storage allocated below `root`, and stops once that exceeds `limit_bytes`.
///
/// A missing directory uses none. A tree that is [too deep](Event::TooDeep) is charged with all
/// that its file system holds, so that depth hides nothing from a limit.
///
/// # Errors
/// Returns any file system error.
pub fn usage(root: &Path, limit_bytes: u64) -> io::Result<Usage> {
    usage_within(root, limit_bytes, MAX_DEPTH)
}

pub(crate) fn usage_within(root: &Path, limit_bytes: u64, max_depth: usize) -> io::Result<Usage> {
    let mut sum = Usage::default();
    let mut linked = BTreeSet::new();
    let walked = Walk::new(Resume::AfterEntry, max_depth).run(root, |event| {
        match event {
            Event::Found(entry) => sum = sum + of_entry(entry, &mut linked)?,
            Event::TooDeep(entry) => {
                let disk = fstatvfs(entry.parent())?;
                let blocks = disk.blocks().saturating_sub(disk.blocks_free());
                let inodes = disk.files().saturating_sub(disk.files_free());
                sum.bytes = sum.bytes.max(blocks.saturating_mul(disk.fragment_size()));
                sum.inodes = sum.inodes.max(inodes);
                return Ok(Next::Stop);
            }
            Event::Left(_) | Event::Lost => {}
        }
        if sum.bytes > limit_bytes {
            return Ok(Next::Stop);
        }
        Ok(Next::Continue)
    });

    match walked {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(sum),
    }
}

/// Returns what an entry adds. `linked` has the inodes with several names that are counted already.
fn of_entry(entry: Entry<'_>, linked: &mut BTreeSet<(u64, u64)>) -> io::Result<Usage> {
    let Some(stat) = entry.stat()? else {
        return Ok(Usage::default());
    };
    let mut bytes = stat.st_blocks as u64 * 512;

    if !entry.is_dir() && stat.st_nlink > 1 {
        let identity = (stat.st_dev, stat.st_ino);
        if linked.contains(&identity) {
            return Ok(Usage::default());
        }
        if linked.len() < MAX_LINKED_FILES {
            linked.insert(identity);
        } else {
            #[allow(clippy::useless_conversion, reason = "it has 32 bits on aarch64")]
            let names = u64::from(stat.st_nlink);
            bytes = bytes.div_ceil(names);
        }
    }
    Ok(Usage { bytes, inodes: 1 })
}
