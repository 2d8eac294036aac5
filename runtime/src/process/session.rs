//! Copies data between a [`Session`](crate::Session) and pipes, terminals, the shim or a port.

use super::client;
use crate::{
    Command, Error, ErrorKind, Output, SessionPeer, os,
    shim::wire::{FrameKind, Reply, decode, encode},
};
use bytes::Bytes;
use std::{
    fs::File,
    io::{self, Read, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::Arc,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, unix::AsyncFd},
    net::{TcpStream, unix::OwnedWriteHalf},
    sync::mpsc,
};

/// The maximum size of one read.
const READ_BUFFER_BYTES: usize = 32 << 10;

fn read_error(what: &'static str, e: io::Error) -> Output {
    Output::End(Err(Error::failed("read", what, e)))
}

/// Serves an exec session. `fds` are the process's terminal, or its stdout, stderr and optional
/// stdin pipes. The shim reports the exit on `stream`.
pub(super) async fn program(peer: SessionPeer, fds: Vec<OwnedFd>, tty: bool, stream: UnixStream) {
    let output = peer.output.clone();
    if let Err(e) = run_program(peer, fds, tty, stream).await {
        let _ = output.send(read_error("program", e)).await;
    }
}

async fn run_program(
    peer: SessionPeer,
    fds: Vec<OwnedFd>,
    tty: bool,
    stream: UnixStream,
) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let mut stream = tokio::net::UnixStream::from_std(stream)?;
    let mut files = Vec::new();
    for fd in fds {
        files.push(Arc::new(os::register_async(File::from(fd))?));
    }
    let out = files.first().cloned();
    let err = files.get(1).cloned();
    let stdin = if tty {
        out.clone()
    } else {
        files.get(2).cloned()
    };
    drop(files);
    let SessionPeer { input, output } = peer;
    let ended = async {
        let (mut inbox, mut buffer) = (Vec::new(), [0; 4096]);
        loop {
            if let Some((_, payload)) = decode(&mut inbox)? {
                return match serde_json::from_slice(&payload)? {
                    Reply::Exited { code } => Ok(code),
                    other => Err(io::Error::other(format!("{other:?}"))),
                };
            }
            match stream.read(&mut buffer).await? {
                0 => {
                    return Err(io::Error::other(
                        "the shim closed the connection before the process exited",
                    ));
                }
                n => inbox.extend_from_slice(&buffer[..n]),
            }
        }
    };
    let reading = async {
        let (a, b) = (
            forward(out.as_deref(), &output, Output::Stdout),
            forward(err.as_deref(), &output, Output::Stderr),
        );
        futures::future::join(a, b).await;
        std::future::pending::<()>().await;
    };
    let writing = async {
        feed(input, stdin, tty).await;
        std::future::pending::<()>().await;
    };
    let code = luthier_env::select! {
        code = ended => code?,
        // The caller has disconnected. Closing the stream kills the process.
        () = output.closed() => return Ok(()),
        () = reading => return Ok(()),
        () = writing => return Ok(()),
    };
    // Drains the output written before the exit, without waiting for other processes that hold the
    // pipes open
    for (fd, wrap) in [
        (out, Output::Stdout as fn(Bytes) -> Output),
        (err, Output::Stderr),
    ] {
        let Some(fd) = fd else { continue };
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Ok(n @ 1..) = fd.get_ref().read(&mut buffer) {
            let chunk = Bytes::copy_from_slice(&buffer[..n]);
            if output.send(wrap(chunk)).await.is_err() {
                return Ok(());
            }
        }
    }
    let _ = output.send(Output::End(Ok(code))).await;
    Ok(())
}

/// Forwards all output of a descriptor to the caller.
async fn forward(
    from: Option<&AsyncFd<File>>,
    to: &mpsc::Sender<Output>,
    wrap: fn(Bytes) -> Output,
) {
    let Some(from) = from else { return };
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        // Reserves capacity before reading, so that cancellation loses no data
        let Ok(permit) = to.reserve().await else {
            return;
        };
        let read = from.async_io(tokio::io::Interest::READABLE, |mut f| f.read(&mut buffer));
        match read.await {
            Ok(n @ 1..) => permit.send(wrap(Bytes::copy_from_slice(&buffer[..n]))),
            // A PTY master returns EIO once its slave is closed
            Ok(_) | Err(_) => return,
        }
    }
}

/// Writes the caller's input to a descriptor, and closes the descriptor to signal EOF.
async fn feed(mut from: mpsc::Receiver<Command>, to: Option<Arc<AsyncFd<File>>>, tty: bool) {
    let mut to = to;
    while let Some(command) = from.recv().await {
        match (command, &to) {
            (Command::Data(data), Some(fd)) => {
                let mut rest = &data[..];
                while !rest.is_empty() {
                    let write = fd.async_io(tokio::io::Interest::WRITABLE, |mut f| f.write(rest));
                    match write.await {
                        Ok(n) => rest = &rest[n..],
                        Err(_) => {
                            to = None;
                            break;
                        }
                    }
                }
            }
            (Command::Resize { columns, rows }, Some(fd)) if tty => {
                let _ = os::set_window_size(fd.get_ref(), columns, rows);
            }
            (Command::Close, _) if !tty => to = None,
            _ => {}
        }
    }
}

/// Serves an attach session. The shim relays the main process's input and output over `stream`.
pub(super) async fn attached(peer: SessionPeer, stream: UnixStream) {
    let SessionPeer { input, output } = peer;
    let run = async {
        stream.set_nonblocking(true)?;
        let (mut from, to) = tokio::net::UnixStream::from_std(stream)?.into_split();
        let reading = async {
            let (mut inbox, mut buffer) = (Vec::new(), vec![0; READ_BUFFER_BYTES]);
            loop {
                while let Some((kind, payload)) = decode(&mut inbox)? {
                    let chunk = match kind {
                        FrameKind::Stdout => Output::Stdout(payload.into()),
                        FrameKind::Stderr => Output::Stderr(payload.into()),
                        FrameKind::Message => match serde_json::from_slice(&payload)? {
                            Reply::Exited { code } => return Ok(code),
                            other => return Err(io::Error::other(format!("{other:?}"))),
                        },
                        _ => continue,
                    };
                    if output.send(chunk).await.is_err() {
                        return Ok(0);
                    }
                }
                match from.read(&mut buffer).await? {
                    0 => {
                        return Err(io::Error::other(
                            "the shim closed the attach stream: its output was read too slowly",
                        ));
                    }
                    n => inbox.extend_from_slice(&buffer[..n]),
                }
            }
        };
        let writing = async {
            send_input(input, to).await;
            std::future::pending::<()>().await;
        };
        luthier_env::select! {
            code = reading => code,
            () = output.closed() => Ok(0),
            () = writing => Ok(0),
        }
    };
    let end = match run.await {
        Ok(code) => Output::End(Ok(code)),
        Err(e) => read_error("container", e),
    };
    let _ = output.send(end).await;
}

async fn send_input(mut from: mpsc::Receiver<Command>, mut to: OwnedWriteHalf) {
    let mut frame = Vec::new();
    while let Some(command) = from.recv().await {
        match command {
            Command::Data(data) => encode(FrameKind::Input, &data, &mut frame),
            Command::Close => encode(FrameKind::Close, &[], &mut frame),
            Command::Resize { columns, rows } => {
                let size = [columns.to_le_bytes(), rows.to_le_bytes()].concat();
                encode(FrameKind::Resize, &size, &mut frame);
            }
        }
        if to.write_all(&frame).await.is_err() {
            return;
        }
        frame.clear();
    }
    // Keeps the write half open: closing it would end the session while output continues
    std::future::pending::<()>().await;
}

/// Copies bytes between a session and a connection.
pub(super) async fn pump(peer: SessionPeer, stream: TcpStream) {
    let SessionPeer { mut input, output } = peer;
    let (mut from, mut to) = stream.into_split();
    let reading = async {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            match from.read(&mut buffer).await {
                Ok(0) => return Output::End(Ok(0)),
                Ok(n) => {
                    let chunk = Bytes::copy_from_slice(&buffer[..n]);
                    if output.send(Output::Stdout(chunk)).await.is_err() {
                        return Output::End(Ok(0));
                    }
                }
                Err(e) => return read_error("connection", e),
            }
        }
    };
    let writing = async {
        while let Some(command) = input.recv().await {
            let done = match command {
                Command::Data(data) => to.write_all(&data).await,
                Command::Close => break,
                Command::Resize { .. } => Ok(()),
            };
            if done.is_err() {
                break;
            }
        }
        let _ = to.shutdown().await;
        std::future::pending::<()>().await;
    };
    let end = luthier_env::select! {
        end = reading => end,
        () = output.closed() => return,
        () = writing => return,
    };
    let _ = output.send(end).await;
}

/// Converts a shim's failure reply to an error.
pub(super) fn reply_error(op: &'static str, subject: &str, reply: Reply) -> Error {
    let kind = match reply {
        Reply::NotFound => ErrorKind::NotFound,
        Reply::WrongState(why) => ErrorKind::WrongState(why),
        Reply::CannotRun(why) => ErrorKind::CannotRun(why),
        Reply::Failed(why) => ErrorKind::Failed(why),
        other => ErrorKind::Failed(format!("unexpected reply from the shim: {other:?}")),
    };
    Error::new(kind, op, subject)
}

/// Converts a failure to reach the shim to an error.
pub(super) fn connection_error(op: &'static str, subject: &str, e: io::Error) -> Error {
    if client::is_gone(&e) {
        Error::new(ErrorKind::Unavailable, op, subject).with_source(e)
    } else {
        Error::failed(op, subject, e)
    }
}
