//! The channels, protocol versions and messages of exec and attach.
//!
//! Source: `k8s.io/apimachinery/pkg/util/remotecommand/constants.go`.

use crate::Error;
use bytes::{BufMut, Bytes, BytesMut};

/// A byte stream of an exec or attach session.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Channel {
    /// Input from the client to the process.
    Stdin = 0,
    /// The process's stdout, or all its output if it has a terminal.
    Stdout = 1,
    /// The process's stderr. Unused with a terminal.
    Stderr = 2,
    /// The final [`Outcome`](crate::Outcome), which is sent once.
    Error = 3,
    /// [`TerminalSize`]s from the client.
    Resize = 4,
}

impl Channel {
    /// Returns the channel's name in SPDY's `streamtype` header.
    pub fn stream_type(self) -> &'static str {
        match self {
            Self::Stdin => "stdin",
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Error => "error",
            Self::Resize => "resize",
        }
    }

    /// Returns the channel that a `streamtype` header names.
    pub fn of_stream_type(name: &str) -> Option<Self> {
        [
            Self::Stdin,
            Self::Stdout,
            Self::Stderr,
            Self::Error,
            Self::Resize,
        ]
        .into_iter()
        .find(|c| c.stream_type() == name)
    }

    pub(crate) fn of_number(n: u8) -> Option<Self> {
        Some(match n {
            0 => Self::Stdin,
            1 => Self::Stdout,
            2 => Self::Stderr,
            3 => Self::Error,
            4 => Self::Resize,
            _ => return None,
        })
    }
}

/// A version of the exec and attach protocol, which runs over WebSocket or SPDY.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// Reports the exit as a JSON `Status`. Over WebSocket, stdin cannot be closed separately.
    V4,
    /// Extends v4 with closing of single channels. WebSocket only (KEP-4006).
    V5,
}

impl Protocol {
    /// Returns the name used in `Sec-WebSocket-Protocol` and `X-Stream-Protocol-Version`.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "v4.channel.k8s.io",
            Self::V5 => "v5.channel.k8s.io",
        }
    }

    /// Returns the newest supported version that a client offers. Each item may be a
    /// comma-separated list, as in a header.
    pub fn choose<'a>(offered: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        offered
            .into_iter()
            .flat_map(|names| names.split(','))
            .filter_map(|name| {
                [Self::V4, Self::V5]
                    .into_iter()
                    .find(|p| p.name() == name.trim())
            })
            .max()
    }
}

/// A binary WebSocket message.
///
/// ```
/// use luthier_streams::{Channel, Message};
///
/// let message = Message::Data(Channel::Stdout, "hi".into());
/// assert_eq!(message.encode(), "\x01hi");
/// assert_eq!(Message::decode(message.encode()), Ok(message));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Data on a channel. It may be empty: clients send an empty message to open a channel.
    Data(Channel, Bytes),
    /// The end of the sender's data on this channel ([`Protocol::V5`]).
    Close(Channel),
}

/// The reserved channel number of a close message.
const CLOSE: u8 = 255;

impl Message {
    /// Decodes the payload of a WebSocket message.
    ///
    /// # Errors
    /// [`Error::Channel`] if the channel number is missing or unknown.
    pub fn decode(mut payload: Bytes) -> Result<Self, Error> {
        if payload.is_empty() {
            return Err(Error::Channel);
        }
        let number = payload.split_to(1)[0];
        if number == CLOSE {
            let closed = payload.first().copied().and_then(Channel::of_number);
            return closed.map(Self::Close).ok_or(Error::Channel);
        }
        let channel = Channel::of_number(number).ok_or(Error::Channel)?;
        Ok(Self::Data(channel, payload))
    }

    /// Encodes the payload of a WebSocket message.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Data(channel, data) => {
                let mut out = BytesMut::with_capacity(1 + data.len());
                out.put_u8(*channel as u8);
                out.put_slice(data);
                out.freeze()
            }
            Self::Close(channel) => Bytes::copy_from_slice(&[CLOSE, *channel as u8]),
        }
    }
}

/// The size of a client's terminal, in characters.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct TerminalSize {
    /// The number of columns.
    pub width: u16,
    /// The number of rows.
    pub height: u16,
}

impl TerminalSize {
    /// Parses a resize message such as `{"Width":80,"Height":24}`. Returns `None` for malformed
    /// input, which the caller should ignore.
    pub fn from_json(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let number = |name: &str| {
            let rest = &text[text.find(name)? + name.len()..];
            let rest = rest.trim_start_matches([' ', ':']);
            let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
            rest[..digits].parse().ok()
        };
        Some(Self {
            width: number("\"Width\"")?,
            height: number("\"Height\"")?,
        })
    }

    /// Encodes the size as a resize message.
    pub fn to_json(self) -> String {
        format!("{{\"Width\":{},\"Height\":{}}}", self.width, self.height)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn choose_picks_the_newest_offered_protocol() {
        assert_eq!(
            Protocol::choose(["v4.channel.k8s.io, v5.channel.k8s.io"]),
            Some(Protocol::V5)
        );
        assert_eq!(
            Protocol::choose(["channel.k8s.io", "v4.channel.k8s.io"]),
            Some(Protocol::V4)
        );
        assert_eq!(Protocol::choose(["v3.channel.k8s.io"]), None);
    }

    #[test]
    fn terminal_size_parses_valid_json_and_rejects_the_rest() {
        let size = TerminalSize {
            width: 80,
            height: 24,
        };
        assert_eq!(
            TerminalSize::from_json(size.to_json().as_bytes()),
            Some(size)
        );
        assert_eq!(
            TerminalSize::from_json(b"{\"Width\": 80, \"Height\": 24}\n"),
            Some(size)
        );
        for bad in [
            "",
            "{}",
            "{\"Width\":70000,\"Height\":1}",
            "{\"Width\":\"x\"}",
        ] {
            assert_eq!(TerminalSize::from_json(bad.as_bytes()), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn decode_never_panics_and_messages_round_trip(payload: Vec<u8>) {
            let payload = Bytes::from(payload);
            if let Ok(m) = Message::decode(payload.clone()) {
                let again = m.encode();
                prop_assert_eq!(Message::decode(again).unwrap(), m);
            }
            let _ = TerminalSize::from_json(&payload);
        }
    }
}
