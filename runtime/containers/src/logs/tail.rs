//! Finds the start of a log's last lines. A line can consist of many entries.
//!
//! Source: `k8s.io/cri-client/pkg/logs/tail.go`.

use super::filter::Entry;
use std::{fs::File, io, os::unix::fs::FileExt};

const BLOCK_BYTES: u64 = 64 << 10;
/// More than the time, the stream and the tag of an entry take.
const MAX_HEAD_BYTES: u64 = 128;

/// The last lines of a log, which grow entry by entry towards its start.
pub(super) struct Tail {
    missing_lines: u64,
    is_empty: bool,
    is_complete: bool,
}

impl Tail {
    pub(super) fn new(lines: u64) -> Self {
        Self {
            missing_lines: lines,
            is_empty: true,
            is_complete: lines == 0,
        }
    }

    /// Returns whether no earlier entry belongs to the tail.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Adds the entries before `end`, and returns the offset of the first that was added.
    pub(super) fn extend_in_file(&mut self, file: &File, end: u64) -> io::Result<u64> {
        let mut from = end;
        let mut block_end = end;
        while block_end > 0 && !self.is_complete {
            // The block includes the head of an entry that starts at its end.
            let start = block_end.saturating_sub(BLOCK_BYTES);
            let mut block = vec![0; (end.min(block_end + MAX_HEAD_BYTES) - start) as usize];
            file.read_exact_at(&mut block, start)?;

            // An entry at the very start of any other block is found with the next one.
            let lowest = usize::from(start > 0);
            let highest = (block_end.min(end - 1) - start) as usize;
            if let Some(at) = self.extend(&block, lowest..highest + 1) {
                from = start + at as u64;
            }
            block_end = start;
        }
        Ok(from)
    }

    /// Adds the entries of a whole log, and returns the offset of the first that was added.
    pub(super) fn extend_in_memory(&mut self, log: &[u8]) -> usize {
        self.extend(log, 0..log.len()).unwrap_or(log.len())
    }

    /// Adds the entries that start at `offsets`, and returns the offset of the first that was added.
    fn extend(&mut self, block: &[u8], offsets: std::ops::Range<usize>) -> Option<usize> {
        let starts = offsets
            .rev()
            .filter(|at| *at == 0 || block[at - 1] == b'\n');
        starts.take_while(|at| self.add(&block[*at..])).last()
    }

    /// Adds the entry at the start of `text` if it belongs to the tail, and returns whether it does.
    fn add(&mut self, text: &[u8]) -> bool {
        let head = &text[..text.len().min(MAX_HEAD_BYTES as usize)];
        let is_partial = Entry::parse(head).is_some_and(|entry| entry.is_partial);
        if self.is_empty || !is_partial {
            let Some(missing) = self.missing_lines.checked_sub(1) else {
                self.is_complete = true;
                return false;
            };
            self.missing_lines = missing;
        }
        self.is_empty = false;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn entry_at_any_distance_from_a_block_boundary_is_counted_once() {
        let head = "t stdout F a\nt stdout P b\nt stdout F ";
        for filler in BLOCK_BYTES as usize - 40..BLOCK_BYTES as usize + 2 {
            let log = format!("{head}{}\n", "x".repeat(filler));
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(log.as_bytes()).unwrap();
            for (lines, offset) in [(1, 13), (2, 0), (3, 0)] {
                let found = Tail::new(lines).extend_in_file(&file, log.len() as u64);
                assert_eq!(found.unwrap(), offset, "{filler} bytes, {lines} lines");
            }
        }
    }
}
