//! Compresses a tar file that holds the binary, with settings that suit each of its sections.
//!
//! Each part is a stream of its own. The xz format allows several in one file, and decodes them to
//! their concatenation.

use super::tree::{Tree, XZ_OPTIONS};
use crate::{Outcome, process::succeed};
use std::{fs::File, ops::Range, path::Path, process::Command};

/// The content of each entry of a tar file starts at a multiple of this.
const TAR_BLOCK_BYTES: usize = 512;

/// The sections that are tables and not code, each with the options of xz for its records.
const TABLES: [(&str, &str); 5] = [
    (".gcc_except_table", "--lzma2=pb=0,lc=1"),
    // Pairs of 32-bit offsets, which mostly ascend.
    (".eh_frame_hdr", "--delta=dist=8 --lzma2=pb=3,lp=3,lc=1"),
    (".eh_frame", "--lzma2=pb=2,lp=2,lc=0,nice=273"),
    // Pointers.
    (".data.rel.ro", "--lzma2=pb=3,lp=3,lc=1"),
    (".got", "--lzma2=pb=3,lp=3,lc=1"),
];

/// A range of bytes, and the options of xz for it.
type Part = (Range<usize>, &'static str);

/// Writes `tar` to `file` in the xz format. `sections` is the output of
/// `readelf --wide --section-headers` for `binary`.
pub(super) fn write(
    file: &Path,
    tar: &[u8],
    binary: &[u8],
    sections: &str,
    scratch: &Path,
) -> Outcome {
    let mut blocks = (0..tar.len()).step_by(TAR_BLOCK_BYTES);
    let binary_start = blocks.find(|&at| tar[at..].starts_with(binary));
    let binary_start = binary_start.ok_or("the tar file lacks the binary")?;

    let output = File::create(file).map_err(|e| format!("{}: {e}", file.display()))?;
    let inputs = Tree::create(scratch.join("parts"))?;
    for (range, options) in parts(tar.len(), binary_start, sections) {
        inputs.add("part", &tar[range])?;

        // The copies of the descriptor share one position, so each stream follows the last.
        let stdout = output.try_clone().map_err(|e| e.to_string())?;
        let mut xz = Command::new("xz");
        xz.arg("--stdout").arg(inputs.path().join("part"));
        succeed(xz.env("XZ_OPT", options).stdout(stdout))?;
    }
    Ok(())
}

/// Divides `length` bytes, among which the binary begins at `binary_start`, into adjoining parts.
fn parts(length: usize, binary_start: usize, sections: &str) -> Vec<Part> {
    let mut tables = Vec::from_iter(sections.lines().filter_map(table));
    tables.sort_by_key(|(range, _)| range.start);

    let mut parts = Vec::new();
    let mut position = 0;
    for (range, options) in tables {
        let start = binary_start + range.start;
        parts.push((position..start, XZ_OPTIONS));
        position = binary_start + range.end;
        parts.push((start..position, options));
    }
    parts.push((position..length, XZ_OPTIONS));

    parts.retain(|(range, _)| !range.is_empty());
    parts
}

/// Returns the part of the binary that a line of readelf describes, if it is one of [`TABLES`].
fn table(line: &str) -> Option<Part> {
    let (_number, columns) = line.split_once(']')?;
    let columns = Vec::from_iter(columns.split_whitespace());
    let [name, _kind, _address, offset, size, ..] = columns[..] else {
        return None;
    };

    let (_, options) = TABLES.into_iter().find(|(table, _)| *table == name)?;
    let offset = usize::from_str_radix(offset, 16).ok()?;
    let size = usize::from_str_radix(size, 16).ok()?;
    Some((offset..offset + size, options))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_every_byte_once_and_set_the_tables_apart() {
        let sections = "
  [Nr] Name              Type            Address          Off    Size   ES Flg Lk Inf Al
  [ 0]                   NULL            0000000000000000 000000 000000 00      0   0  0
  [ 1] .got              PROGBITS        0000000000002080 000080 000008 00  WA  0   0  8
  [ 2] .eh_frame_hdr     PROGBITS        0000000000000010 000010 000010 00   A  0   0  4
  [ 3] .eh_frame         PROGBITS        0000000000000020 000020 000020 00   A  0   0  8
  [ 4] .text             PROGBITS        0000000000001040 000040 000040 00  AX  0   0 64
  [ 5] .got.plt          PROGBITS        0000000000002088 000088 000008 00  WA  0   0  8";
        let [_, header, frames, _, got] = TABLES.map(|(_, options)| options);

        let expected = [
            (0..0x210, XZ_OPTIONS),
            (0x210..0x220, header),
            (0x220..0x240, frames),
            (0x240..0x280, XZ_OPTIONS),
            (0x280..0x288, got),
            (0x288..0x400, XZ_OPTIONS),
        ];
        assert_eq!(parts(0x400, 0x200, sections), expected);
        assert_eq!(parts(0x400, 0x200, ""), [(0..0x400, XZ_OPTIONS)]);
    }
}
