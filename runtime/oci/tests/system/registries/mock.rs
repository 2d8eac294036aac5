//! A plain HTTP server that serves images, and any fault in their place.

use super::{image::Image, node::Node};
use luthier_env::Env;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

#[derive(Clone, Debug, Default)]
pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) target: String,
    /// The headers, with lowercase names.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Request {
    pub(crate) fn authorization(&self) -> &str {
        self.headers.get("authorization").map_or("", |value| value)
    }

    /// Returns the start of the `Range`, or 0.
    pub(crate) fn offset(&self) -> usize {
        let first = |range: &String| range["bytes=".len()..].trim_end_matches('-').parse();
        self.headers.get("range").map_or(Ok(0), first).unwrap()
    }
}

pub(crate) enum Reply {
    /// The published content, or 404.
    Default,
    /// The default reply, once the semaphore is closed.
    After(Arc<Semaphore>),
    /// A status, one header line and a body.
    With(u16, String, Vec<u8>),
    /// Half of the default body, after which the connection closes.
    CutOff,
    /// Half of the default body, after which the connection stays silent.
    Stall,
    /// A status with header lines, and what is sent of the body before the connection closes.
    Raw(String, Vec<u8>),
    /// The connection closes without a response.
    Close,
    /// The default body at ten bytes per second.
    Trickle,
    /// A body without end.
    Endless,
    Silence,
    /// Accepts a CONNECT request, and relays to this port on loopback.
    Tunnel(u16),
}

impl Reply {
    pub(crate) fn status(status: u16) -> Self {
        Self::With(status, "x: y".into(), Vec::new())
    }

    pub(crate) fn body(body: impl Into<Vec<u8>>) -> Self {
        Self::With(200, "x: y".into(), body.into())
    }

    pub(crate) fn challenge(challenge: &str) -> Self {
        Self::With(401, format!("www-authenticate: {challenge}"), Vec::new())
    }

    pub(crate) fn redirect(to: &str) -> Self {
        Self::With(307, format!("location: {to}"), Vec::new())
    }
}

type Handler = dyn Fn(&Request) -> Reply + Send + Sync;

pub(crate) struct Mock {
    handler: Box<Handler>,
    /// Digest and content by tag or digest, for all repositories.
    content: Mutex<BTreeMap<String, (String, Vec<u8>)>>,
    requests: Mutex<Vec<Request>>,
}

impl Mock {
    pub(crate) async fn start(
        node: &Node,
        address: &str,
        handler: impl Fn(&Request) -> Reply + Send + Sync + 'static,
    ) -> Arc<Self> {
        let listener = TcpListener::bind(address).await.unwrap();
        let mock = Arc::new(Self {
            handler: Box::new(handler),
            content: Mutex::default(),
            requests: Mutex::default(),
        });
        let (env, served) = (node.env.clone(), mock.clone());
        let accept = async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serve = served.clone().serve(env.clone(), BufReader::new(stream));
                env.spawn("mock connection", serve).detach();
            }
        };
        node.env.spawn("mock registry", accept).detach();
        mock
    }

    pub(crate) fn publish(&self, tag: &str, image: &Image) {
        let mut content = self.content.lock().unwrap();
        for (digest, blob) in &image.blobs {
            content.insert(digest.clone(), (digest.clone(), blob.clone()));
        }
        let top = content[&image.digest].clone();
        content.insert(tag.into(), top);
    }

    /// Returns the requests so far whose target contains `part`.
    pub(crate) fn requests(&self, part: &str) -> Vec<Request> {
        let all = self.requests.lock().unwrap();
        let fitting = all.iter().filter(|request| request.target.contains(part));
        fitting.cloned().collect()
    }

    async fn serve(self: Arc<Self>, env: Env, mut stream: BufReader<TcpStream>) -> io::Result<()> {
        // A TLS handshake
        if stream.fill_buf().await?.first() == Some(&0x16) {
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
        let request = read(&mut stream).await?;
        self.requests.lock().unwrap().push(request.clone());
        let name = request.target.split('?').next().unwrap().rsplit('/').next();
        let found = self.content.lock().unwrap().get(name.unwrap()).cloned();
        let (mut status, mut header, mut body) = match found {
            Some((digest, body)) => (200, format!("docker-content-digest: {digest}"), body),
            None => (404, "x: y".into(), Vec::new()),
        };
        let reply = (self.handler)(&request);
        match &reply {
            Reply::With(s, h, b) => (status, header, body) = (*s, h.clone(), b.clone()),
            Reply::After(gate) => drop(gate.acquire().await),
            Reply::Silence => return stream.read_u8().await.map(drop),
            Reply::Close => return Ok(()),
            Reply::Raw(head, body) => {
                let head = format!("HTTP/1.1 {head}\r\n\r\n");
                return stream.write_all(&[head.as_bytes(), body].concat()).await;
            }
            Reply::Endless => {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                return (tokio::io::copy(&mut tokio::io::repeat(b' '), &mut stream).await)
                    .map(drop);
            }
            Reply::Tunnel(port) => {
                let mut server = TcpStream::connect(("127.0.0.1", *port)).await?;
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                return (tokio::io::copy_bidirectional(&mut stream, &mut server).await).map(drop);
            }
            Reply::Default | Reply::CutOff | Reply::Stall | Reply::Trickle => {}
        }
        let length = body.len();
        let head = format!("HTTP/1.1 {status} -\r\n{header}\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        match reply {
            _ if request.method == "HEAD" => {}
            Reply::CutOff => stream.write_all(&body[..length / 2]).await?,
            Reply::Stall => {
                stream.write_all(&body[..length / 2]).await?;
                stream.read_u8().await?;
            }
            Reply::Trickle => {
                for byte in body {
                    stream.write_u8(byte).await?;
                    env.sleep(Duration::from_millis(100)).await;
                }
            }
            _ => stream.write_all(&body).await?,
        }
        Ok(())
    }
}

async fn read(stream: &mut BufReader<TcpStream>) -> io::Result<Request> {
    let (mut request, mut line) = (Request::default(), String::new());
    stream.read_line(&mut line).await?;
    let mut words = line.split(' ').map(str::to_owned);
    (request.method, request.target) = words.next().zip(words.next()).unwrap_or_default();
    loop {
        line.clear();
        stream.read_line(&mut line).await?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        (request.headers).insert(name.to_lowercase(), value.trim().into());
    }
    let length = request.headers.get("content-length");
    let mut body = stream.take(length.map_or(0, |length| length.parse().unwrap()));
    body.read_to_string(&mut request.body).await?;
    Ok(request)
}
