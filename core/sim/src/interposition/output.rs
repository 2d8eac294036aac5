//! A program's standard output and standard error, as lines.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsRawFd, FromRawFd},
        unix::fs::FileExt,
    },
};

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 8192;

/// A file in memory, to which a program can write without ever waiting.
pub(super) struct Output {
    file: File,
    /// The number of the file's bytes that were read.
    offset: u64,
    /// Output that does not make a whole line yet.
    line: Vec<u8>,
    /// Whether `line` has changed since `unfinished_line` returned it.
    has_new_text: bool,
}

/// A reader of the panics that a Rust program prints.
#[derive(Default)]
pub(super) struct PanicReader {
    /// The first line of a panic, whose message is in the next.
    place: Option<String>,
}

impl Output {
    pub(super) fn new() -> io::Result<Self> {
        let file = memory_file()?;
        // SAFETY: The descriptor is open.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_APPEND) };
        Ok(Self {
            file,
            offset: 0,
            line: vec![],
            has_new_text: false,
        })
    }

    pub(super) fn writer(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Passes each new line to `log`. The program may go on writing meanwhile.
    pub(super) fn forward(&mut self, log: &mut dyn FnMut(&str)) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        // A shell's `> /dev/stderr` truncates the file.
        if length < self.offset {
            self.offset = 0;
        }

        while self.offset < length {
            let mut buffer = [0; MAX_LINE_BYTES];
            let room = &mut buffer[self.line.len()..];
            let count = self.file.read_at(room, self.offset)?;
            if count == 0 {
                break;
            }
            self.offset += count as u64;
            self.has_new_text = true;
            for piece in room[..count].split_inclusive(|byte| *byte == b'\n') {
                self.line.extend_from_slice(piece);
                if self.line.pop_if(|byte| *byte == b'\n').is_some()
                    || self.line.len() == MAX_LINE_BYTES
                {
                    log(&String::from_utf8_lossy(&self.line));
                    self.line.clear();
                }
            }
        }
        Ok(())
    }

    /// Returns the text after the last line break, if `forward` has added to it since the last call.
    pub(super) fn unfinished_line(&mut self) -> Option<String> {
        let is_new = std::mem::take(&mut self.has_new_text) && !self.line.is_empty();
        is_new.then(|| String::from_utf8_lossy(&self.line).into_owned())
    }

    /// Frees the file's memory. Nothing may have been written since the last `forward`.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.offset) > 0 {
            self.file.set_len(0)?;
        }
        Ok(())
    }

    /// Passes the rest to `log`, even without a line break.
    pub(super) fn finish(&mut self, log: &mut dyn FnMut(&str)) -> io::Result<()> {
        self.forward(log)?;
        if !self.line.is_empty() {
            log(&String::from_utf8_lossy(&std::mem::take(&mut self.line)));
        }
        Ok(())
    }
}

impl PanicReader {
    /// Returns the panic that `line` completes. One of the main thread shows in the exit status.
    pub(super) fn read(&mut self, line: &str) -> Option<String> {
        if let Some(place) = self.place.take() {
            return Some(format!("{place}\n{line}"));
        }
        let (thread, rest) = line.strip_prefix("thread '")?.split_once("' ")?;
        if thread != "main" && rest.ends_with(':') {
            self.place = Some(rest[rest.find("panicked at ")?..].to_owned());
        }
        None
    }
}

pub(super) fn memory_file() -> io::Result<File> {
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    // SAFETY: The name is a C string, and nothing else owns the new descriptor.
    match unsafe { libc::memfd_create(c"luthier".as_ptr(), flags) } {
        -1 => Err(io::Error::last_os_error()),
        fd => Ok(unsafe { File::from_raw_fd(fd) }),
    }
}
