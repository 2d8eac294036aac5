//! HTTP requests of probes and hooks.
//!
//! Sources: `pkg/probe/http/http.go` and `pkg/probe/http/request.go`.

use super::{
    CheckError, Duplex, Origin, check_error, tls,
    url::{Url, is_absolute},
};
use http_body_util::BodyExt;
use hyper::{Request, body::Incoming, header::LOCATION};
use luthier_env::error_chain;
use luthier_outbound::Http1;
use std::{collections::BTreeMap, fmt, time::Duration};
use tokio::io::{self, AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader, DuplexStream};

/// The maximum number of requests in one check, redirects included.
const MAX_REQUESTS: usize = 10;
const MAX_HEAD_BYTES: u64 = 64 << 10;
/// The maximum number of body bytes that are read.
const MAX_BODY_BYTES: usize = 10 << 10;

/// The first request of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Get {
    pub(super) is_https: bool,
    pub(super) path: String,
    pub(super) headers: Vec<Header>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) name: String,
    pub(super) value: String,
}

impl fmt::Debug for Header {
    /// Omits the value, which may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// The reason for a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Probe,
    /// A hook falls back to HTTP if the server does not use TLS.
    Hook,
}

/// The last response of a check.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
    /// The host and port that got an HTTPS hook over HTTP.
    pub(super) fallback: Option<String>,
}

/// Sends a GET and returns the last response. Redirects to the same host are followed; one to
/// another host is the last response. The server's certificate is not verified.
pub(super) async fn http(
    origin: &Origin<'_>,
    get: &Get,
    host: &str,
    port: u16,
    purpose: Purpose,
    timeout: Duration,
) -> Result<Response, CheckError> {
    let env = origin.env;
    let url = Url::new(
        get.is_https && origin.has_sockets,
        origin.host(host),
        port,
        &get.path,
    );
    let headers = get.headers.clone();
    let dial = |host: String, port| async move { origin.dial(&host, port).await };
    let exchange = follow(dial, url.clone(), headers, purpose);
    let timed_out = |_| Err(check_error("context deadline exceeded"));
    let response = env
        .timeout(timeout, exchange)
        .await
        .unwrap_or_else(timed_out);
    response.map_err(|e| check_error(format!("Get \"{url}\": {e}")))
}

async fn follow<F: Future<Output = Result<Box<dyn Duplex>, CheckError>>>(
    dial: impl Fn(String, u16) -> F,
    mut url: Url,
    mut headers: Vec<Header>,
    purpose: Purpose,
) -> Result<Response, CheckError> {
    let mut fallback = None;
    for _ in 0..MAX_REQUESTS {
        let mut stream = dial(url.host.clone(), url.port).await?;
        if url.https {
            stream = match tls::connect(stream, &url.host).await {
                Ok(stream) => stream,
                Err(e) if purpose == Purpose::Hook && tls::peer_is_plain(&e) => {
                    url.https = false;
                    fallback = Some(url.authority());
                    headers.retain(|h| !h.name.eq_ignore_ascii_case("authorization"));
                    continue;
                }
                Err(e) => return Err(check_error(tls::explain(&e))),
            };
        }
        let request = request(&url, &headers, purpose)?;
        let (head, body) = send(stream, request).await?.into_parts();
        let response = Response {
            status: head.status.as_u16(),
            body,
            fallback: fallback.clone(),
        };

        let redirects = matches!(response.status, 301 | 302 | 303 | 307 | 308);
        let location = head.headers.get(LOCATION);
        let Some(location) = location.filter(|l| redirects && !l.is_empty()) else {
            return Ok(response);
        };
        let location = String::from_utf8_lossy(location.as_bytes());
        let next = url.join(&location)?;
        if next.host != url.host {
            return Ok(response);
        }
        if is_absolute(&location) {
            headers.retain(|h| !h.name.eq_ignore_ascii_case("host"));
        }
        url = next;
    }
    Err(check_error(format!(
        "stopped after {MAX_REQUESTS} redirects"
    )))
}

fn request(url: &Url, headers: &[Header], purpose: Purpose) -> Result<Request<String>, CheckError> {
    let agent = match purpose {
        Purpose::Probe => "kube-probe/1.36",
        Purpose::Hook => "kube-lifecycle/1.36",
    };
    let authority = url.authority();
    let defaults = [
        ("Host", &*authority),
        ("User-Agent", agent),
        ("Accept", "*/*"),
    ];
    let mut request = Request::get(&url.target);
    // An empty value removes a default header, except the one that HTTP requires.
    for (name, value) in defaults {
        let mut given = headers.iter().filter(|h| h.name.eq_ignore_ascii_case(name));
        if !given.any(|h| name != "Host" || !h.value.is_empty()) {
            request = request.header(name, value);
        }
    }
    for Header { name, value } in headers {
        if !value.is_empty() || !defaults.iter().any(|(n, _)| n.eq_ignore_ascii_case(name)) {
            request = request.header(name, without_controls(value));
        }
    }
    let request = request.header("Connection", "close");
    request.body(String::new()).map_err(check_error)
}

async fn send(
    stream: Box<dyn Duplex>,
    request: Request<String>,
) -> Result<hyper::Response<Vec<u8>>, CheckError> {
    let (reader, writer) = io::split(stream);
    let (normalized, pipe) = io::duplex(MAX_BODY_BYTES);
    // Boxed, so that a check that waits for its turn stays small.
    let exchange = Box::pin(Http1::exchange(
        io::join(normalized, writer),
        request,
        read_body,
    ));
    luthier_env::select! {
        response = exchange => response.map_err(|e| check_error(error_chain(&e))),
        Err(error) = normalize(BufReader::new(reader), pipe) => Err(error),
    }
}

/// Reads the beginning of a body. A fault in it does not affect the status.
async fn read_body(mut response: hyper::Response<Incoming>) -> hyper::Response<Vec<u8>> {
    let mut body = Vec::new();
    while body.len() < MAX_BODY_BYTES
        && let Some(Ok(frame)) = response.body_mut().frame().await
    {
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    body.truncate(MAX_BODY_BYTES);
    response.map(|_| body)
}

/// Copies the final response with a well-formed head. Servers of probes are often shell loops,
/// and hyper rejects their odd versions, extra blanks and heads that end with the connection.
async fn normalize(
    mut from: impl AsyncBufRead + Unpin,
    mut to: DuplexStream,
) -> Result<(), CheckError> {
    let mut limited = (&mut from).take(MAX_HEAD_BYTES);
    let head = loop {
        if let Some(head) = read_head(&mut limited).await? {
            break head;
        }
    };
    // A failure only truncates the body.
    let _ = io::copy_buf(&mut head.as_bytes().chain(from), &mut to).await;
    Ok(())
}

/// Returns a head with only the headers that a check needs, or `None` for an interim response.
async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<String>, CheckError> {
    let line = read_line(stream).await?;
    let status = line
        .strip_prefix("HTTP/")
        .and_then(|rest| rest.split_whitespace().nth(1));
    let Some(Ok(status @ 100..1000)) = status.map(str::parse::<u16>) else {
        return Err(check_error("the response is not HTTP"));
    };

    let mut headers = BTreeMap::new();
    while let line = read_line(stream).await?
        && !line.is_empty()
    {
        let (name, value) = line.split_once(':').unwrap_or_default();
        let name = name.to_ascii_lowercase();
        let value = value.trim();
        let value = match (&*name, value.parse::<u32>()) {
            ("location", _) => without_controls(value),
            ("content-length", Ok(bytes)) => bytes.to_string(),
            ("transfer-encoding", _) if value.eq_ignore_ascii_case("chunked") => value.to_owned(),
            _ => continue,
        };
        headers.insert(name.clone(), format!("{name}: {value}\r\n"));
    }
    let headers = String::from_iter(headers.into_values());
    Ok(matches!(status, 101 | 200..).then(|| format!("HTTP/1.1 {status} \r\n{headers}\r\n")))
}

/// Returns a line without its outer blanks. It is empty at the end of the stream.
async fn read_line(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<String, CheckError> {
    let mut line = Vec::new();
    stream
        .read_until(b'\n', &mut line)
        .await
        .map_err(check_error)?;
    Ok(String::from_utf8_lossy(&line).trim().to_owned())
}

fn without_controls(value: &str) -> String {
    value.replace(|c: char| c.is_ascii_control() && c != '\t', " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tokio::io::AsyncWriteExt;

    /// Runs a check against servers that send these responses and keep their connections open.
    /// Returns its result and the requests.
    async fn run(
        url: Url,
        headers: &[(&str, &str)],
        purpose: Purpose,
        responses: &[&str],
    ) -> (Result<u16, CheckError>, Vec<String>) {
        let servers = Mutex::new(Vec::<DuplexStream>::new());
        let dial = |_, _| async {
            let (near, mut far) = tokio::io::duplex(64 << 10);
            let index = servers.lock().unwrap().len().min(responses.len() - 1);
            far.write_all(responses[index].as_bytes()).await.unwrap();
            servers.lock().unwrap().push(far);
            Ok(Box::new(near) as Box<dyn Duplex>)
        };
        let header = |(name, value): &(&str, &str)| Header {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
        };
        let result = follow(dial, url, headers.iter().map(header).collect(), purpose).await;
        let mut requests = Vec::new();
        for mut server in servers.into_inner().unwrap() {
            let mut bytes = Vec::new();
            server.read_to_end(&mut bytes).await.unwrap();
            requests.push(String::from_utf8_lossy(&bytes).into_owned());
        }
        (result.map(|response| response.status), requests)
    }

    fn url(https: bool) -> Url {
        Url::new(https, "fd00::2".into(), 80, "/start")
    }

    fn redirect(to: &str) -> String {
        format!("HTTP/1.1 302 Found\r\nlocation: {to}\r\nContent-Length: 0\r\n\r\n")
    }

    const MISSING: &str = "HTTP/1.1 103 Early\r\n\r\nHTTP/1.1 404 Not Found\r\n\
        Transfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n";

    #[tokio::test]
    async fn redirect_on_the_same_host_is_followed_and_the_last_status_counts() {
        let responses = [
            &redirect("next"),
            &redirect("http://[fd00::2]:81/end"),
            MISSING,
        ];
        let headers = [("Host", "app"), ("accept", "")];
        let (status, requests) = run(url(false), &headers, Purpose::Probe, &responses).await;
        assert_eq!(status, Ok(404));
        let agent = "User-Agent: kube-probe/1.36\r\n";
        let end = "Connection: close\r\n\r\n";
        assert_eq!(
            requests[1..],
            [
                format!("GET /next HTTP/1.1\r\n{agent}Host: app\r\n{end}"),
                format!("GET /end HTTP/1.1\r\nHost: [fd00::2]:81\r\n{agent}{end}")
            ]
        );
    }

    #[tokio::test]
    async fn redirect_to_another_host_is_the_last_response() {
        let responses = [&redirect("http://other.test/"), MISSING];
        let (status, requests) = run(url(false), &[], Purpose::Probe, &responses).await;
        assert_eq!((status, requests.len()), (Ok(302), 1));
    }

    #[tokio::test]
    async fn body_is_returned_without_its_framing_and_up_to_its_limit() {
        let long = format!("\r\n{}", "x".repeat(20_000));
        for (rest, expected) in [
            ("Content-Length: 5\r\n\r\nFound and more", "Found"),
            (
                "Transfer-Encoding: chunked\r\n\r\n2;x\r\nFo\r\n3\r\nund\r\n0\r\n\r\n",
                "Found",
            ),
            ("Transfer-Encoding: chunked\r\n\r\nffffffffff\r\nFo", "Fo"),
            (&long, &long[2..2 + (10 << 10)]),
        ] {
            let response = format!("HTTP/1.1 302 Found\r\n{rest}");
            assert_eq!(
                receive(&response).await.unwrap().body(),
                expected.as_bytes()
            );
        }
    }

    /// Returns the response of a server that sends `text` and closes its side.
    async fn receive(text: &str) -> Result<hyper::Response<Vec<u8>>, CheckError> {
        let (near, mut far) = io::duplex(64 << 10);
        far.write_all(text.as_bytes()).await.unwrap();
        far.shutdown().await.unwrap();
        send(Box::new(near), Request::default()).await
    }

    #[tokio::test]
    async fn malformed_head_is_accepted_if_it_has_a_status() {
        for text in [
            "HTTP/1.1 200 OK\n",
            "HTTP/2.0   200\n\n",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nno colon\r\nA : b\r\n folded\r\nContent-Length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 9\r\n\r\nok",
            &format!("HTTP/1.1 200 OK\r\n{}\r\n", "Set-Cookie: a\r\n".repeat(500)),
        ] {
            assert_eq!(receive(text).await.unwrap().status(), 200, "{text}");
        }
        for text in [
            "",
            "ok\n",
            "HTTP/1.1 20 OK\n\n",
            "HTTP/1.1 100 Continue\n\n",
        ] {
            let error = receive(text).await.unwrap_err();
            assert_eq!(error, check_error("the response is not HTTP"), "{text}");
        }
    }

    #[tokio::test]
    async fn redirect_loop_fails_after_ten_requests() {
        let (status, requests) = run(url(false), &[], Purpose::Probe, &[&redirect("/")]).await;
        assert_eq!(status, Err(check_error("stopped after 10 redirects")));
        assert_eq!(requests.len(), 10);
    }

    #[tokio::test]
    async fn only_a_hook_falls_back_to_http_and_then_sends_no_credentials() {
        let headers = [("Authorization", "secret")];
        let (status, requests) = run(url(true), &headers, Purpose::Hook, &[MISSING]).await;
        assert_eq!(status, Ok(404));
        assert!(requests[1].contains("kube-lifecycle") && !requests[1].contains("secret"));
        let (status, _) = run(url(true), &headers, Purpose::Probe, &[MISSING]).await;
        assert!(status.is_err());
    }
}
