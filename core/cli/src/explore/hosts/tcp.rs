//! Canned replies on a stream of bytes.

use crate::explore::document::Field;
use std::{io, sync::Arc};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const FIELDS: [&str; 5] = ["expect", "expectHex", "send", "sendHex", "close"];
/// A connection is closed once this much input has matched no reply.
const MAX_PENDING_BYTES: usize = 1 << 20;
const READ_BYTES: usize = 16 << 10;
const MAX_REPORTED_BYTES: usize = 60;

#[derive(Debug)]
pub(in crate::explore) struct Reply {
    /// Empty for a greeting, which is sent when a connection opens.
    expect: Vec<u8>,
    send: Vec<u8>,
    close: bool,
}

pub(super) fn is_reply(field: &Field<'_>) -> bool {
    FIELDS.iter().any(|key| field.value.get(key).is_some())
}

impl Reply {
    pub(super) fn read(field: &Field<'_>) -> Self {
        field.allow_only(&FIELDS);
        Self {
            expect: read_bytes(field, "expect"),
            send: read_bytes(field, "send"),
            close: field.get("close").flag(),
        }
    }

    /// Returns the position of the expected bytes in `input`.
    fn find_in(&self, input: &[u8]) -> Option<usize> {
        if self.expect.is_empty() {
            return None;
        }
        input
            .windows(self.expect.len())
            .position(|it| it == self.expect)
    }
}

fn read_bytes(reply: &Field<'_>, key: &str) -> Vec<u8> {
    let text = reply.get(key).text().map(String::into_bytes);
    let hex = reply.get(&format!("{key}Hex")).parse(decode_hex);
    if text.is_some() && hex.is_some() {
        reply.refuse(format!("expected only one of {key} and {key}Hex"));
    }
    text.or(hex).unwrap_or_default()
}

fn decode_hex(text: &str) -> Result<Vec<u8>, &'static str> {
    let digits = text.chars().filter(|it| !it.is_whitespace());
    let digits = Vec::from_iter(digits.map(|it| it.to_digit(16)));
    let byte = |pair: &[Option<u32>]| match pair {
        [Some(high), Some(low)] => Ok((high * 16 + low) as u8),
        _ => Err("expected pairs of hexadecimal digits"),
    };
    digits.chunks(2).map(byte).collect()
}

/// Input that awaits a reply. It is reported on drop, since a run may end while the program waits.
struct Pending<F: Fn(String)> {
    bytes: Vec<u8>,
    /// Whether the bytes are only the rest of a message that got a reply.
    is_answered: bool,
    report: F,
}

impl<F: Fn(String)> Pending<F> {
    /// Removes the input up to the end of the earliest match, and returns its reply.
    fn take_match<'a>(&mut self, replies: &'a [Reply]) -> Option<&'a Reply> {
        let matches = replies
            .iter()
            .filter_map(|it| Some((it.find_in(&self.bytes)?, it)));
        let (start, reply) = matches.min_by_key(|(start, _)| *start)?;
        self.bytes.drain(..start + reply.expect.len());
        self.is_answered = true;
        Some(reply)
    }
}

impl<F: Fn(String)> Drop for Pending<F> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.bytes.truncate(MAX_REPORTED_BYTES);
            (self.report)(format!("\"{}\"", self.bytes.escape_ascii()));
        }
    }
}

/// Serves one connection, and calls `report` if its last input matched no reply.
pub(super) async fn converse(
    replies: Arc<[Reply]>,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    report: impl Fn(String),
) -> io::Result<()> {
    let mut pending = Pending {
        bytes: Vec::with_capacity(READ_BYTES),
        is_answered: true,
        report,
    };
    let mut due = Vec::from_iter(replies.iter().filter(|it| it.expect.is_empty()));
    loop {
        for reply in due {
            stream.write_all(&reply.send).await?;
            stream.flush().await?;
            if reply.close {
                return stream.shutdown().await;
            }
        }
        if pending.bytes.len() > MAX_PENDING_BYTES
            || stream.read_buf(&mut pending.bytes).await? == 0
        {
            return Ok(());
        }
        pending.is_answered = false;
        due = std::iter::from_fn(|| pending.take_match(&replies)).collect();
    }
}
