use crate::Error;
use bytes::{BufMut, Bytes, BytesMut};

/// The byte streams of one exec or attach.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Channel {
    /// From the client to the process.
    Stdin = 0,
    /// From the process; with a terminal, all its output.
    Stdout = 1,
    /// From the process, without a terminal.
    Stderr = 2,
    /// How it ended, once, as an [`Outcome`](crate::Outcome).
    Error = 3,
    /// [`TerminalSize`]s from the client.
    Resize = 4,
}

impl Channel {
    /// The channel's name in SPDY's `streamtype` header.
    pub fn stream_type(self) -> &'static str {
        match self {
            Self::Stdin => "stdin",
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Error => "error",
            Self::Resize => "resize",
        }
    }

    /// The channel of a `streamtype` header.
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

/// What exec and attach speak, over WebSocket or inside SPDY.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// The end comes as a JSON status; over WebSocket stdin cannot be closed alone.
    V4,
    /// v4, and a channel can be closed: WebSocket only (KEP-4006).
    V5,
}

impl Protocol {
    /// Its name in `Sec-WebSocket-Protocol` and `X-Stream-Protocol-Version`.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "v4.channel.k8s.io",
            Self::V5 => "v5.channel.k8s.io",
        }
    }

    /// The newest one among what a client offers. Names may still be joined by commas, as in a header.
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

/// One binary WebSocket message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Bytes of a channel. Empty ones come: clients send them to open a channel.
    Data(Channel, Bytes),
    /// The sender writes no more to this channel ([`Protocol::V5`]).
    Close(Channel),
}

/// The channel number that stands for closing another.
const CLOSE: u8 = 255;

impl Message {
    /// Reads the payload of a message.
    ///
    /// # Errors
    /// [`Error::Channel`].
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

    /// The payload of a message.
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
    /// Columns.
    pub width: u16,
    /// Rows.
    pub height: u16,
}

impl TerminalSize {
    /// Reads what the resize channel carries: `{"Width":80,"Height":24}`. `None` for anything else, which is to be ignored.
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

    /// What a client sends on the resize channel.
    pub fn to_json(self) -> String {
        format!("{{\"Width\":{},\"Height\":{}}}", self.width, self.height)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_newest_protocol_wins_wherever_it_stands() {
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
    fn terminal_sizes_are_read_and_nonsense_is_ignored() {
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
        fn no_message_panics_and_what_is_read_is_written_back(payload: Vec<u8>) {
            let payload = Bytes::from(payload);
            if let Ok(m) = Message::decode(payload.clone()) {
                let again = m.encode();
                prop_assert_eq!(Message::decode(again).unwrap(), m);
            }
            let _ = TerminalSize::from_json(&payload);
        }
    }
}
