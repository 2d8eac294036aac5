use crate::{ContainerId, Error, Result, SandboxId};
use bytes::Bytes;
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tokio::sync::mpsc;

/// What to open a [`Session`] to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamRequest {
    /// A new program in a running container.
    Exec {
        /// Where.
        container: ContainerId,
        /// Program and arguments.
        command: Vec<String>,
        /// Whether input will come; otherwise its standard input is empty.
        stdin: bool,
        /// On a terminal: all output is [`Output::Stdout`].
        tty: bool,
    },
    /// The container's own program, from now on.
    Attach {
        /// Which.
        container: ContainerId,
        /// Whether input will come.
        stdin: bool,
    },
    /// A connection to a port of the pod's loopback. Bytes come as [`Output::Stdout`].
    PortForward {
        /// Which pod.
        sandbox: SandboxId,
        /// TCP port.
        port: u16,
    },
}

/// Bytes both ways, with a half-close, window sizes and an end that says how it ended.
///
/// Implementors make one with [`Session::new`] and keep the other end. Both directions hold at most [`Session::CHANNEL_CAPACITY`]
/// pieces; whoever is faster waits.
#[derive(Debug)]
pub struct Session {
    /// Towards the program.
    pub input: Input,
    /// From the program.
    pub output: Outputs,
}

/// The runtime's end of a [`Session`].
#[derive(Debug)]
pub struct SessionPeer {
    /// What comes from the caller; `None` once the caller closed or dropped its input.
    pub input: mpsc::Receiver<Command>,
    /// What goes to the caller; fails once the caller is gone.
    pub output: mpsc::Sender<Output>,
}

/// What a caller sends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// For standard input, or the connection.
    Data(Bytes),
    /// No more data will come; sizes still may.
    Close,
    /// The terminal has a new size, in characters.
    Resize {
        /// Width.
        columns: u16,
        /// Height.
        rows: u16,
    },
}

/// What a program sends.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Output {
    /// Standard output, a terminal's output, or a connection's bytes.
    Stdout(Bytes),
    /// Standard error.
    Stderr(Bytes),
    /// The last of a session: the exit code (0 for a connection that ended), or what broke.
    End(Result<i32>),
}

impl Session {
    /// How many pieces wait in each direction.
    pub const CHANNEL_CAPACITY: usize = 16;

    /// A session and its far end.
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

    /// One that ends at once.
    pub fn ended(with: Result<i32>) -> Self {
        let (session, far) = Self::new();
        far.output
            .try_send(Output::End(with))
            .expect("the channel is empty");
        session
    }

    /// Closes the input and collects what comes: standard output, standard error, exit code.
    ///
    /// # Errors
    /// What broke the session.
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

/// The caller's way in. Dropping all clones closes it. The program ends only when the [`Outputs`] are dropped too.
#[derive(Clone, Debug)]
pub struct Input(mpsc::Sender<Command>);

impl Input {
    /// Sends data; waits while the program does not read. False once the program takes no more.
    pub async fn send(&self, data: impl Into<Bytes>) -> bool {
        self.0.send(Command::Data(data.into())).await.is_ok()
    }

    /// Says that no more data will come; output goes on.
    pub async fn close(&self) {
        let _ = self.0.send(Command::Close).await;
    }

    /// Tells a terminal its new size in characters.
    pub async fn resize(&self, columns: u16, rows: u16) {
        let _ = self.0.send(Command::Resize { columns, rows }).await;
    }
}

/// The program's output. A session that is whole ends with [`Output::End`]; one that just stops was cut off.
#[derive(Debug)]
pub struct Outputs(mpsc::Receiver<Output>);

impl Outputs {
    /// The next piece.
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
    async fn a_session_carries_both_outputs_and_the_end() {
        let (session, mut far) = Session::new();
        let program = async move {
            assert_eq!(far.input.recv().await, Some(Command::Close));
            for piece in [
                Output::Stdout("a".into()),
                Output::Stderr("b".into()),
                Output::End(Ok(3)),
            ] {
                far.output.send(piece).await.unwrap();
            }
        };
        let (got, ()) = tokio::join!(session.collect(), program);
        assert_eq!(got.unwrap(), (b"a".to_vec(), b"b".to_vec(), 3));
    }

    #[tokio::test]
    async fn a_session_that_just_stops_is_an_error() {
        let (session, far) = Session::new();
        drop(far);
        assert!(session.collect().await.is_err());
    }
}
