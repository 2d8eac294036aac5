//! HTTP requests of probes and hooks.
//!
//! The exchange is implemented here because a probe must accept servers that an HTTP library
//! rejects, such as a shell loop that responds before it has read the request.
//!
//! Sources: `pkg/probe/http/http.go` and `pkg/probe/http/request.go`.

use super::{
    CheckError, Duplex, Origin, check_error, tls,
    url::{Url, is_absolute},
};
use std::{
    fmt::{self, Write},
    time::Duration,
};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

/// The maximum number of requests in one check, redirects included.
const MAX_REQUESTS: usize = 10;
const MAX_HEAD_BYTES: u64 = 64 << 10;
/// The maximum number of body bytes that are read.
const MAX_BODY_BYTES: u64 = 10 << 10;

/// The first request of a check.
#[derive(Clone, Debug)]
pub(super) struct Get {
    pub(super) is_https: bool,
    pub(super) path: String,
    pub(super) headers: Vec<Header>,
}

#[derive(Clone)]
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
        let request = request(&url, &headers, purpose);
        let sent = stream.write_all(request.as_bytes()).await;
        sent.and(stream.flush().await).map_err(check_error)?;
        let (head, body) = receive(&mut BufReader::new(stream)).await?;
        let response = Response {
            status: head.status,
            body,
            fallback: fallback.clone(),
        };

        let redirects = matches!(head.status, 301 | 302 | 303 | 307 | 308);
        let Some(location) = head.location.filter(|l| redirects && !l.is_empty()) else {
            return Ok(response);
        };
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

fn request(url: &Url, headers: &[Header], purpose: Purpose) -> String {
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
    let mut text = format!("GET {} HTTP/1.1\r\n", url.target);
    let mut add = |name: &str, value: &str| {
        let clean = |text: &str| text.replace(['\r', '\n'], " ");
        let _ = write!(text, "{}: {}\r\n", clean(name), clean(value));
    };
    // An empty value removes a default header, except the one that HTTP requires.
    for (name, value) in defaults {
        let mut given = headers.iter().filter(|h| h.name.eq_ignore_ascii_case(name));
        if !given.any(|h| name != "Host" || !h.value.is_empty()) {
            add(name, value);
        }
    }
    for Header { name, value } in headers {
        if !value.is_empty() || !defaults.iter().any(|(n, _)| n.eq_ignore_ascii_case(name)) {
            add(name, value);
        }
    }
    text + "Connection: close\r\n\r\n"
}

#[derive(Debug, Default)]
struct Head {
    status: u16,
    location: Option<String>,
    length: Option<u64>,
    chunked: bool,
}

/// Reads the final response. A truncated body does not affect its status.
async fn receive(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<(Head, Vec<u8>), CheckError> {
    let mut limited = (&mut *stream).take(MAX_HEAD_BYTES);
    let head = loop {
        let head = read_head(&mut limited).await?;
        if !matches!(head.status, 100 | 102..200) {
            break head;
        }
    };
    let length = match head.status {
        101 | 204 | 304 => 0,
        _ => head.length.unwrap_or(u64::MAX),
    };
    let mut limited = stream.take(length.min(MAX_BODY_BYTES));
    let mut body = Vec::new();
    if head.chunked {
        read_chunks(&mut limited, &mut body).await;
    } else {
        let _ = limited.read_to_end(&mut body).await;
    }
    Ok((head, body))
}

/// Appends the data of a chunked body, up to its last chunk or its first fault.
async fn read_chunks(stream: &mut (impl AsyncBufRead + Unpin), body: &mut Vec<u8>) {
    let mut line = String::new();
    while let Ok(1..) = stream.read_line(&mut line).await {
        // An empty line ends the data of the chunk before.
        let size = line.split(';').next().unwrap_or_default().trim();
        if !size.is_empty() {
            let Ok(size @ 1..) = u64::from_str_radix(size, 16) else {
                return;
            };
            if (&mut *stream).take(size).read_to_end(body).await.is_err() {
                return;
            }
        }
        line.clear();
    }
}

async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, CheckError> {
    let mut head = Head::default();
    loop {
        let mut line = Vec::new();
        stream
            .read_until(b'\n', &mut line)
            .await
            .map_err(check_error)?;
        let line = String::from_utf8_lossy(&line);
        let line = line.trim();
        if head.status == 0 {
            let code = line.strip_prefix("HTTP/").and_then(|rest| {
                let code = rest.split_whitespace().nth(1)?.parse().ok();
                code.filter(|code| (100..1000).contains(code))
            });
            head.status = code.ok_or_else(|| check_error("the response is not HTTP"))?;
        } else if line.is_empty() {
            return Ok(head);
        } else if let Some((name, value)) = line.split_once(':') {
            let value = value.trim();
            match name.to_ascii_lowercase().as_str() {
                "location" => head.location = Some(value.to_owned()),
                "content-length" => head.length = value.parse().ok(),
                "transfer-encoding" => head.chunked = value.eq_ignore_ascii_case("chunked"),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tokio::io::DuplexStream;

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
            let (_, body) = receive(&mut response.as_bytes()).await.unwrap();
            assert_eq!(body, expected.as_bytes());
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
