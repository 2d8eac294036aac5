//! A small HTTP/1.1 client that sends recorded requests exactly, including malformed ones.

use rustls::{ClientConfig, ClientConnection, StreamOwned, pki_types::ServerName};
use std::{
    io::{self, ErrorKind, Read, Write},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

/// The address of a server, and the credentials to use with it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// TLS configurations with and without the client certificate, or `None` for plain HTTP.
    pub(crate) tls: Option<[Arc<ClientConfig>; 2]>,
    pub(crate) token: Option<String>,
}

/// An HTTP client that keeps one connection for authenticated requests and one for anonymous ones.
#[derive(Debug)]
pub(crate) struct Client {
    server: Server,
    connections: [Option<Connection>; 2],
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

#[derive(Debug)]
struct Connection {
    stream: Stream,
    /// Bytes that were received and not yet consumed.
    buffer: Vec<u8>,
}

#[derive(Debug)]
enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// The framing of a response body.
#[derive(Copy, Clone, Debug)]
enum Framing {
    Bytes(usize),
    Chunks,
    Close,
}

const TIMEOUT: Duration = Duration::from_secs(60);

impl Response {
    #[cfg(test)]
    pub(crate) fn new(status: u16, headers: Vec<(&str, &str)>, body: Vec<u8>) -> Self {
        let headers = headers
            .iter()
            .map(|(k, v)| (k.to_ascii_lowercase(), (*v).to_owned()))
            .collect();
        Self {
            status,
            headers,
            body,
        }
    }
    pub(crate) fn headers(&self, name: &str) -> impl Iterator<Item = &str> {
        self.headers
            .iter()
            .filter(move |(k, _)| k == name)
            .map(|(_, v)| &v[..])
    }
    fn has_header_value(&self, name: &str, value: &str) -> bool {
        self.headers(name).any(|v| v.eq_ignore_ascii_case(value))
    }
}

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}

impl Client {
    pub(crate) fn new(server: Server) -> Self {
        Self {
            server,
            connections: [None, None],
        }
    }

    /// Returns the request head, and whether the request is anonymous: it has no credentials, or
    /// only those in its own headers.
    fn head(
        &self,
        method: &str,
        target: &str,
        headers: &[(String, String)],
        anonymous: bool,
    ) -> (String, bool) {
        let own = |name: &str| headers.iter().any(|(k, _)| k.eq_ignore_ascii_case(name));
        let mut head = format!(
            "{method} {target} HTTP/1.1\r\nHost: {}:{}\r\n",
            self.server.host, self.server.port
        );
        for (name, value) in [
            ("User-Agent", "golden/1.0"),
            ("Accept", "application/json"),
            ("Accept-Encoding", "identity"),
        ] {
            if !own(name) {
                head.push_str(&format!("{name}: {value}\r\n"));
            }
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        let anonymous = anonymous || own("authorization");
        if let (false, Some(token)) = (anonymous, &self.server.token) {
            head.push_str(&format!("Authorization: Bearer {token}\r\n"));
        }
        (head, anonymous)
    }

    /// Sends a request and reads the whole response.
    pub(crate) fn request(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(String, String)],
        body: Option<&[u8]>,
        anonymous: bool,
    ) -> io::Result<Response> {
        let (mut head, anonymous) = self.head(method, target, headers, anonymous);
        if body.is_some() || matches!(method, "POST" | "PUT" | "PATCH") {
            head.push_str(&format!(
                "Content-Length: {}\r\n",
                body.map_or(0, <[u8]>::len)
            ));
        }
        let message = [head.as_bytes(), b"\r\n", body.unwrap_or_default()].concat();
        loop {
            let connections = self.connections[usize::from(anonymous)].take();
            let again = connections.is_some();
            let mut connection = match connections {
                Some(c) => c,
                None => Connection::open(&self.server, anonymous)?,
            };
            match connection.exchange(&message, method) {
                Ok((response, keep)) => {
                    self.connections[usize::from(anonymous)] = keep.then_some(connection);
                    return Ok(response);
                }
                Err(_) if again => {} // The server closed the idle connection.
                Err(e) => return Err(e),
            }
        }
    }

    /// Sends a GET. If the status is 200, the body is left to be read as a stream.
    pub(crate) fn stream(
        &self,
        target: &str,
        headers: &[(String, String)],
    ) -> io::Result<(Response, Lines)> {
        let (head, anonymous) = self.head("GET", target, headers, false);
        let mut connection = Connection::open(&self.server, anonymous)?;
        connection
            .stream
            .write_all(&[head.as_bytes(), b"\r\n"].concat())?;
        connection.stream.flush()?;
        let (mut response, length) = connection.read_response_head("GET")?;
        if response.status != 200 {
            response.body = connection.body(length)?;
        }
        let lines = Lines {
            connection,
            length,
            text: vec![],
            ended: response.status != 200,
        };
        Ok((response, lines))
    }
}

impl Connection {
    fn open(server: &Server, anonymous: bool) -> io::Result<Self> {
        let tcp = TcpStream::connect((&server.host[..], server.port))?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        let stream = match &server.tls {
            None => Stream::Plain(tcp),
            Some(tls) => {
                let name = ServerName::try_from(server.host.clone()).map_err(io::Error::other)?;
                let tls = ClientConnection::new(tls[usize::from(anonymous)].clone(), name)
                    .map_err(io::Error::other)?;
                Stream::Tls(Box::new(StreamOwned::new(tls, tcp)))
            }
        };
        Ok(Self {
            stream,
            buffer: vec![],
        })
    }

    fn exchange(&mut self, message: &[u8], method: &str) -> io::Result<(Response, bool)> {
        // A server may respond and close the connection before it has read an oversized body.
        let written = self
            .stream
            .write_all(message)
            .and_then(|()| self.stream.flush());
        let (mut response, length) = self
            .read_response_head(method)
            .map_err(|e| written.err().unwrap_or(e))?;
        response.body = self.body(length)?;
        let keep =
            !response.has_header_value("connection", "close") && !matches!(length, Framing::Close);
        Ok((response, keep))
    }

    /// Reads more bytes into the buffer. Returns false at the end of the stream.
    fn more(&mut self) -> io::Result<bool> {
        let mut buffer = [0; 16 << 10];
        let count = match self.stream.read(&mut buffer) {
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => 0, // No TLS close_notify.
            count => count?,
        };
        self.buffer.extend_from_slice(&buffer[..count]);
        Ok(count > 0)
    }

    fn line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).trim_end().to_owned());
            }
            if !self.more()? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn read_response_head(&mut self, method: &str) -> io::Result<(Response, Framing)> {
        loop {
            let first = self.line()?;
            let status = first.split(' ').nth(1).and_then(|s| s.parse().ok());
            let status = status.ok_or_else(|| invalid_data("no status line"))?;
            let mut headers = vec![];
            loop {
                let line = self.line()?;
                let Some((name, value)) = line.split_once(':') else {
                    break;
                };
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
            let response = Response {
                status,
                headers,
                body: vec![],
            };
            let length = response
                .headers("content-length")
                .next()
                .and_then(|n| n.parse().ok());
            let length = match length {
                _ if method == "HEAD" || matches!(status, 204 | 304) => Framing::Bytes(0),
                _ if response.has_header_value("transfer-encoding", "chunked") => Framing::Chunks,
                Some(n) => Framing::Bytes(n),
                None => Framing::Close,
            };
            if status >= 200 {
                return Ok((response, length));
            }
        }
    }

    fn take(&mut self, count: usize) -> io::Result<Vec<u8>> {
        while self.buffer.len() < count {
            if !self.more()? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(self.buffer.drain(..count).collect())
    }

    /// Reads the next chunk. The last chunk is empty.
    fn chunk(&mut self) -> io::Result<Vec<u8>> {
        let size = self.line()?;
        let size = usize::from_str_radix(size.split(';').next().unwrap_or("").trim(), 16);
        let size = size.map_err(|_| invalid_data("no chunk size"))?;
        let chunk = self.take(size)?;
        // After the last chunk, this reads the end of the trailers, which are assumed empty.
        self.line()?;
        Ok(chunk)
    }

    fn body(&mut self, length: Framing) -> io::Result<Vec<u8>> {
        match length {
            Framing::Bytes(count) => self.take(count),
            Framing::Chunks => {
                let mut body = vec![];
                loop {
                    let chunk = self.chunk()?;
                    if chunk.is_empty() {
                        return Ok(body);
                    }
                    body.extend(chunk);
                }
            }
            Framing::Close => {
                while self.more()? {}
                Ok(std::mem::take(&mut self.buffer))
            }
        }
    }
}

/// The lines of a streaming response.
#[derive(Debug)]
pub(crate) struct Lines {
    connection: Connection,
    length: Framing,
    text: Vec<u8>,
    pub(crate) ended: bool,
}

impl Lines {
    /// Returns the buffered lines. If buffered are none, waits up to `limit` for more data.
    pub(crate) fn next(&mut self, limit: Duration) -> Vec<String> {
        let buffered = self.lines();
        let socket = match &self.connection.stream {
            Stream::Plain(s) => s,
            Stream::Tls(s) => &s.sock,
        };
        let limit = limit.max(Duration::from_millis(1));
        if !buffered.is_empty() || self.ended || socket.set_read_timeout(Some(limit)).is_err() {
            return buffered;
        }
        match self.connection.more() {
            Ok(true) => {}
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            _ => self.ended = true,
        }
        self.lines()
    }

    fn lines(&mut self) -> Vec<String> {
        self.decode_chunks();
        let mut lines = vec![];
        while let Some(end) = self.text.iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = self.text.drain(..=end).collect();
            lines.push(String::from_utf8_lossy(&line).into_owned());
        }
        lines
    }

    /// Decodes the complete chunks in the buffer, and leaves an incomplete one for later.
    fn decode_chunks(&mut self) {
        let buffer = &mut self.connection.buffer;
        if !matches!(self.length, Framing::Chunks) {
            self.text.append(buffer);
            return;
        }
        while let Some(end) = buffer.windows(2).position(|w| w == b"\r\n") {
            let size = std::str::from_utf8(&buffer[..end])
                .ok()
                .and_then(|s| usize::from_str_radix(s, 16).ok());
            let Some(size) = size.filter(|size| *size > 0) else {
                self.ended = true;
                return;
            };
            let Some(chunk) = buffer.get(end + 2..end + 2 + size) else {
                return;
            };
            if buffer.len() < end + size + 4 {
                return;
            }
            self.text.extend_from_slice(chunk);
            buffer.drain(..end + size + 4);
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(s) => s.read(buffer),
            Self::Tls(s) => s.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(s) => s.write(data),
            Self::Tls(s) => s.write(data),
        }
    }
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(s) => s.flush(),
            Self::Tls(s) => s.flush(),
        }
    }
}
