//! Preprocessing of a connection's first bytes, before hyper reads them.
//!
//! It works around two problems:
//! - hyper detects HTTP/2 only if the preface arrives in a single read.
//! - etcdctl 3.4 sends a whole URL as the authority for some services (`:authority:
//!   http://127.0.0.1:2379`), and h2 resets such a request. The server ignores the authority, so it
//!   is replaced in the first request. Later requests refer to that one through the HPACK dynamic
//!   table.

use bytes::{Buf, BytesMut};
use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum number of bytes buffered while looking for the first request.
const MAX_BUFFERED_BYTES: usize = 32 << 10;
/// Size of an HTTP/2 frame header: length, type, flags and stream ID.
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in the HPACK static table.
const AUTHORITY: usize = 1;
/// The replacement authority, as an HPACK string. It is shorter than the original, so our dynamic
/// table never evicts an entry before the client's does.
const HOST: &[u8] = &[1, b'e'];

/// A socket that buffers the HTTP/2 preface and rewrites the first request's authority.
pub(super) struct PrefaceReader<S> {
    stream: S,
    /// Bytes read from the socket and not yet returned.
    buffer: BytesMut,
    /// The length of the prefix of `buffer` that may be returned.
    released: usize,
    stage: Stage,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Stage {
    Preface,
    Frames,
    /// The first request has been seen, or this is not HTTP/2. All bytes pass through unchanged.
    Passthrough,
}

impl<S: AsyncRead + Unpin> PrefaceReader<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            released: 0,
            stage: Stage::Preface,
        }
    }

    /// Waits for the preface or for bytes that rule it out, and returns whether any arrived.
    pub(super) async fn read_preface(&mut self) -> bool {
        let result = std::future::poll_fn(|cx| self.fill(cx)).await;
        result.is_ok() && self.released > 0
    }

    /// Reads until some bytes may be returned, or until the end of the stream.
    fn fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.released == 0 && self.stage != Stage::Passthrough {
            let mut space = [0; 4096];
            let mut read = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
            self.buffer.extend_from_slice(read.filled());
            self.parse();
            if read.filled().is_empty() || self.buffer.len() > MAX_BUFFERED_BYTES {
                self.stage = Stage::Passthrough;
            }
            if self.stage == Stage::Passthrough {
                self.released = self.buffer.len();
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Parses the buffered bytes, up to the first HEADERS frame.
    fn parse(&mut self) {
        if self.stage == Stage::Preface {
            if self.buffer.starts_with(PREFACE) {
                (self.released, self.stage) = (PREFACE.len(), Stage::Frames);
            } else if !PREFACE.starts_with(&self.buffer) {
                self.stage = Stage::Passthrough;
            }
        }
        while self.stage == Stage::Frames
            && let Some(head) = self
                .buffer
                .get(self.released..self.released + FRAME_HEADER_BYTES)
        {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let (kind, flags) = (head[3], head[4]);
            let frame = self.released..self.released + FRAME_HEADER_BYTES + length;
            if self.buffer.len() < frame.end {
                return; // Wait for the rest of the frame.
            }
            if kind == HEADERS {
                self.stage = Stage::Passthrough;
                if let Some(host) = authority(&self.buffer[frame.clone()], flags) {
                    self.replace(frame.start, host);
                }
            }
            self.released = frame.end;
        }
    }

    /// Replaces the range `host` of the frame at offset `start` with [`HOST`].
    fn replace(&mut self, start: usize, host: Range<usize>) {
        let host = start + host.start..start + host.end;
        let rest = self.buffer.split_off(host.end);
        self.buffer.truncate(host.start);
        self.buffer.extend_from_slice(HOST);
        self.buffer.extend_from_slice(&rest);
        let head = &self.buffer[start..start + 3];
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let length = length - (host.len() - HOST.len()) as u32;
        self.buffer[start..start + 3].copy_from_slice(&length.to_be_bytes()[1..]);
    }
}

/// Returns the range of the length-prefixed `:authority` value in a HEADERS frame, if there is one
/// longer than [`HOST`].
fn authority(frame: &[u8], flags: u8) -> Option<Range<usize>> {
    let padding = if flags & PADDED == 0 { 0 } else { 1 };
    let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
    let mut at = FRAME_HEADER_BYTES + padding + priority;
    let text = |at: &mut usize| {
        let start = *at;
        let length = hpack_integer(frame, at, 7)?;
        *at = at.checked_add(length).filter(|end| *end <= frame.len())?;
        Some(start..*at)
    };
    loop {
        // RFC 7541, section 6
        let (bits, literal) = match frame.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = hpack_integer(frame, &mut at, bits)?;
        if !literal {
            continue;
        }
        if name == 0 {
            text(&mut at)?;
        }
        let value = text(&mut at)?;
        if name == AUTHORITY {
            return Some(value).filter(|v| v.len() > HOST.len());
        }
    }
}

/// Decodes an HPACK integer with a `bits`-bit prefix (RFC 7541, section 5.1). Returns `None` beyond
/// three continuation bytes.
fn hpack_integer(frame: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let max_prefix = (1 << bits) - 1;
    let mut n = usize::from(*frame.get(*at)?) & max_prefix;
    *at += 1;
    for shift in [0, 7, 14] {
        if shift == 0 && n < max_prefix {
            return Some(n);
        }
        let next = usize::from(*frame.get(*at)?);
        *at += 1;
        n += (next & 0x7f) << shift;
        if next < 0x80 {
            return Some(n);
        }
    }
    None
}

impl<S: AsyncRead + Unpin> AsyncRead for PrefaceReader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        ready!(this.fill(cx))?;
        if this.released == 0 {
            return Pin::new(&mut this.stream).poll_read(cx, into);
        }
        let count = this.released.min(into.remaining());
        into.put_slice(&this.buffer[..count]);
        this.buffer.advance(count);
        this.released -= count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PrefaceReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    async fn through(sent: &[u8], chunk_bytes: usize) -> Vec<u8> {
        let (mut client, server) = tokio::io::duplex(64);
        let sent = sent.to_vec();
        let mut reader = PrefaceReader::new(server);
        let write = async move {
            for piece in sent.chunks(chunk_bytes) {
                client
                    .write_all(piece)
                    .await
                    .expect("the server side is open");
            }
        };
        let mut got = vec![];
        let read = async {
            assert!(reader.read_preface().await);
            reader
                .read_to_end(&mut got)
                .await
                .expect("the client side is open");
        };
        futures::future::join(write, read).await;
        got
    }

    #[tokio::test]
    async fn only_the_authority_of_the_first_request_is_replaced() {
        let settings = frame(4, 0, &[0, 3, 0, 0, 0, 100]);
        // `:method: POST`, a custom header, `:authority`, `:scheme: http`.
        let fields = |host: &[u8]| [&[0x83, 0x40, 1, b'x', 1, b'y', 0x41], host, &[0x86]].concat();
        let url = b"\x16http://127.0.0.1:23790";
        let tail = [&frame(0, 1, &[1; 300])[..], &frame(1, 4, &fields(url))].concat();
        for (flags, before) in [(4, &[][..]), (4 | PRIORITY, &[0; 5]), (4 | PADDED, &[0])] {
            let request = |host| frame(1, flags, &[before, &fields(host)].concat());
            let all = |host| [PREFACE, &settings, &request(host), &tail].concat();
            for chunk_bytes in [1, 7, 64, 4000] {
                assert!(
                    through(&all(url), chunk_bytes).await == all(HOST),
                    "{chunk_bytes} bytes at a time"
                );
            }
        }
    }

    #[tokio::test]
    async fn unparsable_input_passes_through_unchanged() {
        let cut = frame(1, 4, &[0x83, 0x41, 0x7f, 0xff, 0xff]);
        for sent in [
            b"GET /health HTTP/1.1\r\n\r\n".to_vec(),
            b"PRI * HTTP/2.0\r\n".to_vec(),
            [PREFACE, &cut].concat(),
            [PREFACE, &[0xff; 200]].concat(),
            [PREFACE, &frame(4, 0, &[1; 40_000]), &cut].concat(),
        ] {
            for chunk_bytes in [1, 4000] {
                assert!(through(&sent, chunk_bytes).await == sent);
            }
        }
    }

    #[test]
    fn fuzz_prefaces() {
        let request = frame(1, 4, b"\x83\x40\x01x\x01y\x41\x04host\x86");
        let seed = [PREFACE, &frame(4, 0, &[0; 6]), &request].concat();
        luthier_fuzz::fuzz("preface", vec![seed], |bytes| -> io::Result<_> {
            let mut reader = PrefaceReader::new(bytes);
            let mut got = vec![];
            futures::FutureExt::now_or_never(reader.read_to_end(&mut got))
                .expect("a slice never blocks")?;
            assert!(
                got == bytes || got.len() < bytes.len(),
                "rewriting may only shorten the input"
            );
            Ok(format!("changed: {}", got != bytes))
        });
    }
}
