//! Bidirectional streams for exec, attach and port-forward.

use crate::{ContainerId, Error, Result, SandboxId};
use bytes::Bytes;
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tokio::sync::mpsc;

/// A request to open a [`Session`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamRequest {
    /// Runs a command in a running container.
    Exec {
        /// The container to run the command in.
        container: ContainerId,
        /// The executable and its arguments.
        command: Vec<String>,
        /// Whether the caller sends input. Otherwise stdin is empty.
        stdin: bool,
        /// Whether to allocate a TTY, in which case all output is [`Output::Stdout`].
        tty: bool,
    },
    /// Attaches to a container's main process. Earlier output is not replayed.
    Attach {
        /// The container to attach to.
        container: ContainerId,
        /// Whether the caller sends input.
        stdin: bool,
    },
    /// Connects to a port on the pod's loopback address. Data arrives as [`Output::Stdout`].
    PortForward {
        /// The pod's sandbox.
        sandbox: SandboxId,
        /// The TCP port.
        port: u16,
    },
}

/// A bidirectional byte stream with half-close, terminal resizing and a final exit code.
///
/// A runtime creates one with [`Session::new`] and keeps the [`SessionPeer`]. Each direction
/// buffers at most [`Session::CHANNEL_CAPACITY`] messages, and then the sender waits.
///
/// ```
/// use luthier_runtime::{Output, Session};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let (session, peer) = Session::new();
/// peer.output.send(Output::Stdout("hi".into())).await.unwrap();
/// peer.output.send(Output::End(Ok(0))).await.unwrap();
/// assert_eq!(session.collect().await.unwrap(), (b"hi".to_vec(), vec![], 0));
/// # });
/// ```
#[derive(Debug)]
pub struct Session {
    /// The sender for input to the process.
    pub input: Input,
    /// The stream of output from the process.
    pub output: Outputs,
}

/// The runtime's end of a [`Session`].
#[derive(Debug)]
pub struct SessionPeer {
    /// The caller's input. It yields `None` once the caller has dropped its [`Input`].
    pub input: mpsc::Receiver<Command>,
    /// The sender for output. It fails once the caller has dropped its [`Outputs`].
    pub output: mpsc::Sender<Output>,
}

/// A message from the caller to the process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// Data for stdin or for the forwarded connection.
    Data(Bytes),
    /// The end of the data. Resize messages may still follow.
    Close,
    /// The terminal has a new size, in characters.
    Resize {
        /// The width in characters.
        columns: u16,
        /// The height in characters.
        rows: u16,
    },
}

/// A message from the process to the caller.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Output {
    /// Data from stdout, from a terminal or from the forwarded connection.
    Stdout(Bytes),
    /// Data from stderr.
    Stderr(Bytes),
    /// The last message of a session: the exit code (0 for a closed connection), or an error.
    End(Result<i32>),
}

impl Session {
    /// The maximum number of buffered messages in each direction.
    pub const CHANNEL_CAPACITY: usize = 16;

    /// Creates a session and the runtime's end of it.
    pub fn new() -> (Self, SessionPeer) {
        let (to, input) = mpsc::channel(Self::CHANNEL_CAPACITY);
        let (output, from) = mpsc::channel(Self::CHANNEL_CAPACITY);
        (
            Self {
                input: Input(to),
                output: Outputs(from),
            },
            SessionPeer { input, output },
        )
    }

    /// Creates a session that ends immediately with the given result.
    pub fn ended(with: Result<i32>) -> Self {
        let (session, peer) = Self::new();
        peer.output
            .try_send(Output::End(with))
            .expect("a new channel has capacity");
        session
    }

    /// Closes the input, waits for the session to end, and returns stdout, stderr and the exit
    /// code.
    ///
    /// # Errors
    /// The error that ended the session.
    pub async fn collect(mut self) -> Result<(Vec<u8>, Vec<u8>, i32)> {
        self.input.close().await;
        let (mut out, mut err) = (Vec::new(), Vec::new());
        loop {
            match self.output.next().await {
                Some(Output::Stdout(b)) => out.extend_from_slice(&b),
                Some(Output::Stderr(b)) => err.extend_from_slice(&b),
                Some(Output::End(code)) => return Ok((out, err, code?)),
                None => {
                    return Err(Error::new(crate::ErrorKind::Unavailable, "read", "session"));
                }
            }
        }
    }
}

/// The input half of a [`Session`]. Dropping all clones closes it. The process is terminated only
/// when the [`Outputs`] are dropped too.
#[derive(Clone, Debug)]
pub struct Input(mpsc::Sender<Command>);

impl Input {
    /// Sends data, waiting while the buffer is full. Returns `false` once the process accepts no
    /// more input.
    pub async fn send(&self, data: impl Into<Bytes>) -> bool {
        self.0.send(Command::Data(data.into())).await.is_ok()
    }

    /// Signals the end of the data. Output continues.
    pub async fn close(&self) {
        let _ = self.0.send(Command::Close).await;
    }

    /// Waits until the runtime has taken all messages from the buffer, or accepts no more.
    ///
    /// A runtime handles them in order. After [`close`](Self::close), it has therefore passed on
    /// all data, and dropping the session loses none.
    pub async fn flush(&self) {
        let _ = self.0.reserve_many(self.0.max_capacity()).await;
    }

    /// Sets the terminal's size in characters.
    pub async fn resize(&self, columns: u16, rows: u16) {
        let _ = self.0.send(Command::Resize { columns, rows }).await;
    }
}

/// The output half of a [`Session`]. It ends with [`Output::End`], unless the session was
/// interrupted.
#[derive(Debug)]
pub struct Outputs(mpsc::Receiver<Output>);

impl Outputs {
    /// Returns the next message, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Output> {
        self.0.recv().await
    }
}

impl futures::Stream for Outputs {
    type Item = Output;
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Output>> {
        self.0.poll_recv(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn collect_returns_stdout_stderr_and_exit_code() {
        let (session, mut peer) = Session::new();
        let program = async move {
            assert_eq!(peer.input.recv().await, Some(Command::Close));
            for piece in [
                Output::Stdout("a".into()),
                Output::Stderr("b".into()),
                Output::End(Ok(3)),
            ] {
                peer.output.send(piece).await.unwrap();
            }
        };
        let (got, ()) = tokio::join!(session.collect(), program);
        assert_eq!(got.unwrap(), (b"a".to_vec(), b"b".to_vec(), 3));
    }

    #[tokio::test]
    async fn collect_fails_if_the_peer_is_dropped_before_the_end() {
        let (session, peer) = Session::new();
        drop(peer);
        assert!(session.collect().await.is_err());
    }
}
