use super::{Headers, MAX_HEADER_BLOCK_BYTES, MAX_OPEN_STREAMS, headers::Codec};
use crate::Error;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::BTreeMap;

/// A stream's number: odd when the client opened it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u32);

/// Which end this is.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// It sent the upgrade request, and opens the streams in Kubernetes' protocols.
    Client,
    /// It answered.
    Server,
}

/// What the peer did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// It opened a stream, which is to be answered with [`Connection::reply`] or [`Connection::reset`].
    Opened(StreamId, Headers),
    /// It accepted a stream of ours.
    Replied(StreamId, Headers),
    /// Bytes of a stream, in order.
    Data(StreamId, Bytes),
    /// It writes no more to this stream; we still may.
    Finished(StreamId),
    /// It gave up the stream in both directions; the number says why (SPDY/3, section 2.4.2).
    Reset(StreamId, u32),
    /// It opens no more streams and will close.
    GoingAway,
}

#[derive(Debug)]
struct Halves {
    ours: bool,
    theirs: bool,
    unconfirmed: u32,
}

#[derive(Debug)]
enum Reading {
    Head,
    Data {
        stream: StreamId,
        left: usize,
        fin: bool,
    },
    Control {
        kind: u16,
        flags: u8,
        len: usize,
    },
}

/// One end of a SPDY/3.1 connection, without its socket. See [`spdy`](crate::spdy).
#[derive(Debug)]
pub struct Connection {
    role: Role,
    codec: Codec,
    next: u32,
    streams: BTreeMap<StreamId, Halves>,
    input: BytesMut,
    reading: Reading,
    output: BytesMut,
}

const FIN: u8 = 1;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;
const WINDOW_UPDATE: u16 = 9;

const PROTOCOL_ERROR: u32 = 1;
const REFUSED: u32 = 3;
const CANCEL: u32 = 5;

/// Half of SPDY's initial window: after so many bytes the peer is told that there is room again.
const CONFIRM: u32 = 32 << 10;
/// The longest data frame sent.
const FRAME: usize = 64 << 10;

impl Connection {
    /// A connection on which nothing was said yet.
    pub fn new(role: Role) -> Self {
        Self {
            role,
            codec: Codec::new(),
            next: if role == Role::Client { 1 } else { 2 },
            streams: BTreeMap::new(),
            input: BytesMut::new(),
            reading: Reading::Head,
            output: BytesMut::new(),
        }
    }

    /// Takes in what arrived, in pieces of any size, and says what it means.
    ///
    /// # Errors
    /// When the peer broke the protocol. Nothing more can be read then; close the socket.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Vec<Event>, Error> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while self.step(&mut events)? {}
        Ok(events)
    }

    /// What is to be written to the socket now, in order. Empty if nothing is.
    pub fn take_output(&mut self) -> Bytes {
        self.output.split().freeze()
    }

    /// Opens a stream.
    pub fn open(&mut self, headers: &Headers) -> StreamId {
        let id = StreamId(self.next);
        self.next += 2;
        let block = self.codec.encode(headers);
        self.control(SYN_STREAM, 0, 10 + block.len());
        self.output.put_u32(id.0);
        self.output.put_u32(0); // belongs to no other stream
        self.output.put_u16(0); // highest priority, no credential slot
        self.output.put_slice(&block);
        self.begin(id);
        id
    }

    /// Accepts a stream that the peer opened.
    pub fn reply(&mut self, id: StreamId, headers: &Headers) {
        if !self.streams.contains_key(&id) {
            return;
        }
        let block = self.codec.encode(headers);
        self.control(SYN_REPLY, 0, 4 + block.len());
        self.output.put_u32(id.0);
        self.output.put_slice(&block);
    }

    /// Writes to a stream. Nothing happens if our half of it has ended.
    pub fn send(&mut self, id: StreamId, data: &[u8]) {
        if self.streams.get(&id).is_some_and(|s| s.ours) {
            for piece in data.chunks(FRAME) {
                self.data(id, 0, piece);
            }
        }
    }

    /// Says that we write no more to this stream; the peer still may.
    pub fn finish(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|s| s.ours) {
            self.data(id, FIN, &[]);
            self.end(id, true);
        }
    }

    /// Gives up a stream in both directions.
    pub fn reset(&mut self, id: StreamId) {
        if self.streams.remove(&id).is_some() {
            self.rst(id, CANCEL);
        }
    }

    /// Whether the stream is open in some direction.
    pub fn is_open(&self, id: StreamId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Reads one frame, or a part of a data frame. False when more input is needed.
    fn step(&mut self, events: &mut Vec<Event>) -> Result<bool, Error> {
        match self.reading {
            Reading::Head => {
                if self.input.len() < 8 {
                    return Ok(false);
                }
                let first = self.input.get_u32();
                let second = self.input.get_u32();
                let (flags, len) = ((second >> 24) as u8, (second & 0x00ff_ffff) as usize);
                self.reading = if first >> 31 == 0 {
                    Reading::Data {
                        stream: StreamId(first),
                        left: len,
                        fin: flags & FIN != 0,
                    }
                } else if (first >> 16) & 0x7fff != 3 {
                    return Err(Error::Frame("not version 3"));
                } else if len > MAX_HEADER_BLOCK_BYTES {
                    return Err(Error::Frame("a control frame too long"));
                } else {
                    Reading::Control {
                        kind: first as u16,
                        flags,
                        len,
                    }
                };
            }
            Reading::Data { stream, left, fin } => {
                if left > 0 && self.input.is_empty() {
                    return Ok(false);
                }
                let piece = self.input.split_to(left.min(self.input.len())).freeze();
                let left = left - piece.len();
                self.take_data(stream, piece, fin && left == 0, events);
                self.reading = match left {
                    0 => Reading::Head,
                    left => Reading::Data { stream, left, fin },
                };
            }
            Reading::Control { kind, flags, len } => {
                if self.input.len() < len {
                    return Ok(false);
                }
                let frame = self.input.split_to(len).freeze();
                self.reading = Reading::Head;
                self.take_control(kind, flags, frame, events)?;
            }
        }
        Ok(true)
    }

    fn take_data(&mut self, id: StreamId, piece: Bytes, fin: bool, events: &mut Vec<Event>) {
        let Some(stream) = self.streams.get_mut(&id).filter(|s| s.theirs) else {
            return; // crossed with a reset of ours
        };
        if !piece.is_empty() {
            stream.unconfirmed += piece.len() as u32;
            if stream.unconfirmed >= CONFIRM {
                let room = std::mem::take(&mut stream.unconfirmed);
                for of in [id.0, 0] {
                    self.control(WINDOW_UPDATE, 0, 8);
                    self.output.put_u32(of); // 0 is the connection itself
                    self.output.put_u32(room);
                }
            }
            events.push(Event::Data(id, piece));
        }
        if fin {
            self.end(id, false);
            events.push(Event::Finished(id));
        }
    }

    fn take_control(
        &mut self,
        kind: u16,
        flags: u8,
        mut frame: Bytes,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        const ID: u32 = 0x7fff_ffff;
        let least = match kind {
            SYN_STREAM => 10,
            RST_STREAM | GOAWAY => 8,
            SYN_REPLY | PING | HEADERS => 4,
            _ => return Ok(()), // settings, window updates, and what is to be ignored
        };
        if frame.len() < least {
            return Err(Error::Frame("cut off"));
        }
        let id = StreamId(frame.get_u32() & ID);
        match kind {
            SYN_STREAM => {
                frame.advance(6);
                let headers = self.codec.decode(&frame)?; // even if refused: the zlib stream goes on
                if self.is_ours(id) || id.0 == 0 || self.streams.contains_key(&id) {
                    self.rst(id, PROTOCOL_ERROR);
                } else if self.streams.len() >= MAX_OPEN_STREAMS {
                    self.rst(id, REFUSED);
                } else {
                    self.begin(id);
                    events.push(Event::Opened(id, headers));
                    self.fin_flag(id, flags, events);
                }
            }
            SYN_REPLY | HEADERS => {
                let headers = self.codec.decode(&frame)?;
                if kind == SYN_REPLY && self.is_ours(id) && self.streams.contains_key(&id) {
                    events.push(Event::Replied(id, headers));
                }
                self.fin_flag(id, flags, events);
            }
            RST_STREAM => {
                if self.streams.remove(&id).is_some() {
                    events.push(Event::Reset(id, frame.get_u32()));
                }
            }
            PING => {
                if !self.is_ours(id) {
                    self.control(PING, 0, 4);
                    self.output.put_u32(id.0);
                }
            }
            _ => events.push(Event::GoingAway),
        }
        Ok(())
    }

    fn fin_flag(&mut self, id: StreamId, flags: u8, events: &mut Vec<Event>) {
        if flags & FIN != 0 && self.streams.get(&id).is_some_and(|s| s.theirs) {
            self.end(id, false);
            events.push(Event::Finished(id));
        }
    }

    /// Numbers of streams and pings are odd if the client chose them.
    fn is_ours(&self, id: StreamId) -> bool {
        (id.0 % 2 == 1) == (self.role == Role::Client)
    }

    fn begin(&mut self, id: StreamId) {
        let both = Halves {
            ours: true,
            theirs: true,
            unconfirmed: 0,
        };
        self.streams.insert(id, both);
    }

    fn end(&mut self, id: StreamId, ours: bool) {
        if let Some(s) = self.streams.get_mut(&id) {
            *(if ours { &mut s.ours } else { &mut s.theirs }) = false;
            if !s.ours && !s.theirs {
                self.streams.remove(&id);
            }
        }
    }

    fn control(&mut self, kind: u16, flags: u8, len: usize) {
        self.output.put_u16(0x8003);
        self.output.put_u16(kind);
        self.output.put_u32(u32::from(flags) << 24 | len as u32);
    }

    fn data(&mut self, id: StreamId, flags: u8, piece: &[u8]) {
        self.output.put_u32(id.0);
        self.output
            .put_u32(u32::from(flags) << 24 | piece.len() as u32);
        self.output.put_slice(piece);
    }

    fn rst(&mut self, id: StreamId, why: u32) {
        self.control(RST_STREAM, 0, 8);
        self.output.put_u32(id.0);
        self.output.put_u32(why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pass(from: &mut Connection, to: &mut Connection) -> Vec<Event> {
        to.receive(&from.take_output()).unwrap()
    }

    #[test]
    fn a_stream_ends_one_half_at_a_time() {
        let mut client = Connection::new(Role::Client);
        let mut server = Connection::new(Role::Server);
        let headers = Headers::from_iter([("streamtype", "data"), ("port", "80")]);
        let id = client.open(&headers);
        client.send(id, b"GET /");
        client.finish(id);
        assert_eq!(
            pass(&mut client, &mut server),
            [
                Event::Opened(id, headers),
                Event::Data(id, Bytes::from_static(b"GET /")),
                Event::Finished(id)
            ]
        );
        client.send(id, b"too late");
        assert!(client.take_output().is_empty());
        server.reply(id, &Headers::default());
        server.send(id, b"hello");
        server.finish(id);
        assert_eq!(
            pass(&mut server, &mut client),
            [
                Event::Replied(id, Headers::default()),
                Event::Data(id, Bytes::from_static(b"hello")),
                Event::Finished(id)
            ]
        );
        assert!(!client.is_open(id) && !server.is_open(id));
    }

    #[test]
    fn long_data_comes_whole_and_is_confirmed() {
        let mut client = Connection::new(Role::Client);
        let mut server = Connection::new(Role::Server);
        let id = client.open(&Headers::default());
        let sent = vec![7; 200_000];
        client.send(id, &sent);
        let got: usize = pass(&mut client, &mut server)
            .iter()
            .map(|e| match e {
                Event::Data(_, b) => b.len(),
                _ => 0,
            })
            .sum();
        assert_eq!(got, sent.len());
        assert!(!server.take_output().is_empty(), "windows are raised");
    }

    #[test]
    fn pings_of_the_other_side_come_back() {
        let mut server = Connection::new(Role::Server);
        let ping = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1];
        assert_eq!(server.receive(&ping).unwrap(), []);
        assert_eq!(server.take_output().as_ref(), ping);
        let ours = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2];
        server.receive(&ours).unwrap();
        assert!(server.take_output().is_empty());
    }

    #[test]
    fn a_reset_stream_is_gone_and_late_data_is_dropped() {
        let mut client = Connection::new(Role::Client);
        let mut server = Connection::new(Role::Server);
        let id = client.open(&Headers::default());
        pass(&mut client, &mut server);
        server.reset(id);
        client.send(id, b"crossing");
        assert_eq!(pass(&mut client, &mut server), []);
        assert_eq!(pass(&mut server, &mut client), [Event::Reset(id, CANCEL)]);
        assert!(!client.is_open(id));
    }

    proptest! {
        #[test]
        fn no_input_panics(pieces: Vec<Vec<u8>>) {
            let mut c = Connection::new(Role::Server);
            for piece in pieces {
                if c.receive(&piece).is_err() { break; }
            }
        }

        #[test]
        fn no_control_frame_panics(kind in 0u16..12, flags: u8, body: Vec<u8>, valid_headers: bool) {
            let mut c = Connection::new(Role::Server);
            let mut frame = vec![0x80, 3];
            frame.extend(kind.to_be_bytes());
            let mut body = body;
            if valid_headers {
                body.resize(10, 1);
                body.extend(Codec::new().encode(&Headers::from_iter([("a", "b")])));
            }
            frame.extend((u32::from(flags) << 24 | body.len() as u32).to_be_bytes());
            frame.extend(body);
            let _ = c.receive(&frame);
        }

        #[test]
        fn it_does_not_matter_how_bytes_are_cut(data in proptest::collection::vec(any::<u8>(), 0..300), cut in 1usize..40) {
            let mut client = Connection::new(Role::Client);
            let id = client.open(&Headers::from_iter([("streamtype", "stdin")]));
            client.send(id, &data);
            client.finish(id);
            let wire = client.take_output();
            let mut server = Connection::new(Role::Server);
            let mut got = Vec::new();
            let mut finished = false;
            for piece in wire.chunks(cut) {
                for event in server.receive(piece).unwrap() {
                    match event {
                        Event::Data(_, b) => got.extend_from_slice(&b),
                        Event::Finished(_) => finished = true,
                        _ => {}
                    }
                }
            }
            prop_assert_eq!(got, data);
            prop_assert!(finished);
        }
    }
}
