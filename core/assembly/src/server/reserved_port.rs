//! The API's port, which a server takes before it can serve.

use crate::{
    Error, ErrorKind,
    terms::{LISTEN_ADDRESS, LISTEN_PORT},
};
use luthier_env::{Right, Rights, message};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};
use tokio::net::{TcpListener, TcpSocket};

/// The backlog of the API's listener. All nodes connect at once after a restart. The kernel caps it
/// at `net.core.somaxconn`.
const MAX_PENDING_CONNECTIONS: u32 = 16_384;

/// The API's port, bound but not listening. While the store waits for a quorum, connections are
/// refused, so that clients try another server instead of waiting for this one.
#[derive(Debug)]
pub(crate) struct ReservedPort {
    socket: TcpSocket,
    address: SocketAddr,
}

impl ReservedPort {
    /// Reserves `address`. Port 0 picks a free port.
    pub(crate) fn bind(address: SocketAddr) -> Result<Self, Error> {
        Self::bind_after(address, |_| Ok(()))
    }

    /// Reserves an address that the machine has only at times.
    #[cfg(feature = "net-linux")]
    pub(crate) fn bind_floating(address: SocketAddr) -> Result<Self, Error> {
        use nix::sys::socket::{setsockopt, sockopt::IpFreebind};

        Self::bind_after(address, |socket| Ok(setsockopt(socket, IpFreebind, &true)?))
    }

    fn bind_after(
        address: SocketAddr,
        prepare: fn(&TcpSocket) -> io::Result<()>,
    ) -> Result<Self, Error> {
        let bind = || {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            socket.set_reuseaddr(true)?;
            prepare(&socket)?;
            socket.bind(address)?;
            let address = socket.local_addr()?;
            Ok(Self { socket, address })
        };
        bind().map_err(|e| listen_error(address, &e))
    }

    /// Returns the bound address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address to which clients on this machine connect.
    pub(crate) fn local_address(&self) -> SocketAddr {
        if self.address.ip().is_unspecified() {
            (Ipv4Addr::LOCALHOST, self.address.port()).into()
        } else {
            self.address
        }
    }

    /// Starts to accept connections. `SO_REUSEADDR` lets several sockets reserve one port, so this
    /// can fail as [`bind`](Self::bind) does.
    pub(crate) fn listen(self) -> Result<TcpListener, Error> {
        let listener = self.socket.listen(MAX_PENDING_CONNECTIONS);
        listener.map_err(|e| listen_error(self.address, &e))
    }
}

fn listen_error(address: SocketAddr, error: &io::Error) -> Error {
    let ip = address.ip();
    let port = address.port();
    let message = match error.kind() {
        io::ErrorKind::AddrInUse => {
            message!(
                "port {port} is in use: choose another with {LISTEN_PORT}, or stop its listener"
            )
        }
        io::ErrorKind::PermissionDenied => match Rights::probe().require(Right::LowPorts) {
            Err(missing) => {
                message!("port {port} requires {missing}: choose one above 1023 with {LISTEN_PORT}")
            }
            Ok(()) => {
                message!("port {port} is denied ({error}): choose another with {LISTEN_PORT}")
            }
        },
        io::ErrorKind::AddrNotAvailable => {
            message!("{ip} is not an address of this machine: choose another with {LISTEN_ADDRESS}")
        }
        _ => message!("cannot listen on {ip} port {port}: {error}"),
    };
    Error::message(ErrorKind::Listen, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn reserved_port_refuses_connections_and_only_one_server_gets_it() {
        let first = ReservedPort::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = first.address();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let early = ReservedPort::bind(address).unwrap();
        let _listener = first.listen().unwrap();
        TcpStream::connect(address).await.unwrap();
        let late = ReservedPort::bind(address).unwrap_err();
        for error in [early.listen().unwrap_err(), late] {
            assert!(error.to_string().contains("is in use"), "{error}");
        }
    }
}
