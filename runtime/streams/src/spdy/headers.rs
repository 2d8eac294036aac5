use super::{MAX_HEADER_BLOCK_BYTES, dictionary::dictionary};
use crate::Error;
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

/// Names in lower case with their values; a name may come more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    /// The first value of a name, which is given in lower case.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// All of them, in order.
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

/// Both directions of header compression: one zlib stream each for the life of a connection.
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
            .expect("a fresh zlib stream takes a dictionary");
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
                .expect("deflating cannot fail while there is room");
            if out.len() < out.capacity() {
                return out; // room was left: all is flushed
            }
            out.reserve(256);
        }
    }

    pub(super) fn decode(&mut self, packed: &[u8]) -> Result<Headers, Error> {
        let plain = self.inflate(packed)?;
        let mut rest = plain.as_slice();
        let count = number(&mut rest)?;
        let mut headers = Vec::new();
        for _ in 0..count {
            headers.push((text(&mut rest)?, text(&mut rest)?));
        }
        Ok(Headers(headers))
    }

    fn inflate(&mut self, packed: &[u8]) -> Result<Vec<u8>, Error> {
        let start = self.inflate.total_in();
        let mut out = Vec::with_capacity(1024);
        loop {
            let read = (self.inflate.total_in() - start) as usize;
            let done =
                self.inflate
                    .decompress_vec(&packed[read..], &mut out, FlushDecompress::Sync);
            match done {
                Err(e) if e.needs_dictionary().is_some() => {
                    self.inflate
                        .set_dictionary(&dictionary())
                        .map_err(|_| Error::Headers("another dictionary"))?;
                    continue;
                }
                Err(_) => return Err(Error::Headers("not zlib")),
                Ok(Status::StreamEnd) => return Err(Error::Headers("the zlib stream ended")),
                Ok(_) => {}
            }
            let read = (self.inflate.total_in() - start) as usize;
            if out.len() < out.capacity() {
                return if read == packed.len() {
                    Ok(out)
                } else {
                    Err(Error::Headers("stuck"))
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
        .ok_or(Error::Headers("cut off"))?;
    *rest = after;
    Ok(u32::from_be_bytes(*n) as usize)
}

fn text(rest: &mut &[u8]) -> Result<String, Error> {
    let len = number(rest)?;
    let (text, after) = rest
        .split_at_checked(len)
        .ok_or(Error::Headers("cut off"))?;
    *rest = after;
    String::from_utf8(text.to_vec()).map_err(|_| Error::Headers("not text"))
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
    fn a_small_block_that_unpacks_to_much_is_refused() {
        let mut a = Codec::new();
        let bomb = a.encode(&Headers::from_iter([("x", "0".repeat(1 << 20))]));
        assert!(bomb.len() < 8 << 10);
        assert_eq!(Codec::new().decode(&bomb), Err(Error::Headers("too long")));
    }
}
