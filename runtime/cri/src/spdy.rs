//! One session on the daemon's streaming server. SPDY is the only protocol with a half-close that
//! every daemon serves.

use bytes::{Buf, Bytes};
use http::{Request, StatusCode, Uri, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_outbound::Http1;
use luthier_runtime::{Command, Output, SessionPeer};
use luthier_streams::{
    Channel, PORT_FORWARD_PROTOCOL, PROTOCOL_HEADER, Protocol, TerminalSize,
    spdy::{Connection, Event, Headers, Role, StreamId},
};
use std::{
    collections::{BTreeSet, VecDeque},
    io,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a container has to read the rest of its input after its client has left.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BUFFER_BYTES: usize = 32 << 10;
const MAX_STATUS_BYTES: usize = 64 << 10;

pub(crate) struct Tunnel {
    env: Env,
    socket: TokioIo<Upgraded>,
    streams: Streams,
}

/// The state of a session whose output has ended.
#[derive(Default)]
pub(crate) struct Ending {
    /// The content of the error stream.
    pub(crate) status: Vec<u8>,
    pub(crate) is_input_closed: bool,
}

struct Streams {
    connection: Connection,
    channels: Vec<(Channel, StreamId)>,
    unanswered: BTreeSet<StreamId>,
    /// The streams on which the daemon may still send.
    unfinished: BTreeSet<StreamId>,
    received: VecDeque<Output>,
    ending: Ending,
}

impl Tunnel {
    /// Opens the streams of an exec or attach.
    pub(crate) async fn command(env: &Env, url: &str, stdin: bool, tty: bool) -> io::Result<Self> {
        let mut streams = Streams::new();
        let last = if tty {
            Channel::Resize
        } else {
            Channel::Stderr
        };
        let all = [Channel::Error, Channel::Stdout, last].into_iter();
        for channel in all.chain(stdin.then_some(Channel::Stdin)) {
            streams.open(
                channel,
                &Headers::from_iter([("streamtype", channel.stream_type())]),
            );
        }
        Self::connect(env, url, Protocol::V4.name(), streams).await
    }

    /// Opens the streams of one forwarded connection.
    pub(crate) async fn port(env: &Env, url: &str, port: u16) -> io::Result<Self> {
        let (mut streams, port) = (Streams::new(), port.to_string());
        let headers =
            |kind| Headers::from_iter([("streamtype", kind), ("port", &*port), ("requestid", "0")]);
        streams.open(Channel::Error, &headers("error"));
        let data = streams.open(Channel::Stdout, &headers("data"));
        streams.channels.push((Channel::Stdin, data));
        Self::connect(env, url, PORT_FORWARD_PROTOCOL, streams).await
    }

    async fn connect(
        env: &Env,
        url: &str,
        protocol: &str,
        mut streams: Streams,
    ) -> io::Result<Self> {
        let open = async {
            let mut socket = upgrade(env, url, protocol).await?;
            socket.write_all(&streams.connection.take_output()).await?;
            let mut buffer = vec![0; READ_BUFFER_BYTES];
            // The server discards the data of a stream that it has not yet accepted.
            while !streams.unanswered.is_empty() {
                let count = socket.read(&mut buffer).await?;
                streams.receive(&buffer[..count])?;
            }
            Ok(Self {
                env: env.clone(),
                socket,
                streams,
            })
        };
        let opened = env.timeout(OPEN_TIMEOUT, open).await;
        opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Copies both directions, each at its own pace, until the output ends or is dropped.
    pub(crate) async fn run(self, peer: &mut SessionPeer) -> io::Result<Ending> {
        let Self {
            env,
            socket,
            mut streams,
        } = self;
        let (mut reader, mut writer) = tokio::io::split(socket);
        let (mut buffer, mut unsent) = (vec![0; READ_BUFFER_BYTES], Bytes::new());
        let mut takes_input = true;
        let dropped = || io::Error::other("the session was dropped");
        while !streams.unfinished.is_empty() || !streams.received.is_empty() {
            luthier_env::select! {
                () = peer.output.closed() => {
                    if streams.ending.is_input_closed {
                        let delivered = deliver_input(&unsent, &mut reader, &mut writer);
                        let _ = env.timeout(DELIVERY_TIMEOUT, delivered).await;
                    }
                    return Err(dropped());
                }
                written = writer.write(&unsent), if !unsent.is_empty() => match written {
                    Ok(count @ 1..) => unsent.advance(count),
                    // The output that is still to be read has the result.
                    _ => {
                        (unsent, takes_input) = (Bytes::new(), false);
                        peer.input.close();
                    }
                },
                command = peer.input.recv(), if takes_input && unsent.is_empty() => {
                    takes_input = command.is_some();
                    unsent = streams.encode(command.unwrap_or(Command::Close));
                }
                permit = peer.output.reserve(), if !streams.received.is_empty() => {
                    if let Some(output) = streams.received.pop_front() {
                        permit.map_err(|_| dropped())?.send(output);
                    }
                }
                read = reader.read(&mut buffer), if streams.received.is_empty() => {
                    match read.and_then(|count| streams.receive(&buffer[..count])) {
                        // The status is the last thing that the server sends.
                        Err(_) if !streams.ending.status.is_empty() => break,
                        other => other?,
                    }
                }
            }
        }
        Ok(streams.ending)
    }
}

impl Streams {
    fn new() -> Self {
        Self {
            connection: Connection::new(Role::Client),
            channels: vec![],
            unanswered: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            received: VecDeque::new(),
            ending: Ending::default(),
        }
    }

    fn open(&mut self, channel: Channel, headers: &Headers) -> StreamId {
        let id = self.connection.open(headers);
        self.channels.push((channel, id));
        self.unanswered.insert(id);
        if !matches!(channel, Channel::Stdin | Channel::Resize) {
            self.unfinished.insert(id);
        }
        id
    }

    fn id(&self, channel: Channel) -> Option<StreamId> {
        self.channels
            .iter()
            .find(|(known, _)| *known == channel)
            .map(|(_, id)| *id)
    }

    fn encode(&mut self, command: Command) -> Bytes {
        match (command, self.id(Channel::Stdin), self.id(Channel::Resize)) {
            (Command::Data(data), Some(stdin), _) => self.connection.send(stdin, &data),
            (Command::Close, Some(stdin), _) => {
                self.connection.finish(stdin);
                self.ending.is_input_closed = true;
            }
            (Command::Resize { columns, rows }, _, Some(resize)) => {
                let size = TerminalSize {
                    width: columns,
                    height: rows,
                };
                self.connection.send(resize, size.to_json().as_bytes());
            }
            _ => {}
        }
        self.connection.take_output()
    }

    fn receive(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Err(io::Error::other(
                "the streaming server closed the connection",
            ));
        }
        for event in self.connection.receive(bytes).map_err(io::Error::other)? {
            match event {
                Event::Replied(id, _) => _ = self.unanswered.remove(&id),
                Event::Finished(id) | Event::Reset(id, _) => {
                    self.unanswered.remove(&id);
                    self.unfinished.remove(&id);
                }
                Event::Data(id, data) if Some(id) == self.id(Channel::Error) => {
                    self.ending.status.extend_from_slice(&data);
                    self.ending.status.truncate(MAX_STATUS_BYTES);
                }
                Event::Data(id, data) if Some(id) == self.id(Channel::Stderr) => {
                    self.received.push_back(Output::Stderr(data));
                }
                Event::Data(_, data) => self.received.push_back(Output::Stdout(data)),
                _ => {}
            }
        }
        // The server ignores window updates. One that arrived after it has closed its socket would
        // reset the connection, and cut off the output in transit.
        self.connection.take_output();
        Ok(())
    }
}

/// Waits until the server has read the input of a dropped session. Closing the socket with output
/// unread would reset the connection, and discard the input in transit.
async fn deliver_input(
    unsent: &[u8],
    reader: &mut (impl tokio::io::AsyncRead + Unpin),
    writer: &mut (impl tokio::io::AsyncWrite + Unpin),
) {
    let send = async {
        writer.write_all(unsent).await?;
        writer.shutdown().await
    };
    let mut discarded = tokio::io::sink();
    let _ = futures::future::join(send, tokio::io::copy(reader, &mut discarded)).await;
}

async fn upgrade(env: &Env, url: &str, protocol: &str) -> io::Result<TokioIo<Upgraded>> {
    let url: Uri = url.parse().map_err(io::Error::other)?;
    let (Some("http"), Some(server)) = (url.scheme_str(), url.authority()) else {
        return Err(io::Error::other(
            "the runtime's streaming server must use plain HTTP; turn its TLS off",
        ));
    };
    let unreachable = |e| io::Error::other(format!("the streaming server at {server}: {e}"));
    let socket = TcpStream::connect(server.as_str())
        .await
        .map_err(unreachable)?;
    socket.set_nodelay(true)?;

    let request = Request::post(url.path())
        .header(header::HOST, server.as_str())
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header(PROTOCOL_HEADER, protocol)
        .body(String::new());
    let response = Http1::new(env)
        .send(socket, request.map_err(io::Error::other)?)
        .await;
    let response = response.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status();
        return Err(io::Error::other(format!(
            "the streaming server at {server} returned {status}"
        )));
    }
    hyper::upgrade::on(response)
        .await
        .map(TokioIo::new)
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn input_of_a_dropped_session_reaches_a_container_that_echoes_it() {
        let (ours, theirs) = tokio::io::duplex(16);
        let (mut reader, mut writer) = tokio::io::split(ours);
        let echo = async move {
            let (mut from, mut to) = tokio::io::split(theirs);
            tokio::io::copy(&mut from, &mut to).await.unwrap()
        };
        let deliver = deliver_input(&[0; 1000], &mut reader, &mut writer);

        let env = Env::simulated(1);
        let both = env.timeout(DELIVERY_TIMEOUT, futures::future::join(deliver, echo));
        assert_eq!(both.await.ok(), Some(((), 1000)));
    }
}
