//! Decompression by magic number, as containerd does it: media types are often wrong.

use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};

const MAGIC_BYTES: u64 = 6;

#[derive(PartialEq)]
enum Format {
    Plain,
    Gzip,
    Zstd,
    Unsupported(&'static str),
}

fn sniff(from: impl Read) -> io::Result<(Format, Vec<u8>)> {
    let mut magic = Vec::new();
    from.take(MAGIC_BYTES).read_to_end(&mut magic)?;
    let format = match magic[..] {
        [0x1f, 0x8b, 8, ..] => Format::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Format::Zstd,
        [0xfd, b'7', b'z', b'X', b'Z', 0] => Format::Unsupported("xz"),
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A'] => Format::Unsupported("bzip2"),
        _ => Format::Plain,
    };
    Ok((format, magic))
}

pub(crate) fn is_compressed(from: impl Read) -> io::Result<bool> {
    Ok(sniff(from)?.0 != Format::Plain)
}

/// Returns the content of a plain, gzip or zstd stream.
pub(crate) fn decompressed<'a>(mut from: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let (format, magic) = sniff(&mut from)?;
    let source = BufReader::with_capacity(128 << 10, io::Cursor::new(magic).chain(from));
    Ok(match format {
        Format::Plain => Box::new(source),
        Format::Gzip => Box::new(BufReader::with_capacity(
            128 << 10,
            flate2::bufread::MultiGzDecoder::new(source),
        )),
        Format::Zstd => Box::new(Zstd {
            source,
            frame: FrameDecoder::new(),
        }),
        Format::Unsupported(name) => {
            let why = format!("{name} compression is not supported: use gzip or zstd");
            return Err(io::Error::new(ErrorKind::Unsupported, why));
        }
    })
}

/// A sequence of zstd frames (RFC 8878, 3.1); ruzstd's own reader stops after the first.
struct Zstd<R> {
    source: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let invalid = |e| io::Error::new(ErrorKind::InvalidData, format!("zstd: {e}"));
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                (self.frame.decode_blocks(&mut self.source, one)).map_err(invalid)?;
                continue;
            }
            if self.source.fill_buf()?.is_empty() {
                return Ok(0);
            }
            match self.frame.reset(&mut self.source) {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut skipped = (&mut self.source).take(length.into());
                    if io::copy(&mut skipped, &mut io::sink())? < length.into() {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                }
                other => other.map_err(invalid)?,
            }
        }
        self.frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        decompressed(bytes)?.read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn zstd_frames_are_concatenated_and_skippable_frames_skipped() {
        let frame = |data: &[u8]| compress_to_vec(data, CompressionLevel::Fastest);
        let skippable = b"\x5e\x2a\x4d\x18\x03\0\0\0abc".to_vec();
        let long = b"0123456789".repeat(40_000);
        let stream = [
            skippable.clone(),
            frame(&long),
            skippable.clone(),
            frame(b""),
            frame(b"end"),
            skippable,
        ]
        .concat();
        assert_eq!(read(&stream).unwrap(), [&long[..], b"end"].concat());
        for cut in [1, 14] {
            assert!(read(&stream[..stream.len() - cut]).is_err());
        }
    }

    #[test]
    fn xz_is_refused_by_name() {
        let refused = read(b"\xfd7zXZ\0rest").unwrap_err();
        assert!(refused.to_string().starts_with("xz compression"));
    }
}
