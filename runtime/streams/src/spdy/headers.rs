//! SPDY header blocks and their zlib compression.

use super::{MAX_HEADER_BLOCK_BYTES, dictionary::dictionary};
use crate::Error;
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

/// A list of headers with lowercase names. A name may occur more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    /// Returns the first value of the header `name`, which must be lowercase.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// Iterates over all names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(n, v)| (n.as_str(), v.as_str()))
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(all: I) -> Self {
        let lower = |n: N| n.into().to_ascii_lowercase();
        Self(all.into_iter().map(|(n, v)| (lower(n), v.into())).collect())
    }
}

/// The header compression state: one zlib stream per direction, for the lifetime of a connection.
#[derive(Debug)]
pub(super) struct Codec {
    inflate: Decompress,
    deflate: Compress,
}

impl Codec {
    pub(super) fn new() -> Self {
        let mut deflate = Compress::new(Compression::default(), true);
        deflate
            .set_dictionary(&dictionary())
            .expect("a fresh zlib stream accepts a dictionary");
        Self {
            inflate: Decompress::new(true),
            deflate,
        }
    }

    pub(super) fn encode(&mut self, headers: &Headers) -> Vec<u8> {
        let mut plain = Vec::new();
        plain.extend_from_slice(&(headers.0.len() as u32).to_be_bytes());
        for text in headers.0.iter().flat_map(|(n, v)| [n, v]) {
            plain.extend_from_slice(&(text.len() as u32).to_be_bytes());
            plain.extend_from_slice(text.as_bytes());
        }
        let mut out = Vec::with_capacity(plain.len() + 64);
        let before = self.deflate.total_in();
        loop {
            let read = (self.deflate.total_in() - before) as usize;
            self.deflate
                .compress_vec(&plain[read..], &mut out, FlushCompress::Sync)
                .expect("deflating cannot fail while the buffer has capacity");
            if out.len() < out.capacity() {
                return out; // spare capacity means that everything was flushed
            }
            out.reserve(256);
        }
    }

    pub(super) fn decode(&mut self, compressed: &[u8]) -> Result<Headers, Error> {
        let plain = self.inflate(compressed)?;
        let mut rest = plain.as_slice();
        let count = number(&mut rest)?;
        let mut headers = Vec::new();
        for _ in 0..count {
            headers.push((text(&mut rest)?, text(&mut rest)?));
        }
        Ok(Headers(headers))
    }

    fn inflate(&mut self, compressed: &[u8]) -> Result<Vec<u8>, Error> {
        let start = self.inflate.total_in();
        let mut out = Vec::with_capacity(1024);
        loop {
            let read = (self.inflate.total_in() - start) as usize;
            let done =
                self.inflate
                    .decompress_vec(&compressed[read..], &mut out, FlushDecompress::Sync);
            match done {
                Err(e) if e.needs_dictionary().is_some() => {
                    self.inflate
                        .set_dictionary(&dictionary())
                        .map_err(|_| Error::Headers("unknown zlib dictionary"))?;
                    continue;
                }
                Err(_) => return Err(Error::Headers("invalid zlib data")),
                Ok(Status::StreamEnd) => return Err(Error::Headers("the zlib stream ended")),
                Ok(_) => {}
            }
            let read = (self.inflate.total_in() - start) as usize;
            if out.len() < out.capacity() {
                return if read == compressed.len() {
                    Ok(out)
                } else {
                    Err(Error::Headers("decompression made no progress"))
                };
            }
            if out.len() >= MAX_HEADER_BLOCK_BYTES {
                return Err(Error::Headers("too long"));
            }
            out.reserve(out.len());
        }
    }
}

fn number(rest: &mut &[u8]) -> Result<usize, Error> {
    let (n, after) = rest
        .split_first_chunk::<4>()
        .ok_or(Error::Headers("truncated block"))?;
    *rest = after;
    Ok(u32::from_be_bytes(*n) as usize)
}

fn text(rest: &mut &[u8]) -> Result<String, Error> {
    let len = number(rest)?;
    let (text, after) = rest
        .split_at_checked(len)
        .ok_or(Error::Headers("truncated block"))?;
    *rest = after;
    String::from_utf8(text.to_vec()).map_err(|_| Error::Headers("invalid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_share_one_zlib_stream_for_each_direction() {
        let (mut a, mut b) = (Codec::new(), Codec::new());
        let long = "x".repeat(5000);
        for headers in [
            Headers::from_iter([("StreamType", "error"), ("port", "80")]),
            Headers::default(),
            Headers::from_iter([("streamtype", long.as_str())]),
            Headers::from_iter([("streamtype", "data"), ("port", "80")]),
        ] {
            assert_eq!(b.decode(&a.encode(&headers)).unwrap(), headers);
        }
    }

    #[test]
    fn block_that_decompresses_beyond_the_limit_is_rejected() {
        let mut a = Codec::new();
        let bomb = a.encode(&Headers::from_iter([("x", "0".repeat(1 << 20))]));
        assert!(bomb.len() < 8 << 10);
        assert_eq!(Codec::new().decode(&bomb), Err(Error::Headers("too long")));
    }
}
