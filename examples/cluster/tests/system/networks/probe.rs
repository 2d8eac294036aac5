//! Requests to the web servers from pods, nodes and outside.

use crate::{
    testbed::Testbed,
    wait::{WAIT_TIMEOUT, eventually},
};
use std::{
    fs::File,
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

/// The time after which a connection counts as dropped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A network namespace from which requests are sent.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) name: String,
    pub(super) namespace: File,
}

/// A web server's response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reply {
    /// The pod that responded.
    pub(super) pod: String,
    /// The source address that the pod saw.
    pub(super) source: IpAddr,
}

impl Client {
    pub(super) fn node(testbed: &Testbed, host: usize) -> Self {
        Self {
            name: format!("node-{host}"),
            namespace: File::open(testbed.cluster.network.path(host)).unwrap(),
        }
    }

    pub(super) fn outside(testbed: &Testbed) -> Self {
        Self {
            name: "outside".to_owned(),
            ..Self::node(testbed, testbed.cluster.network.hosts())
        }
    }

    /// Opens a connection, or fails after [`CONNECT_TIMEOUT`].
    pub(super) fn connect(&self, server: impl Into<SocketAddr>) -> io::Result<TcpStream> {
        self.connect_within(server.into(), CONNECT_TIMEOUT)
    }

    /// Opens a connection, which must succeed.
    #[track_caller]
    pub(super) fn open(&self, server: impl Into<SocketAddr>) -> TcpStream {
        self.connect_within(server.into(), WAIT_TIMEOUT).unwrap()
    }

    fn connect_within(&self, server: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
        let connect = || TcpStream::connect_timeout(&server, limit);
        luthier_lab::within(&self.namespace, connect).unwrap()
    }

    /// Sends one request, which must succeed.
    #[track_caller]
    pub(super) fn ask(&self, server: impl Into<SocketAddr>) -> Reply {
        let server = server.into();
        match self.connect_within(server, WAIT_TIMEOUT).and_then(reply) {
            Ok(reply) => reply,
            Err(why) => panic!("{} to {server}: {why}", self.name),
        }
    }

    /// Sends requests until one succeeds, as it must once the nodes have seen the latest change.
    #[track_caller]
    pub(super) fn reach(&self, server: impl Into<SocketAddr>) -> Reply {
        let server = server.into();
        let what = format!("{} reaches {server}", self.name);
        eventually(&what, || self.connect(server).and_then(reply))
    }

    /// Waits until connections to `server` fail.
    #[track_caller]
    pub(super) fn lose(&self, server: impl Into<SocketAddr>) {
        let server = server.into();
        let what = format!("{} is cut off from {server}", self.name);
        eventually(&what, || self.connect(server).err().ok_or("connected"));
    }
}

/// Returns the status code and the body of a GET.
pub(super) fn get(mut stream: TcpStream, path: &str) -> io::Result<(u16, String)> {
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let parse = || {
        let status = response.split(' ').nth(1)?.parse().ok()?;
        Some((status, response.split_once("\r\n\r\n")?.1.to_owned()))
    };
    parse().ok_or_else(|| io::Error::other(format!("invalid response {response:?}")))
}

fn reply(stream: TcpStream) -> io::Result<Reply> {
    let (_, body) = get(stream, "/cgi-bin/peer")?;
    let parse = || {
        let (pod, source) = body.split_once(' ')?;
        let source: IpAddr = source.trim_matches(['[', ']']).parse().ok()?;
        Some(Reply {
            pod: pod.to_owned(),
            source: source.to_canonical(),
        })
    };
    parse().ok_or_else(|| io::Error::other(format!("invalid body {body:?}")))
}
