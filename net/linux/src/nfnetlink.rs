//! The netfilter netlink protocol: messages, attributes and a blocking socket.
//!
//! The numbers are those of `linux/netlink.h` and `linux/netfilter/nfnetlink.h`. Generic netlink
//! has a header of the same size, with the command in place of the family.

use nix::{
    errno::Errno,
    sys::{
        socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt},
        time::TimeVal,
    },
};
use std::{
    io,
    net::IpAddr,
    os::fd::{AsRawFd, OwnedFd},
};

pub(crate) const NLM_F_ACK: u16 = 0x4;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
const NFT_MSG_GETGEN: u16 = 0xa10;
const NFTA_GEN_ID: u16 = 1;
const NLM_F_REQUEST: u16 = 0x1;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;
const NLMSG_HEADER_BYTES: usize = 16;
const NFGEN_HEADER_BYTES: usize = 4;
/// The kernel puts at most 32 KiB of a dump into one datagram.
const RECEIVE_BYTES: usize = 64 << 10;
const RECEIVE_TIMEOUT_SECONDS: i64 = 10;

/// A sequence of netlink messages under construction.
#[derive(Debug, Default)]
pub struct Messages(Vec<u8>);

impl Messages {
    /// Appends a request whose attributes `body` writes.
    pub fn message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        body: impl FnOnce(&mut Self),
    ) {
        let start = self.0.len();
        self.0.extend_from_slice(&[0; 4]);
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0
            .extend_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
        self.0.extend_from_slice(&[0; 8]);
        self.0.extend_from_slice(&[family, 0]);
        self.0.extend_from_slice(&resource.to_be_bytes());
        body(self);
        let length = (self.0.len() - start) as u32;
        self.0[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    pub fn attribute(&mut self, kind: u16, value: &[u8]) {
        self.0
            .extend_from_slice(&(4 + value.len() as u16).to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    pub fn string(&mut self, kind: u16, value: &str) {
        self.attribute(kind, &[value.as_bytes(), &[0]].concat());
    }

    /// Appends an attribute that holds others, which must be less than 64 KiB together.
    pub fn nested(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.attribute(kind | NLA_F_NESTED, &[]);
        body(self);
        let length = u16::try_from(self.0.len() - start).expect("callers bound what they nest");
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
    }

    /// Appends attributes or messages that are already encoded.
    pub(crate) fn raw(&mut self, encoded: &[u8]) {
        self.0.extend_from_slice(encoded);
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Iterates over the type and value of each attribute in `bytes`.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & NLA_TYPE_MASK, value))
    })
}

/// Returns the value of the attribute that `path` leads to through nested attributes.
pub fn find<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, wanted| {
        attributes(bytes).find_map(|(kind, value)| (kind == *wanted).then_some(value))
    })
}

/// Decodes 4 or 16 bytes in network order.
pub fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// A netlink socket, bound to the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    buffer: Vec<u8>,
}

impl Socket {
    pub(crate) fn open() -> io::Result<Self> {
        Self::open_for(SockProtocol::NetlinkNetFilter)
    }

    /// Opens a socket for generic netlink.
    pub fn open_generic() -> io::Result<Self> {
        Self::open_for(SockProtocol::NetlinkGeneric)
    }

    fn open_for(protocol: SockProtocol) -> io::Result<Self> {
        let fd = socket::socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        let timeout = TimeVal::new(RECEIVE_TIMEOUT_SECONDS as _, 0);
        socket::setsockopt(&fd, sockopt::ReceiveTimeout, &timeout)?;
        Ok(Self {
            fd,
            buffer: vec![0; RECEIVE_BYTES],
        })
    }

    /// Tries to make room for a datagram of `bytes`, and returns the largest that can be sent.
    ///
    /// In a user namespace the limit is `net.core.wmem_max`.
    pub(crate) fn reserve(&self, bytes: usize) -> io::Result<usize> {
        // netlink_sendmsg keeps 32 bytes of the buffer for itself.
        let room = || socket::getsockopt(&self.fd, sockopt::SndBuf).map(|n| n.saturating_sub(32));
        if room()? < bytes && socket::setsockopt(&self.fd, sockopt::SndBufForce, &bytes).is_err() {
            socket::setsockopt(&self.fd, sockopt::SndBuf, &bytes)?;
        }
        Ok(room()?)
    }

    /// Sends one request that has `NLM_F_ACK` or `NLM_F_DUMP`, and passes the attributes of each
    /// response to `each`.
    pub fn request(&mut self, request: &Messages, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        self.send(request)?;
        loop {
            let length = self.receive(MsgFlags::empty())?;
            for (kind, payload) in responses(&self.buffer[..length]) {
                match kind {
                    NLMSG_ERROR | NLMSG_DONE => return status(payload),
                    _ => each(payload.get(NFGEN_HEADER_BYTES..).unwrap_or_default()),
                }
            }
        }
    }

    /// Returns the number that the kernel increases with every nftables transaction.
    pub(crate) fn generation(&mut self) -> io::Result<u32> {
        let mut request = Messages::default();
        request.message(NFT_MSG_GETGEN, NLM_F_ACK, 0, 0, |_| {});
        let mut generation = None;
        self.request(&request, |response| {
            let id = find(response, &[NFTA_GEN_ID]).and_then(<[u8]>::first_chunk);
            generation = id.copied().map(u32::from_be_bytes);
        })?;
        generation.ok_or_else(|| io::Error::other("the kernel sent no nftables generation"))
    }

    /// Sends messages without `NLM_F_ACK`, and returns the first error.
    ///
    /// The kernel processes them within the send call, so that every error is queued by then.
    pub(crate) fn execute(&mut self, messages: &Messages) -> io::Result<()> {
        self.send(messages)?;
        let (mut result, mut overflowed) = (Ok(()), false);
        loop {
            match self.receive(MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    for (kind, payload) in responses(&self.buffer[..length]) {
                        if kind == NLMSG_ERROR && result.is_ok() {
                            result = status(payload);
                        }
                    }
                }
                // Reported before the errors that did fit into the queue.
                Err(Errno::ENOBUFS) => overflowed = true,
                Err(Errno::EAGAIN) if overflowed => return result.and(Err(Errno::ENOBUFS.into())),
                Err(Errno::EAGAIN) => return result,
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn send(&self, messages: &Messages) -> nix::Result<usize> {
        socket::send(self.fd.as_raw_fd(), messages.bytes(), MsgFlags::empty())
    }

    fn receive(&mut self, flags: MsgFlags) -> nix::Result<usize> {
        loop {
            match socket::recv(self.fd.as_raw_fd(), &mut self.buffer, flags) {
                Err(Errno::EINTR) => {}
                result => return result,
            }
        }
    }
}

/// Iterates over the type and payload of each message in a datagram. An error quotes its request,
/// so the last payload may be cut short.
fn responses(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
        let payload = bytes.get(NLMSG_HEADER_BYTES..length.min(bytes.len()))?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, payload))
    })
}

fn status(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().copied().map(i32::from_ne_bytes) {
        Some(code) if code < 0 => Err(io::Error::from_raw_os_error(-code)),
        _ => Ok(()),
    }
}
