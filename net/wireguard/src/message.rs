//! The messages with which nodes find their paths, one in each UDP datagram.
//!
//! They travel only inside the tunnel, so WireGuard authenticates their source address and rejects
//! replays. A message of an unknown type, and bytes after a known one, are ignored.

use crate::key::{KEY_BYTES, PublicKey};

const PING: u8 = 1;
const PONG: u8 = 2;
const ASK: u8 = 3;
const OFFER: u8 = 4;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Ping,
    Pong,
    /// Asks the receiver to relay between the sender and `peer`.
    Ask {
        peer: PublicKey,
    },
    /// Names the port of the sender that leads to `peer`.
    Offer {
        peer: PublicKey,
        port: u16,
    },
}

impl Message {
    pub(crate) fn encode(self) -> Vec<u8> {
        match self {
            Self::Ping => vec![PING],
            Self::Pong => vec![PONG],
            Self::Ask { peer } => [&[ASK][..], &peer.0].concat(),
            Self::Offer { peer, port } => [&[OFFER][..], &peer.0, &port.to_be_bytes()].concat(),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, body) = bytes.split_first()?;
        let peer = || body.first_chunk().copied().map(PublicKey);
        match *kind {
            PING => Some(Self::Ping),
            PONG => Some(Self::Pong),
            ASK => Some(Self::Ask { peer: peer()? }),
            OFFER => Some(Self::Offer {
                peer: peer()?,
                port: u16::from_be_bytes(*body.get(KEY_BYTES..)?.first_chunk()?),
            }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_decoded_only_when_it_is_whole() {
        let peer = PublicKey([7; KEY_BYTES]);
        let offer = Message::Offer { peer, port: 40_000 };
        for message in [Message::Ping, Message::Pong, Message::Ask { peer }, offer] {
            let bytes = message.encode();
            assert_eq!(Message::decode(&bytes), Some(message));
            assert!((0..bytes.len()).all(|end| Message::decode(&bytes[..end]).is_none()));
        }
        assert_eq!(Message::decode(&[9]), None);
    }
}
