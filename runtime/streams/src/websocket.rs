//! Negotiation and framing of the WebSocket subprotocols.
//!
//! Source: `k8s.io/streaming/pkg/httpstream/wsstream/conn.go`.

use crate::{Channel, Error, Message, Outcome, Protocol};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

/// A WebSocket subprotocol of exec and attach, with the encoding of its messages.
///
/// ```
/// use luthier_streams::{Channel, Subprotocol};
///
/// let protocol = Subprotocol::choose(["base64.channel.k8s.io"]).unwrap();
/// assert!(protocol.is_text());
/// assert_eq!(protocol.encode(Channel::Stdout, "hi".into()), "1aGk=");
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Subprotocol {
    name: &'static str,
    base64: bool,
    /// `None` for the forms before v4.
    version: Option<Protocol>,
}

const SUBPROTOCOLS: [Subprotocol; 6] = [
    Subprotocol::new("", false, None),
    Subprotocol::new("channel.k8s.io", false, None),
    Subprotocol::new("base64.channel.k8s.io", true, None),
    Subprotocol::new("v4.channel.k8s.io", false, Some(Protocol::V4)),
    Subprotocol::new("v4.base64.channel.k8s.io", true, Some(Protocol::V4)),
    Subprotocol::new("v5.channel.k8s.io", false, Some(Protocol::V5)),
];

impl Subprotocol {
    const fn new(name: &'static str, base64: bool, version: Option<Protocol>) -> Self {
        Self {
            name,
            base64,
            version,
        }
    }

    /// Returns the first supported one of the names that a client offers, as Kubernetes does.
    /// Names may be joined by commas. A client that offers none gets the framing of
    /// `channel.k8s.io` under an empty name.
    pub fn choose<'a>(offered: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let names = offered.into_iter().flat_map(|names| names.split(','));
        let mut names = names.map(str::trim).filter(|n| !n.is_empty()).peekable();
        let find = |name: &str| SUBPROTOCOLS.into_iter().find(|p| p.name == name);
        match names.peek() {
            None => find(""),
            Some(_) => names.find_map(find),
        }
    }

    /// Returns the value of `Sec-WebSocket-Protocol`. If it is empty, the header must be left out.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Returns whether messages are sent as text, and not as binary.
    pub fn is_text(self) -> bool {
        self.base64
    }

    /// Encodes data of a channel as the payload of one message.
    pub fn encode(self, channel: Channel, data: Bytes) -> Bytes {
        if !self.base64 {
            return Message::Data(channel, data).encode();
        }
        let mut text = String::from(char::from(b'0' + channel as u8));
        STANDARD.encode_string(data, &mut text);
        text.into()
    }

    /// Decodes the payload of a message.
    ///
    /// # Errors
    /// [`Error::Channel`], [`Error::Base64`].
    pub fn decode(self, payload: Bytes) -> Result<Message, Error> {
        if !self.base64 {
            return Message::decode(payload);
        }
        let (digit, text) = payload.split_first().ok_or(Error::Channel)?;
        let channel = Channel::of_number(digit.wrapping_sub(b'0')).ok_or(Error::Channel)?;
        let is_line_break = |byte: &u8| matches!(byte, b'\r' | b'\n');
        let text: Vec<u8> = text.iter().copied().filter(|b| !is_line_break(b)).collect();
        let data = STANDARD.decode(text).map_err(|_| Error::Base64)?;
        Ok(Message::Data(channel, data.into()))
    }

    /// Returns the final payload of [`Channel::Error`]. From v4 on it is a `Status` in JSON;
    /// earlier versions send a failure's text, and nothing on success.
    pub fn report(self, outcome: &Outcome) -> Option<String> {
        match (self.version, outcome) {
            (Some(_), _) => Some(outcome.to_json()),
            (None, Outcome::Exited(0)) => None,
            (None, Outcome::Exited(code)) => Some(format!(
                "command terminated with non-zero exit code: {code}"
            )),
            (None, Outcome::Failed(why)) => Some(why.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn first_supported_offer_is_chosen_and_no_offer_is_the_unnamed_protocol() {
        let choose = |offers: &[&str]| Subprotocol::choose(offers.iter().copied()).map(|p| p.name);
        assert_eq!(choose(&[]), Some(""));
        assert_eq!(choose(&[""]), Some(""));
        assert_eq!(
            choose(&["x, channel.k8s.io", "v5.channel.k8s.io"]),
            Some("channel.k8s.io")
        );
        assert_eq!(choose(&["v3.channel.k8s.io,"]), None);
    }

    #[test]
    fn protocols_before_v4_report_only_failures_as_text() {
        let old = Subprotocol::choose(["channel.k8s.io"]).unwrap();
        assert_eq!(old.report(&Outcome::Exited(0)), None);
        let failed = old.report(&Outcome::Exited(3)).unwrap();
        assert_eq!(failed, "command terminated with non-zero exit code: 3");
    }

    proptest! {
        #[test]
        fn every_protocol_decodes_what_it_encodes_and_no_input_panics(data: Vec<u8>) {
            let data = Bytes::from(data);
            for protocol in SUBPROTOCOLS {
                let decoded = protocol.decode(protocol.encode(Channel::Resize, data.clone()));
                prop_assert_eq!(decoded, Ok(Message::Data(Channel::Resize, data.clone())));
                let _ = protocol.decode(data.clone());
            }
        }
    }
}
