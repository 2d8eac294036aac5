//! The standard streams of the shell.

use super::MAX_TEXT_BYTES;
use crate::{Command, MemoryDisk, Output, simulated::process::Process};
use luthier_env::lock;
use std::{
    mem::take,
    path::PathBuf,
    sync::{Arc, Mutex},
};
use tokio::sync::mpsc;

/// The input of a command. The default is empty.
#[derive(Default)]
pub(in crate::simulated) struct Stdin {
    buffer: Vec<u8>,
    session: Option<mpsc::Receiver<Command>>,
    tty: bool,
}

impl Stdin {
    pub(in crate::simulated) fn from_session(input: mpsc::Receiver<Command>, tty: bool) -> Self {
        Self {
            buffer: Vec::new(),
            session: Some(input),
            tty,
        }
    }

    pub(super) fn from_data(buffer: Vec<u8>) -> Self {
        Self {
            buffer,
            ..Self::default()
        }
    }

    /// Returns the data that is available, or `None` at the end.
    pub(super) async fn chunk(&mut self) -> Option<Vec<u8>> {
        while self.buffer.is_empty() && self.receive().await {}
        Some(take(&mut self.buffer)).filter(|data| !data.is_empty())
    }

    /// Returns the next line without its newline, or `None` at the end.
    pub(super) async fn line(&mut self) -> Option<String> {
        let is_whole = |data: &[u8]| data.contains(&b'\n') || data.len() >= MAX_TEXT_BYTES;
        while !is_whole(&self.buffer) && self.receive().await {}
        let line = self.buffer.split_inclusive(|byte| *byte == b'\n').next()?;
        let text = String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(line)).into_owned();
        self.buffer.drain(..line.len());
        Some(text)
    }

    /// Waits for one message of the session. Returns false at the end.
    async fn receive(&mut self) -> bool {
        let Some(session) = &mut self.session else {
            return false;
        };
        match session.recv().await {
            Some(Command::Data(data)) => {
                let typed = |byte| {
                    if self.tty && byte == b'\r' {
                        b'\n'
                    } else {
                        byte
                    }
                };
                self.buffer.extend(data.into_iter().map(typed));
            }
            Some(Command::Resize { .. }) => {}
            Some(Command::Close) | None => self.session = None,
        }
        true
    }
}

/// The destination of stdout or stderr.
#[derive(Clone)]
pub(in crate::simulated) enum Sink {
    Null,
    Buffer(Arc<Mutex<Vec<u8>>>),
    File(MemoryDisk, PathBuf),
    /// The container's log: stderr if true, or else stdout.
    Log(Arc<Process>, bool),
    Session {
        output: mpsc::Sender<Output>,
        stderr: bool,
        tty: bool,
    },
}

impl Sink {
    pub(in crate::simulated) fn buffer() -> Self {
        Self::Buffer(Arc::default())
    }

    /// Returns what a buffer has collected, and empties it.
    pub(in crate::simulated) fn take(&self) -> Vec<u8> {
        match self {
            Self::Buffer(buffer) => take(&mut lock(buffer)),
            _ => Vec::new(),
        }
    }

    pub(super) async fn write(&self, data: &[u8]) {
        match self {
            _ if data.is_empty() => {}
            Self::Null => {}
            Self::Buffer(buffer) => {
                let mut buffer = lock(buffer);
                let room = MAX_TEXT_BYTES - buffer.len();
                buffer.extend_from_slice(&data[..room.min(data.len())]);
            }
            Self::File(disk, path) => disk.append(path, data),
            Self::Log(process, stderr) => process.print(*stderr, data).await,
            Self::Session {
                output,
                stderr,
                tty,
            } => Self::send(output, *stderr, *tty, data).await,
        }
    }

    /// Sends output to a session, which may have ended.
    pub(in crate::simulated) async fn send(
        output: &mpsc::Sender<Output>,
        stderr: bool,
        tty: bool,
        data: &[u8],
    ) {
        let message = if tty {
            let lines: Vec<_> = data.split(|byte| *byte == b'\n').collect();
            Output::Stdout(lines.join(&b"\r\n"[..]).into())
        } else if stderr {
            Output::Stderr(data.to_vec().into())
        } else {
            Output::Stdout(data.to_vec().into())
        };
        let _ = output.send(message).await;
    }
}
