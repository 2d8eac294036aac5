//! The state machine of a SPDY connection.

use super::{Headers, MAX_HEADER_BLOCK_BYTES, MAX_OPEN_STREAMS, headers::Codec};
use crate::Error;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::BTreeMap;

/// A stream ID. Streams opened by the client have odd IDs.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u32);

/// The side of a connection.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The side that sent the upgrade request. In Kubernetes' protocols it opens all streams.
    Client,
    /// The side that accepted the upgrade.
    Server,
}

/// An event received from the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The peer opened a stream. Respond with [`Connection::reply`] or [`Connection::reset`].
    Opened(StreamId, Headers),
    /// The peer accepted a stream that this side opened.
    Replied(StreamId, Headers),
    /// The next bytes of a stream.
    Data(StreamId, Bytes),
    /// The peer half-closed the stream (FIN). This side may still send.
    Finished(StreamId),
    /// The peer reset the stream, with this status code (SPDY/3, section 2.4.2).
    Reset(StreamId, u32),
    /// The peer sent GOAWAY: it opens no more streams and will close the connection.
    GoingAway,
}

#[derive(Debug)]
struct StreamState {
    local_open: bool,
    remote_open: bool,
    unacknowledged_bytes: u32,
}

#[derive(Debug)]
enum ReadState {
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

/// One side of a SPDY/3.1 connection, without the socket. See [`spdy`](crate::spdy).
///
/// ```
/// use luthier_streams::spdy::{Connection, Event, Headers, Role};
///
/// let (mut client, mut server) = (Connection::new(Role::Client), Connection::new(Role::Server));
/// let headers = Headers::from_iter([("streamtype", "stdin")]);
/// let id = client.open(&headers);
/// client.send(id, b"ls");
/// let events = server.receive(&client.take_output()).unwrap();
/// assert_eq!(events, [Event::Opened(id, headers), Event::Data(id, "ls".into())]);
/// ```
#[derive(Debug)]
pub struct Connection {
    role: Role,
    codec: Codec,
    next: u32,
    streams: BTreeMap<StreamId, StreamState>,
    input: BytesMut,
    reading: ReadState,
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
const REFUSED_STREAM: u32 = 3;
const CANCEL: u32 = 5;

/// The number of received bytes that triggers a window update: half of SPDY's initial window.
const WINDOW_UPDATE_BYTES: u32 = 32 << 10;
/// The maximum payload of a sent data frame.
const MAX_DATA_FRAME_BYTES: usize = 64 << 10;

impl Connection {
    /// Creates a connection in its initial state.
    pub fn new(role: Role) -> Self {
        Self {
            role,
            codec: Codec::new(),
            next: if role == Role::Client { 1 } else { 2 },
            streams: BTreeMap::new(),
            input: BytesMut::new(),
            reading: ReadState::Head,
            output: BytesMut::new(),
        }
    }

    /// Consumes received bytes, in chunks of any size, and returns the resulting events.
    ///
    /// # Errors
    /// The peer violated the protocol. The connection is then unusable, so close the socket.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Vec<Event>, Error> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while self.step(&mut events)? {}
        Ok(events)
    }

    /// Removes and returns the pending bytes to write to the socket, which may be empty.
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
        self.output.put_u32(0); // no associated stream
        self.output.put_u16(0); // highest priority, no credential slot
        self.output.put_slice(&block);
        self.insert_stream(id);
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

    /// Sends data on a stream. Does nothing if this side has finished the stream.
    pub fn send(&mut self, id: StreamId, data: &[u8]) {
        if self.streams.get(&id).is_some_and(|s| s.local_open) {
            for chunk in data.chunks(MAX_DATA_FRAME_BYTES) {
                self.data(id, 0, chunk);
            }
        }
    }

    /// Sends an empty data frame, which shows whether the connection still works. Unlike a ping,
    /// it needs no reply, which a peer with blocked writes could not send.
    pub fn keep_alive(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|s| s.local_open) {
            self.data(id, 0, &[]);
        }
    }

    /// Half-closes a stream (FIN). The peer may still send.
    pub fn finish(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|s| s.local_open) {
            self.data(id, FIN, &[]);
            self.half_close(id, true);
        }
    }

    /// Resets a stream, which closes both directions.
    pub fn reset(&mut self, id: StreamId) {
        if self.streams.remove(&id).is_some() {
            self.rst(id, CANCEL);
        }
    }

    /// Returns whether the stream is open in at least one direction.
    pub fn is_open(&self, id: StreamId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Parses one frame, or part of a data frame. Returns `false` if more input is needed.
    fn step(&mut self, events: &mut Vec<Event>) -> Result<bool, Error> {
        match self.reading {
            ReadState::Head => {
                if self.input.len() < 8 {
                    return Ok(false);
                }
                let first = self.input.get_u32();
                let second = self.input.get_u32();
                let flags = (second >> 24) as u8;
                let len = (second & 0x00ff_ffff) as usize;
                self.reading = if first >> 31 == 0 {
                    ReadState::Data {
                        stream: StreamId(first),
                        left: len,
                        fin: flags & FIN != 0,
                    }
                } else if (first >> 16) & 0x7fff != 3 {
                    return Err(Error::Frame("expected version 3"));
                } else if len > MAX_HEADER_BLOCK_BYTES {
                    return Err(Error::Frame("control frame is too long"));
                } else {
                    ReadState::Control {
                        kind: first as u16,
                        flags,
                        len,
                    }
                };
            }
            ReadState::Data { stream, left, fin } => {
                if left > 0 && self.input.is_empty() {
                    return Ok(false);
                }
                let chunk = self.input.split_to(left.min(self.input.len())).freeze();
                let left = left - chunk.len();
                self.handle_data(stream, chunk, fin && left == 0, events);
                self.reading = match left {
                    0 => ReadState::Head,
                    left => ReadState::Data { stream, left, fin },
                };
            }
            ReadState::Control { kind, flags, len } => {
                if self.input.len() < len {
                    return Ok(false);
                }
                let frame = self.input.split_to(len).freeze();
                self.reading = ReadState::Head;
                self.handle_control(kind, flags, frame, events)?;
            }
        }
        Ok(true)
    }

    fn handle_data(&mut self, id: StreamId, chunk: Bytes, fin: bool, events: &mut Vec<Event>) {
        let Some(stream) = self.streams.get_mut(&id).filter(|s| s.remote_open) else {
            return; // the data was in flight when the stream was reset
        };
        if !chunk.is_empty() {
            stream.unacknowledged_bytes += chunk.len() as u32;
            if stream.unacknowledged_bytes >= WINDOW_UPDATE_BYTES {
                let delta = std::mem::take(&mut stream.unacknowledged_bytes);
                for of in [id.0, 0] {
                    self.control(WINDOW_UPDATE, 0, 8);
                    self.output.put_u32(of); // 0 is the connection itself
                    self.output.put_u32(delta);
                }
            }
            events.push(Event::Data(id, chunk));
        }
        if fin {
            self.half_close(id, false);
            events.push(Event::Finished(id));
        }
    }

    fn handle_control(
        &mut self,
        kind: u16,
        flags: u8,
        mut frame: Bytes,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        const STREAM_ID_MASK: u32 = 0x7fff_ffff;
        let min_len = match kind {
            SYN_STREAM => 10,
            RST_STREAM | GOAWAY => 8,
            SYN_REPLY | PING | HEADERS => 4,
            _ => return Ok(()), // SETTINGS, WINDOW_UPDATE and unknown frames are ignored
        };
        if frame.len() < min_len {
            return Err(Error::Frame("control frame is truncated"));
        }
        let id = StreamId(frame.get_u32() & STREAM_ID_MASK);
        match kind {
            SYN_STREAM => {
                frame.advance(6);
                // Decoded even for a refused stream, to keep the zlib state in sync
                let headers = self.codec.decode(&frame)?;
                if self.is_local_id(id) || id.0 == 0 || self.streams.contains_key(&id) {
                    self.rst(id, PROTOCOL_ERROR);
                } else if self.streams.len() >= MAX_OPEN_STREAMS {
                    self.rst(id, REFUSED_STREAM);
                } else {
                    self.insert_stream(id);
                    events.push(Event::Opened(id, headers));
                    self.fin_flag(id, flags, events);
                }
            }
            SYN_REPLY | HEADERS => {
                let headers = self.codec.decode(&frame)?;
                if kind == SYN_REPLY && self.is_local_id(id) && self.streams.contains_key(&id) {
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
                if !self.is_local_id(id) {
                    self.control(PING, 0, 4);
                    self.output.put_u32(id.0);
                }
            }
            _ => events.push(Event::GoingAway),
        }
        Ok(())
    }

    fn fin_flag(&mut self, id: StreamId, flags: u8, events: &mut Vec<Event>) {
        if flags & FIN != 0 && self.streams.get(&id).is_some_and(|s| s.remote_open) {
            self.half_close(id, false);
            events.push(Event::Finished(id));
        }
    }

    /// Returns whether this side chose a stream or ping ID. The client's are odd.
    fn is_local_id(&self, id: StreamId) -> bool {
        (id.0 % 2 == 1) == (self.role == Role::Client)
    }

    fn insert_stream(&mut self, id: StreamId) {
        let both = StreamState {
            local_open: true,
            remote_open: true,
            unacknowledged_bytes: 0,
        };
        self.streams.insert(id, both);
    }

    fn half_close(&mut self, id: StreamId, local: bool) {
        if let Some(s) = self.streams.get_mut(&id) {
            *(if local {
                &mut s.local_open
            } else {
                &mut s.remote_open
            }) = false;
            if !s.local_open && !s.remote_open {
                self.streams.remove(&id);
            }
        }
    }

    fn control(&mut self, kind: u16, flags: u8, len: usize) {
        self.output.put_u16(0x8003);
        self.output.put_u16(kind);
        self.output.put_u32(u32::from(flags) << 24 | len as u32);
    }

    fn data(&mut self, id: StreamId, flags: u8, chunk: &[u8]) {
        self.output.put_u32(id.0);
        self.output
            .put_u32(u32::from(flags) << 24 | chunk.len() as u32);
        self.output.put_slice(chunk);
    }

    fn rst(&mut self, id: StreamId, status: u32) {
        self.control(RST_STREAM, 0, 8);
        self.output.put_u32(id.0);
        self.output.put_u32(status);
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
    fn stream_closes_after_both_sides_finish() {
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
        server.keep_alive(id);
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
    fn large_payload_arrives_completely_and_triggers_window_updates() {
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
        assert!(!server.take_output().is_empty(), "expected a window update");
    }

    #[test]
    fn only_the_peers_pings_are_echoed() {
        let mut server = Connection::new(Role::Server);
        let ping = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1];
        assert_eq!(server.receive(&ping).unwrap(), []);
        assert_eq!(server.take_output().as_ref(), ping);
        let own_ping = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2];
        server.receive(&own_ping).unwrap();
        assert!(server.take_output().is_empty());
    }

    #[test]
    fn reset_closes_the_stream_and_drops_data_in_flight() {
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
            for chunk in pieces {
                if c.receive(&chunk).is_err() { break; }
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
        fn data_is_received_from_chunks_of_any_size(data in proptest::collection::vec(any::<u8>(), 0..300), cut in 1usize..40) {
            let mut client = Connection::new(Role::Client);
            let id = client.open(&Headers::from_iter([("streamtype", "stdin")]));
            client.send(id, &data);
            client.finish(id);
            let wire = client.take_output();
            let mut server = Connection::new(Role::Server);
            let mut got = Vec::new();
            let mut finished = false;
            for chunk in wire.chunks(cut) {
                for event in server.receive(chunk).unwrap() {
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
