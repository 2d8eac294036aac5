//! The first bytes of a connection, looked at before hyper reads them.
//!
//! hyper recognises HTTP/2 only if its preface comes in one piece. And etcdctl 3.4 calls some services with a whole URL where
//! HTTP/2 wants a host (`:authority: http://127.0.0.1:2379`), for which h2 resets the request. This server does not mind whom it
//! is taken for: what the first request of a connection says there is replaced, and later requests refer to the first.

use bytes::{Buf, BytesMut};
use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How every client of HTTP/2 begins.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first request is looked for in so many bytes.
const FAR: usize = 32 << 10;
/// Length, kind, flags and stream of a frame.
const FRAME: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// `:authority` in the table of names that HPACK begins with.
const AUTHORITY: usize = 1;
/// A host of one letter. Shorter than what it replaces, so that nothing falls out of the client's table later than out of ours.
const HOST: &[u8] = &[1, b'e'];

/// A connection whose beginning is being looked at.
pub(super) struct Begun<S> {
    stream: S,
    /// Read, and not yet handed on.
    held: BytesMut,
    /// So much of it may be handed on.
    free: usize,
    stage: Stage,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Stage {
    Preface,
    Frames,
    /// The first request has passed, or this is not HTTP/2: everything is handed on as it comes.
    Over,
}

impl<S: AsyncRead + Unpin> Begun<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            held: BytesMut::new(),
            free: 0,
            stage: Stage::Preface,
        }
    }

    /// Waits for the preface, or for bytes that are none; whether any came.
    pub(super) async fn begin(&mut self) -> bool {
        let begun = std::future::poll_fn(|cx| self.fill(cx)).await;
        begun.is_ok() && self.free > 0
    }

    /// Reads until something may be handed on, or nothing more comes.
    fn fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.free == 0 && self.stage != Stage::Over {
            let mut space = [0; 4096];
            let mut read = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
            self.held.extend_from_slice(read.filled());
            self.look();
            if read.filled().is_empty() || self.held.len() > FAR {
                self.stage = Stage::Over;
            }
            if self.stage == Stage::Over {
                self.free = self.held.len();
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Looks at what there is, up to the first request.
    fn look(&mut self) {
        if self.stage == Stage::Preface {
            if self.held.starts_with(PREFACE) {
                (self.free, self.stage) = (PREFACE.len(), Stage::Frames);
            } else if !PREFACE.starts_with(&self.held) {
                self.stage = Stage::Over;
            }
        }
        while self.stage == Stage::Frames
            && let Some(head) = self.held.get(self.free..self.free + FRAME)
        {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let (kind, flags) = (head[3], head[4]);
            let frame = self.free..self.free + FRAME + length;
            if self.held.len() < frame.end {
                return; // it is looked at when it is whole
            }
            if kind == HEADERS {
                self.stage = Stage::Over;
                if let Some(host) = authority(&self.held[frame.clone()], flags) {
                    self.replace(frame.start, host);
                }
            }
            self.free = frame.end;
        }
    }

    /// Puts [`HOST`] in place of `host`, which lies in the frame that begins at `start`.
    fn replace(&mut self, start: usize, host: Range<usize>) {
        let host = start + host.start..start + host.end;
        let rest = self.held.split_off(host.end);
        self.held.truncate(host.start);
        self.held.extend_from_slice(HOST);
        self.held.extend_from_slice(&rest);
        let head = &self.held[start..start + 3];
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let length = length - (host.len() - HOST.len()) as u32;
        self.held[start..start + 3].copy_from_slice(&length.to_be_bytes()[1..]);
    }
}

/// Where in a frame of headers the value of `:authority` lies, with its length, if it is there and longer than [`HOST`].
fn authority(frame: &[u8], flags: u8) -> Option<Range<usize>> {
    let padding = if flags & PADDED == 0 { 0 } else { 1 };
    let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
    let mut at = FRAME + padding + priority;
    let text = |at: &mut usize| {
        let begin = *at;
        let length = number(frame, at, 7)?;
        *at = at.checked_add(length).filter(|end| *end <= frame.len())?;
        Some(begin..*at)
    };
    loop {
        // RFC 7541, section 6
        let (bits, literal) = match frame.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = number(frame, &mut at, bits)?;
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

/// A number whose first byte has so many bits for it (RFC 7541, section 5.1). None that matters here is large.
fn number(frame: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut n = usize::from(*frame.get(*at)?) & most;
    *at += 1;
    for shift in [0, 7, 14] {
        if shift == 0 && n < most {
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

impl<S: AsyncRead + Unpin> AsyncRead for Begun<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        ready!(this.fill(cx))?;
        if this.free == 0 {
            return Pin::new(&mut this.stream).poll_read(cx, into);
        }
        let some = this.free.min(into.remaining());
        into.put_slice(&this.held[..some]);
        this.held.advance(some);
        this.free -= some;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Begun<S> {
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

    async fn through(sent: &[u8], pieces: usize) -> Vec<u8> {
        let (mut client, server) = tokio::io::duplex(64);
        let sent = sent.to_vec();
        let mut begun = Begun::new(server);
        let write = async move {
            for piece in sent.chunks(pieces) {
                client.write_all(piece).await.expect("it is read");
            }
        };
        let mut got = vec![];
        let read = async {
            assert!(begun.begin().await);
            begun.read_to_end(&mut got).await.expect("it is written");
        };
        futures::future::join(write, read).await;
        got
    }

    #[tokio::test]
    async fn the_first_request_names_a_host_and_nothing_else_changes() {
        let settings = frame(4, 0, &[0, 3, 0, 0, 0, 100]);
        // POST, a name of its own with a value, :authority, http
        let fields = |host: &[u8]| [&[0x83, 0x40, 1, b'x', 1, b'y', 0x41], host, &[0x86]].concat();
        let url = b"\x16http://127.0.0.1:23790";
        let tail = [&frame(0, 1, &[1; 300])[..], &frame(1, 4, &fields(url))].concat();
        for (flags, before) in [(4, &[][..]), (4 | PRIORITY, &[0; 5]), (4 | PADDED, &[0])] {
            let request = |host| frame(1, flags, &[before, &fields(host)].concat());
            let all = |host| [PREFACE, &settings, &request(host), &tail].concat();
            for pieces in [1, 7, 64, 4000] {
                assert!(
                    through(&all(url), pieces).await == all(HOST),
                    "{pieces} bytes at a time"
                );
            }
        }
    }

    #[tokio::test]
    async fn what_is_not_understood_passes_as_it_is() {
        let cut = frame(1, 4, &[0x83, 0x41, 0x7f, 0xff, 0xff]);
        for sent in [
            b"GET /health HTTP/1.1\r\n\r\n".to_vec(),
            b"PRI * HTTP/2.0\r\n".to_vec(),
            [PREFACE, &cut].concat(),
            [PREFACE, &[0xff; 200]].concat(),
            [PREFACE, &frame(4, 0, &[1; 40_000]), &cut].concat(),
        ] {
            for pieces in [1, 4000] {
                assert!(through(&sent, pieces).await == sent);
            }
        }
    }

    #[test]
    fn fuzz_prefaces() {
        let request = frame(1, 4, b"\x83\x40\x01x\x01y\x41\x04host\x86");
        let seed = [PREFACE, &frame(4, 0, &[0; 6]), &request].concat();
        luthier_fuzz::fuzz("preface", vec![seed], |bytes| -> io::Result<_> {
            let (mut begun, mut got) = (Begun::new(bytes), vec![]);
            futures::FutureExt::now_or_never(begun.read_to_end(&mut got)).expect("all is there")?;
            assert!(
                got == bytes || got.len() < bytes.len(),
                "a host only becomes shorter"
            );
            Ok(format!("changed: {}", got != bytes))
        });
    }
}
