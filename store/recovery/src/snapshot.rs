//! The snapshot file format, which `etcdctl snapshot save` also gets from Luthier's etcd server.
//!
//! A file consists of a magic number, the length-prefixed chunks of the store's
//! [`Backup`](luthier_store::Backup), a zero length, zero padding to a multiple of 512 bytes, and
//! the SHA-256 of everything before it, which etcdctl expects.

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, Stream, StreamExt};
use luthier_env::Env;
use luthier_store::{Error, ErrorKind, Result};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use std::io::{self, Read};

const MAGIC: &[u8; 8] = b"LUTHSNAP";
/// etcdctl detects the checksum by the file being 32 bytes longer than a multiple of this.
const SECTOR_BYTES: usize = 512;

/// Encodes the chunks of a backup as a snapshot file. The stream ends at the first error.
pub fn write<S: Stream<Item = Result<Bytes>> + Send + Unpin>(
    env: &Env,
    chunks: S,
) -> impl Stream<Item = Result<Bytes>> + Send + use<S> {
    let begin = Some((env.clone(), chunks, Checksummed::new(())));
    stream::try_unfold(begin, |rest| async move {
        let Some((env, mut chunks, mut written)) = rest else {
            return Ok(None);
        };
        let chunk = chunks.next().await.transpose()?;
        let more = chunk.is_some();
        let framed = env
            .background(move || (written.frame(chunk), written))
            .await;
        let (part, written) =
            framed.map_err(|e| Error::new(ErrorKind::Unavailable, "save").with_source(e))?;
        Ok(Some((part, more.then_some((env, chunks, written)))))
    })
}

/// Decodes a snapshot file into the chunks of a backup.
///
/// Pass them to `State::load`, which needs the `journal` feature of `luthier-store`.
///
/// # Errors
/// The last item is a [`Corrupt`](ErrorKind::Corrupt) error if the file is truncated, modified or
/// unreadable.
///
/// ```
/// use luthier_store::ErrorKind;
/// use luthier_store_recovery::snapshot;
///
/// let error = snapshot::read(&b"not a snapshot"[..]).next().unwrap().unwrap_err();
/// assert_eq!(error.kind(), &ErrorKind::Corrupt);
/// ```
pub fn read(file: impl Read) -> impl Iterator<Item = Result<Bytes>> {
    let mut file = Some(Checksummed::new(file));
    std::iter::from_fn(move || {
        let next = file.as_mut()?.chunk().transpose();
        if !matches!(next, Some(Ok(_))) {
            file = None;
        }
        Some(next?.map_err(|e| {
            Error::new(ErrorKind::Corrupt, "restore")
                .with_subject("the snapshot")
                .with_source(e)
        }))
    })
}

/// Returns whether `file` begins as a snapshot does. It reads only the magic number.
pub fn has_magic(mut file: impl Read) -> bool {
    let mut start = [0; MAGIC.len()];
    file.read_exact(&mut start).is_ok() && start == *MAGIC
}

/// A file with the running SHA-256 and length of the bytes processed so far.
struct Checksummed<R> {
    file: R,
    sum: Context,
    length: usize,
}

impl<R> Checksummed<R> {
    fn new(file: R) -> Self {
        Self {
            file,
            sum: Context::new(&SHA256),
            length: 0,
        }
    }

    /// Encodes the next chunk, or the trailer if `chunk` is `None`.
    fn frame(&mut self, chunk: Option<Bytes>) -> Bytes {
        let mut part = BytesMut::new();
        if self.length == 0 {
            part.put_slice(MAGIC);
        }
        let data = chunk.as_deref().unwrap_or_default();
        part.put_u32(data.len() as u32);
        part.put_slice(data);
        self.length += part.len();
        if chunk.is_none() {
            part.put_bytes(0, self.length.next_multiple_of(SECTOR_BYTES) - self.length);
        }
        self.sum.update(&part);
        if chunk.is_none() {
            part.put_slice(self.sum.clone().finish().as_ref());
        }
        part.freeze()
    }
}

impl<R: Read> Checksummed<R> {
    fn take(&mut self, length: usize) -> io::Result<Bytes> {
        let mut part = vec![];
        let read = (&mut self.file)
            .take(length as u64)
            .read_to_end(&mut part)?;
        if read < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.sum.update(&part);
        self.length += length;
        Ok(part.into())
    }

    fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        if self.length == 0 && self.take(MAGIC.len())? != MAGIC[..] {
            return Err(invalid("wrong magic number: not a Luthier snapshot"));
        }
        let length = self.take(4)?;
        let length = u32::from_be_bytes(length[..].try_into().expect("four bytes were read"));
        if length > 0 {
            return self.take(length as usize).map(Some);
        }
        self.take(self.length.next_multiple_of(SECTOR_BYTES) - self.length)?;
        let sum = self.sum.clone().finish();
        if self.take(SHA256_OUTPUT_LEN)? != sum.as_ref() {
            return Err(invalid("checksum mismatch"));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn file(chunks: &[&'static [u8]]) -> Vec<u8> {
        let chunks: Vec<_> = chunks.iter().map(|p| Ok(Bytes::from_static(p))).collect();
        let parts: Vec<_> = write(&Env::simulated(1), Box::pin(stream::iter(chunks)))
            .collect()
            .await;
        let parts: Result<Vec<_>> = parts.into_iter().collect();
        parts.expect("no chunk is an error").concat()
    }

    #[tokio::test]
    async fn snapshot_round_trips_and_corruption_is_detected() {
        let long: &[u8] = &[7; 2000];
        let cases: [&[&[u8]]; 3] = [&[], &[b"one"], &[b"one", long, b"two"]];
        for chunks in cases {
            let file = file(chunks).await;
            assert_eq!(
                file.len() % SECTOR_BYTES,
                SHA256_OUTPUT_LEN,
                "etcdctl detects the checksum by this length"
            );
            let again: Result<Vec<_>> = read(&file[..]).collect();
            assert_eq!(again.expect("the file is intact"), chunks);
            for at in (0..file.len()).step_by(41) {
                let mut damaged = file.clone();
                damaged[at] ^= 1;
                assert!(read(&damaged[..]).any(|p| p.is_err()), "byte {at}");
                assert!(read(&file[..at]).any(|p| p.is_err()), "cut at {at}");
            }
        }
    }

    #[tokio::test]
    async fn fuzz_snapshots() {
        let chunks: [&[u8]; 2] = [b"one", b"two"];
        luthier_fuzz::fuzz("snapshot", vec![file(&chunks).await], |bytes| {
            let found: Result<Vec<_>> = read(bytes).collect();
            let found = found.map_err(|e| format!("{e:?}"))?;
            assert_eq!(found, chunks, "a change went unnoticed");
            Ok::<_, String>("read".to_owned())
        });
    }
}
