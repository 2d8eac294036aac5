//! Sparse files (GNU tar, "Storing Sparse Files"): the old GNU form, and PAX 0.0, 0.1 and 1.0.

use super::{
    Header, MAX_HEADER_BYTES, TarReader,
    header::{BLOCK_BYTES, Block, Format},
    malformed, oversized,
    pax::{Records, decimal},
    truncated,
};
use std::{
    io::{self, Read},
    ops::Range,
};

const MAX_MAP_BLOCKS: usize = MAX_HEADER_BYTES as usize / BLOCK_BYTES;
/// The width of an offset or a length in the old GNU form.
const FIELD_BYTES: usize = 12;

/// A range of a sparse file whose bytes are in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fragment {
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// A reader of a sparse file's content, with zeros for its holes.
pub(crate) struct Expanded<'a, R> {
    stored: R,
    /// The fragments that end after `position`.
    fragments: &'a [Fragment],
    position: u64,
    size: u64,
}

impl<'a, R> Expanded<'a, R> {
    pub(crate) fn new(stored: R, fragments: &'a [Fragment], size: u64) -> Self {
        Self {
            stored,
            fragments,
            position: 0,
            size,
        }
    }
}

impl<R: Read> Read for Expanded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let [first, rest @ ..] = self.fragments
            && first.offset + first.length <= self.position
        {
            self.fragments = rest;
        }

        let (is_stored, end) = match self.fragments.first() {
            Some(next) if next.offset <= self.position => (true, next.offset + next.length),
            Some(next) => (false, next.offset),
            None => (false, self.size),
        };
        let bytes = (end - self.position).min(buffer.len() as u64) as usize;
        if is_stored {
            self.stored.read_exact(&mut buffer[..bytes])?;
        } else {
            buffer[..bytes].fill(0);
        }

        self.position += bytes as u64;
        Ok(bytes)
    }
}

/// Sets the real name, size and fragments of `header` if it is that of a sparse file. `reader` is
/// just after `block`, and then at the first fragment.
pub(super) fn read_map<R: Read>(
    reader: &mut TarReader<R>,
    block: &Block,
    records: &Records,
    header: &mut Header,
) -> io::Result<()> {
    let numbers = if block.type_flag() == b'S' {
        header.size = block.number("real size", 483..495)?;
        gnu_map(reader, block)?
    } else {
        let major = records.get("GNU.sparse.major");
        let numbers = match (major, records.get("GNU.sparse.minor")) {
            (Some(b"1"), Some(b"0")) => map_in_content(reader)?,
            (Some(b"0"), Some(b"0" | b"1")) => map_in_records(records)?,
            (None, None) if records.get("GNU.sparse.map").is_some() => map_in_records(records)?,
            // A file of an unknown version is read as it is stored
            _ => return Ok(()),
        };

        if let Some(path) = records.get("GNU.sparse.name") {
            header.path = path.to_vec();
        }
        let size = match records.number("GNU.sparse.size")? {
            None => records.number("GNU.sparse.realsize")?,
            size => size,
        };
        header.size = size.unwrap_or(header.size);
        numbers
    };

    let checked = fragments(&numbers, header.size, reader.remaining);
    let checked = checked.filter(|_| header.kind.has_content());
    header.fragments = Some(checked.ok_or_else(invalid_map)?);
    Ok(())
}

/// Pairs offsets and lengths. They must ascend, lie within `size`, and cover `stored` bytes.
fn fragments(numbers: &[i64], size: i64, stored: u64) -> Option<Vec<Fragment>> {
    let size = u64::try_from(size).ok()?;
    let mut fragments = Vec::new();
    let mut end = 0;

    for pair in numbers.chunks_exact(2) {
        let offset = u64::try_from(pair[0]).ok()?;
        let length = u64::try_from(pair[1]).ok()?;
        if offset < end || offset + length > size {
            return None;
        }
        end = offset + length;
        fragments.push(Fragment { offset, length });
    }

    let total: u64 = fragments.iter().map(|fragment| fragment.length).sum();
    (total == stored).then_some(fragments)
}

/// Reads the map in a GNU header, and in the blocks that continue it.
fn gnu_map<R: Read>(reader: &mut TarReader<R>, header: &Block) -> io::Result<Vec<i64>> {
    if header.format() != Format::Gnu {
        return Err(malformed("a GNU sparse file has no GNU header"));
    }

    let mut numbers = Vec::new();
    let mut continues = gnu_entries(header, 386..482, &mut numbers)?;
    for _ in 0..MAX_MAP_BLOCKS {
        if !continues {
            return Ok(numbers);
        }
        let block = reader.raw_block()?.ok_or_else(truncated)?;
        continues = gnu_entries(&block, 0..504, &mut numbers)?;
    }
    Err(oversized())
}

/// Appends the offsets and lengths in `range`, and returns whether another block follows.
fn gnu_entries(block: &Block, range: Range<usize>, numbers: &mut Vec<i64>) -> io::Result<bool> {
    let continues = block.0[range.end] != 0;
    let entries = range.step_by(2 * FIELD_BYTES);
    for entry in entries.take_while(|entry| block.0[*entry] != 0) {
        for field in [entry, entry + FIELD_BYTES] {
            numbers.push(block.number("sparse map", field..field + FIELD_BYTES)?);
        }
    }
    Ok(continues)
}

/// Reads the map of version 0.0 or 0.1.
fn map_in_records(records: &Records) -> io::Result<Vec<i64>> {
    let lists = records.get("GNU.sparse.map").into_iter();
    let words = lists.flat_map(|list| list.split(|byte| *byte == b','));
    let numbers: Option<Vec<_>> = words.map(decimal).collect();

    let count = records.number("GNU.sparse.numblocks")?;
    let expected = count.and_then(|count| usize::try_from(count).ok()?.checked_mul(2));
    let numbers = numbers.filter(|numbers| Some(numbers.len()) == expected);
    numbers.ok_or_else(invalid_map)
}

/// Reads the map of version 1.0: a count and then the numbers, one a line, in whole blocks.
fn map_in_content(content: &mut impl Read) -> io::Result<Vec<i64>> {
    let mut numbers = Vec::new();
    let mut line = Vec::new();

    for _ in 0..MAX_MAP_BLOCKS {
        let mut block = [0; BLOCK_BYTES];
        content.read_exact(&mut block).map_err(|_| invalid_map())?;
        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            let number = decimal(&std::mem::take(&mut line)).filter(|number| *number >= 0);
            numbers.push(number.ok_or_else(invalid_map)?);
            if numbers.len() as i64 - 1 == numbers[0].saturating_mul(2) {
                return Ok(numbers.split_off(1));
            }
        }
    }
    Err(oversized())
}

fn invalid_map() -> io::Error {
    malformed("the sparse map does not fit the file")
}
