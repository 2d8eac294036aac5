//! Backups as files: what `etcdctl snapshot save` writes of a server of this crate, and how it is read again.
//!
//! The file has a magic number, then each piece of the store's [`Backup`](luthier_store::Backup) after its length, a length of
//! zero, zeros up to a whole sector, and the SHA-256 of all that, which etcdctl looks for too.

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, Stream, StreamExt};
use luthier_env::Env;
use luthier_store::{Error, ErrorKind, Result};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use std::io::{self, Read};

const MAGIC: &[u8; 8] = b"LUTHSNAP";
/// etcdctl takes a file for one with a checksum if it is that much longer than a multiple of this.
const SECTOR: usize = 512;

/// The file for the pieces of a backup, part by part. It ends with the first error among them.
pub fn write<S: Stream<Item = Result<Bytes>> + Send + Unpin>(
    env: &Env,
    pieces: S,
) -> impl Stream<Item = Result<Bytes>> + Send + use<S> {
    let begin = Some((env.clone(), pieces, Summed::new(())));
    stream::try_unfold(begin, |rest| async move {
        let Some((env, mut pieces, mut written)) = rest else {
            return Ok(None);
        };
        let piece = pieces.next().await.transpose()?;
        let more = piece.is_some();
        let framed = env
            .background(move || (written.frame(piece), written))
            .await;
        let (part, written) =
            framed.map_err(|e| Error::new(ErrorKind::Unavailable, "save").with_source(e))?;
        Ok(Some((part, more.then_some((env, pieces, written)))))
    })
}

/// The pieces of a backup in such a file. The last item is an error unless the file is whole and unchanged.
///
/// With feature `journal` of `luthier-store`, `State::load` takes them.
pub fn read(file: impl Read) -> impl Iterator<Item = Result<Bytes>> {
    let mut file = Some(Summed::new(file));
    std::iter::from_fn(move || {
        let next = file.as_mut()?.piece().transpose();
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

struct Summed<R> {
    file: R,
    sum: Context,
    length: usize,
}

impl<R> Summed<R> {
    fn new(file: R) -> Self {
        Self {
            file,
            sum: Context::new(&SHA256),
            length: 0,
        }
    }

    /// The part of the file for the next piece, or its end.
    fn frame(&mut self, piece: Option<Bytes>) -> Bytes {
        let mut part = BytesMut::new();
        if self.length == 0 {
            part.put_slice(MAGIC);
        }
        let data = piece.as_deref().unwrap_or_default();
        part.put_u32(data.len() as u32);
        part.put_slice(data);
        self.length += part.len();
        if piece.is_none() {
            part.put_bytes(0, self.length.next_multiple_of(SECTOR) - self.length);
        }
        self.sum.update(&part);
        if piece.is_none() {
            part.put_slice(self.sum.clone().finish().as_ref());
        }
        part.freeze()
    }
}

impl<R: Read> Summed<R> {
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

    fn piece(&mut self) -> io::Result<Option<Bytes>> {
        let wrong = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        if self.length == 0 && self.take(MAGIC.len())? != MAGIC[..] {
            return Err(wrong("it was not made by this program"));
        }
        let length = self.take(4)?;
        let length = u32::from_be_bytes(length[..].try_into().expect("there are four"));
        if length > 0 {
            return self.take(length as usize).map(Some);
        }
        self.take(self.length.next_multiple_of(SECTOR) - self.length)?;
        let sum = self.sum.clone().finish();
        if self.take(SHA256_OUTPUT_LEN)? != sum.as_ref() {
            return Err(wrong("it has changed since it was made"));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn file(pieces: &[&'static [u8]]) -> Vec<u8> {
        let pieces: Vec<_> = pieces.iter().map(|p| Ok(Bytes::from_static(p))).collect();
        let parts: Vec<_> = write(&Env::simulated(1), Box::pin(stream::iter(pieces)))
            .collect()
            .await;
        let parts: Result<Vec<_>> = parts.into_iter().collect();
        parts.expect("no piece failed").concat()
    }

    #[tokio::test]
    async fn what_was_written_is_read_and_damage_is_seen() {
        let long: &[u8] = &[7; 2000];
        let cases: [&[&[u8]]; 3] = [&[], &[b"one"], &[b"one", long, b"two"]];
        for pieces in cases {
            let file = file(pieces).await;
            assert_eq!(
                file.len() % SECTOR,
                SHA256_OUTPUT_LEN,
                "as etcdctl wants it"
            );
            let again: Result<Vec<_>> = read(&file[..]).collect();
            assert_eq!(again.expect("it is whole"), pieces);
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
        let pieces: [&[u8]; 2] = [b"one", b"two"];
        luthier_fuzz::fuzz("snapshot", vec![file(&pieces).await], |bytes| {
            let found: Result<Vec<_>> = read(bytes).collect();
            let found = found.map_err(|e| format!("{e:?}"))?;
            assert_eq!(found, pieces, "a change went unnoticed");
            Ok::<_, String>("read".to_owned())
        });
    }
}
