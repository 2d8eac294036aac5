//! Cuts a client's WebSocket messages (RFC 6455, section 5) into small ones as they arrive.
//!
//! Some clients send a whole file as one message. tungstenite would hold all of it, and a session
//! queues a number of messages, whatever their size.

use luthier_streams::{PORT_FORWARD_TUNNEL_PROTOCOL, Subprotocol};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A multiple of four, so that neither a mask nor a group of base64 is cut.
pub(super) const MAX_PIECE_BYTES: usize = 16 << 10;
const MAX_CONTROL_BYTES: u64 = 125;

// The first byte of a frame.
const FINAL: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CONTROL: u8 = 8;
// The second byte.
const MASKED: u8 = 0x80;
const LENGTH_U16: u8 = 126;
const LENGTH_U64: u8 = 127;

/// Copies frames until either side fails or ends. Each piece is a binary message that starts with
/// the channel of its source, if `protocol` has channels.
pub(super) async fn copy(
    protocol: &str,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let channel_bytes = usize::from(protocol != PORT_FORWARD_TUNNEL_PROTOCOL);
    let is_base64 = Subprotocol::choose([protocol]).is_some_and(Subprotocol::is_text);
    let piece_end = channel_bytes + MAX_PIECE_BYTES;
    let mut unfinished = None;
    loop {
        let mut frame = Frame::read_head(&mut from).await?;
        if frame.kind & CONTROL != 0 && frame.unread <= MAX_CONTROL_BYTES {
            let payload = frame.read_part(&mut from).await?;
            to.write_all(&encode(frame.kind, &payload)).await?;
            continue;
        }

        let mut message = match (frame.kind & !FINAL, unfinished.take()) {
            (TEXT | BINARY, None) => Vec::new(),
            (CONTINUATION, Some(message)) => message,
            _ => {
                return Err(io::Error::other(format!(
                    "unexpected frame {:#04x}",
                    frame.kind
                )));
            }
        };
        while frame.unread > 0 {
            let mut part = frame.read_part(&mut from).await?;
            if is_base64 {
                part.retain(|byte| !matches!(byte, b'\r' | b'\n'));
            }
            message.append(&mut part);
            if message.len() > piece_end {
                to.write_all(&encode(FINAL | BINARY, &message[..piece_end]))
                    .await?;
                message.drain(channel_bytes..piece_end);
            }
        }

        if frame.kind & FINAL == 0 {
            unfinished = Some(message);
        } else {
            to.write_all(&encode(FINAL | BINARY, &message)).await?;
        }
    }
}

/// A frame whose payload is being read.
struct Frame {
    /// The flags and the opcode.
    kind: u8,
    mask: [u8; 4],
    unread: u64,
}

impl Frame {
    async fn read_head(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        let length = from.read_u8().await?;
        let unread = match length.checked_sub(MASKED) {
            None => return Err(io::Error::other("a client's frame must be masked")),
            Some(LENGTH_U16) => u64::from(from.read_u16().await?),
            Some(LENGTH_U64) => from.read_u64().await?,
            Some(short) => u64::from(short),
        };
        let mask = from.read_u32().await?.to_be_bytes();
        Ok(Self { kind, mask, unread })
    }

    async fn read_part(&mut self, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
        let mut part = vec![0_u8; self.unread.min(MAX_PIECE_BYTES as u64) as usize];
        from.read_exact(&mut part).await?;
        self.unread -= part.len() as u64;

        for (index, byte) in part.iter_mut().enumerate() {
            *byte ^= self.mask[index % 4];
        }
        Ok(part)
    }
}

/// Returns a frame with a mask of zeros. The payload must be below 64 KiB.
fn encode(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![kind];
    if payload.len() < usize::from(LENGTH_U16) {
        frame.push(MASKED | payload.len() as u8);
    } else {
        frame.push(MASKED | LENGTH_U16);
        frame.extend_from_slice(&(payload.len() as u16).to_be_bytes());
    }
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(payload);
    frame
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_tungstenite::tungstenite::{Message, WebSocket, protocol::Role};

    async fn cut(protocol: &str, sent: &[u8]) -> Vec<Message> {
        let mut copied = Vec::new();
        copy(protocol, sent, &mut copied).await.unwrap_err();
        let mut socket = WebSocket::from_partially_read(io::empty(), copied, Role::Server, None);
        std::iter::from_fn(|| socket.read().ok()).collect()
    }

    #[tokio::test]
    async fn large_message_arrives_in_pieces_that_repeat_its_channel() {
        let data = Vec::from_iter((0..100_000_usize).map(|n| b'a' + (n % 23) as u8));
        for (protocol, start, channel) in [
            ("v5.channel.k8s.io", "\x02", "\x02"),
            ("base64.channel.k8s.io", "0\r\n", "0"),
            (PORT_FORWARD_TUNNEL_PROTOCOL, "", ""),
        ] {
            let message =
                |start: &str, data: &[u8]| Message::binary([start.as_bytes(), data].concat());
            let sent = io::Cursor::new(Vec::<u8>::new());
            let mut client = WebSocket::from_raw_socket(sent, Role::Client, None);
            client.send(message(start, &data)).unwrap();

            let wanted = data
                .chunks(MAX_PIECE_BYTES)
                .map(|piece| message(channel, piece));
            let pieces = cut(protocol, client.get_ref().get_ref()).await;
            assert!(pieces.into_iter().eq(wanted), "{protocol}");
        }
    }

    #[tokio::test]
    async fn fragments_are_joined_around_a_ping_and_a_stray_one_ends_the_input() {
        let frames = [
            encode(TEXT, b"\0a"),
            encode(0x89, b"p"),
            encode(FINAL | CONTINUATION, b"b"),
            encode(FINAL | CONTINUATION, b"c"),
            encode(FINAL | BINARY, b"\0d"),
        ];
        let wanted = [Message::Ping("p".into()), Message::binary("\0ab")];
        assert_eq!(cut("", &frames.concat()).await, wanted);
    }
}
