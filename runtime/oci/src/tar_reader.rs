//! A reader of tar streams that accepts and rejects what Go's `archive/tar` does, because images
//! are only ever tested against that: V7, USTAR, STAR, GNU and PAX headers, and four forms of
//! sparse files.
//!
//! The tar crate differs from it in what counts as an entry's content, so the two can see
//! different files in one stream. It also reads headers of any size into memory.

mod header;
mod pax;
mod sparse;
#[cfg(test)]
mod tests;

pub(crate) use header::{Header, Kind, Time};
pub(crate) use sparse::{Expanded, Fragment};

use header::{BLOCK_BYTES, Block};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

/// The maximum size of a PAX header, a long name or a sparse map.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// A tar stream. Reading it yields the stored bytes of the current entry, which lack the holes of a
/// sparse file.
pub(crate) struct TarReader<R> {
    source: R,
    /// Discards bytes of `source`.
    skip: fn(&mut R, u64) -> io::Result<()>,
    /// The stored bytes of the current entry that are still to be read.
    remaining: u64,
    /// The bytes between the current entry and the next header.
    padding: usize,
}

impl<R: Read + Seek> TarReader<R> {
    /// Creates a reader that seeks over content. It does not notice that content is truncated.
    pub(crate) fn seeking(source: R) -> Self {
        Self {
            skip: |source, bytes| {
                let bytes = i64::try_from(bytes).map_err(|_| truncated())?;
                source.seek(SeekFrom::Current(bytes)).map(drop)
            },
            ..Self::new(source)
        }
    }

    /// Returns the offset and the length of the current entry's unread bytes.
    pub(crate) fn extent(&mut self) -> io::Result<(u64, u64)> {
        Ok((self.source.stream_position()?, self.remaining))
    }
}

impl<R: Read> TarReader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self {
            source,
            skip: |source, bytes| {
                if io::copy(&mut source.take(bytes), &mut io::sink())? < bytes {
                    return Err(truncated());
                }
                Ok(())
            },
            remaining: 0,
            padding: 0,
        }
    }

    /// Advances to the next entry, and returns its header with all extensions applied.
    pub(crate) fn next_entry(&mut self) -> io::Result<Option<Header>> {
        let mut records = pax::Records::default();
        let mut long_name = Vec::new();
        let mut long_link = Vec::new();

        while let Some(block) = self.next_block()? {
            let mut header = block.parse()?;
            self.begin_content(&header)?;

            match block.type_flag() {
                b'x' => records = pax::parse(&self.extension()?)?,
                b'L' => long_name = header::until_nul(&self.extension()?).to_vec(),
                b'K' => long_link = header::until_nul(&self.extension()?).to_vec(),
                b'g' => {
                    // Its records apply to no other entry
                    pax::parse(&self.extension()?)?;
                    return Ok(Some(header));
                }
                flag => {
                    pax::apply(&records, &mut header)?;
                    if !long_name.is_empty() {
                        header.path = long_name;
                    }
                    if !long_link.is_empty() {
                        header.link = long_link;
                    }
                    // The oldest format marks a directory only by a trailing slash
                    if flag == 0 && header.path.ends_with(b"/") {
                        header.kind = Kind::Directory;
                    }

                    self.begin_content(&header)?;
                    sparse::read_map(self, &block, &records, &mut header)?;
                    return Ok(Some(header));
                }
            }
        }
        Ok(None)
    }

    /// Returns the next header, or `None` at the end of the archive. The padding of the last entry
    /// and either block of the trailer may be missing.
    fn next_block(&mut self) -> io::Result<Option<Block>> {
        (self.skip)(&mut self.source, std::mem::take(&mut self.remaining))?;
        let padding = std::mem::take(&mut self.padding);
        if self.fill(&mut [0; BLOCK_BYTES][..padding])? < padding {
            return Ok(None);
        }

        match self.raw_block()? {
            Some(block) if !block.is_zero() => Ok(Some(block)),
            Some(_) if self.raw_block()?.is_some_and(|next| !next.is_zero()) => {
                Err(malformed("a header follows a block of zeros"))
            }
            _ => Ok(None),
        }
    }

    fn raw_block(&mut self) -> io::Result<Option<Block>> {
        let mut block = [0; BLOCK_BYTES];
        match self.fill(&mut block)? {
            0 => Ok(None),
            BLOCK_BYTES => Ok(Some(Block(block))),
            _ => Err(truncated()),
        }
    }

    /// Reads from the source until `buffer` is full or the source ends.
    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.source.read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(filled)
    }

    fn begin_content(&mut self, header: &Header) -> io::Result<()> {
        self.remaining = if header.kind.has_content() {
            u64::try_from(header.size).map_err(|_| malformed("the size is negative"))?
        } else {
            0
        };
        self.padding = (self.remaining.wrapping_neg() % BLOCK_BYTES as u64) as usize;
        Ok(())
    }

    /// Reads the content of an entry that extends the header of the next one.
    fn extension(&mut self) -> io::Result<Vec<u8>> {
        if self.remaining > MAX_HEADER_BYTES {
            return Err(oversized());
        }
        let mut content = Vec::new();
        self.read_to_end(&mut content)?;
        Ok(content)
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        match self.source.read(&mut buffer[..wanted])? {
            0 => Err(truncated()),
            bytes => {
                self.remaining -= bytes as u64;
                Ok(bytes)
            }
        }
    }
}

fn malformed(why: impl std::fmt::Display) -> io::Error {
    let why = format!("malformed tar header: {why}");
    io::Error::new(ErrorKind::InvalidData, why)
}

fn oversized() -> io::Error {
    let why = format!("a tar header is over {MAX_HEADER_BYTES} bytes");
    io::Error::new(ErrorKind::InvalidData, why)
}

fn truncated() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the tar stream is truncated")
}
