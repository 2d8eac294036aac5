//! A server on a socket, with TLS.

use crate::test_certificates;
use luthier_apiserver::{
    Access, ApiServer, AuthenticatingProxy, Identity, authentication::Authenticator,
};
use luthier_env::{Cancel, Env, Task};
use luthier_pki::{
    CertificateAuthority, CertificateTemplate, Credentials, ServerIdentity, ServerTls, TokenKey,
};
use luthier_store::MemoryStore;
use rustls::pki_types::ServerName;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// A server on a socket of its own.
struct TestServer {
    env: Env,
    authority: CertificateAuthority,
    address: SocketAddr,
    cancel: Cancel,
    task: Task<()>,
}

const TOKEN: &str = "admin-token";

impl TestServer {
    async fn start() -> Self {
        Self::start_with(Access::default()).await
    }

    async fn start_with(access: Access) -> Self {
        let env = Env::real();
        let authority = CertificateAuthority::create(&env, "test").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shown = authority.issue(
            &env,
            &CertificateTemplate::server("kube-apiserver", ["127.0.0.1"]),
        );
        let shown = ServerIdentity::new(&shown.unwrap()).unwrap();
        let authenticator = Authenticator::new(Arc::new(TokenKey::generate().unwrap()))
            .with_token(TOKEN, Identity::admin());
        let store = Arc::new(MemoryStore::new(&env));
        let builder =
            ApiServer::builder(env.clone(), store).with_token_authenticator(authenticator);
        let builder = builder
            .with_access(access)
            .with_front_proxy(&authority)
            .unwrap();
        let api = builder.build().await.unwrap();
        let trusted = [
            authority.certificate_pem(),
            api.proxy_authority_pem().unwrap_or_default(),
        ]
        .concat();
        let tls = ServerTls::new(&env, &shown, &trusted).unwrap();
        let cancel = Cancel::new();
        let end = cancel.clone();
        let task = env.spawn("serve", async move {
            api.serve_https(listener, tls, Vec::new(), end).await;
        });
        Self {
            env,
            authority,
            address,
            cancel,
            task,
        }
    }

    async fn connect(&self, credentials: Option<&Credentials>) -> TlsStream<TcpStream> {
        let config =
            luthier_pki::client_config(&self.env, self.authority.certificate_pem(), credentials);
        let connector = TlsConnector::from(Arc::new(config.unwrap()));
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        connector.connect(name, stream).await.unwrap()
    }

    /// Sends `request` and returns everything received until the server closes the connection.
    async fn send(&self, credentials: Option<&Credentials>, request: &[u8]) -> String {
        let mut stream = self.connect(credentials).await;
        // A server that rejects early may close while this is still being sent.
        let _ = stream.write_all(request).await;
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    }

    async fn get(&self, credentials: Option<&Credentials>, path: &str, more: &str) -> String {
        let text = format!("GET {path} HTTP/1.1\r\nHost: x\r\n{more}Connection: close\r\n\r\n");
        self.send(credentials, text.as_bytes()).await
    }

    async fn post(&self, path: &str, body: &str) -> String {
        self.post_as("application/json", path, body).await
    }

    async fn post_as(&self, media: &str, path: &str, body: &str) -> String {
        let text = format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\nContent-Type: {media}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.send(None, text.as_bytes()).await
    }

    /// Opens a connection and starts a watch on it.
    async fn watch(&self, path: &str) -> TlsStream<TcpStream> {
        let mut stream = self.connect(None).await;
        let head = format!(
            "GET {path}?watch=1 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    }

    /// Reads until one of these texts has come.
    async fn read_until(&self, stream: &mut TlsStream<TcpStream>, wanted: &[&str]) -> String {
        let mut seen = Vec::new();
        let reading = async {
            loop {
                // The expected text may span two reads.
                let from = seen.len().saturating_sub(64);
                assert_ne!(stream.read_buf(&mut seen).await.unwrap(), 0, "it goes on");
                let new = String::from_utf8_lossy(&seen[from..]);
                if wanted.iter().any(|wanted| new.contains(wanted)) {
                    return;
                }
            }
        };
        let read = self.env.timeout(Duration::from_secs(60), reading).await;
        assert!(read.is_ok(), "none of {wanted:?} came");
        String::from_utf8_lossy(&seen).into_owned()
    }
}

fn code(answer: &str) -> &str {
    answer.split(' ').nth(1).unwrap_or(answer)
}

#[tokio::test]
async fn certificates_and_tokens_authenticate_and_anonymous_gets_only_health() {
    let server = TestServer::start().await;
    let admin = CertificateTemplate::client("admin").with_group("system:masters");
    let admin = server.authority.issue(&server.env, &admin).unwrap();
    let path = "/api/v1/namespaces/default";
    assert_eq!(code(&server.get(Some(&admin), path, "").await), "200");
    let token = format!("Authorization: Bearer {TOKEN}\r\n");
    assert_eq!(code(&server.get(None, path, &token).await), "200");
    assert_eq!(code(&server.get(None, path, "").await), "403");
    assert_eq!(
        code(&server.get(None, path, "Authorization: Bearer no\r\n").await),
        "401"
    );
    assert_eq!(code(&server.get(None, "/readyz", "").await), "200");
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn bad_bodies_are_rejected_and_the_server_keeps_serving() {
    let server = TestServer::start().await;
    let (lists, objects) = ("[".repeat(100_000), r#"{"a":"#.repeat(100_000));
    let large = format!(
        r#"{{"metadata":{{"name":"l"}},"data":{{"a":"{}"}}}}"#,
        "x".repeat(10 << 20)
    );
    for (body, want) in [
        (r#"{"a":"#, "400"),
        (&lists, "400"),
        (&objects, "400"),
        (&large, "413"),
        (r#"{"metadata":{"name":"UPPER"}}"#, "422"),
        (r#"{"metadata":{"name":"fine"}}"#, "201"),
    ] {
        assert_eq!(code(&server.post(MAPS, body).await), want, "{:.40}", body);
    }
}

#[tokio::test]
async fn yaml_alias_bomb_is_rejected() {
    let server = TestServer::start().await;
    let mut laughs = "a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol]\n".to_owned();
    for i in 1..12 {
        let before = format!("*a{}, ", i - 1).repeat(9);
        laughs += &format!("a{i}: &a{i} [{before}]\n");
    }
    let anchors: String = (0..100_000).map(|i| format!("[&b{i} ")).collect();
    for (body, specified) in [
        (laughs, "excessive aliasing"),
        (anchors, ""),
        ("[".repeat(100_000), ""),
        ("- ".repeat(100_000), ""),
    ] {
        let answer = server.post_as("application/yaml", MAPS, &body).await;
        assert_eq!(code(&answer), "400", "{:.40}", body);
        assert!(answer.contains(specified), "{specified} in {answer:.500}");
    }
    let fine = "metadata:\n  name: fine\n  labels: &l {a: b}\n  annotations: *l\n";
    let answer = server.post_as("application/yaml", MAPS, fine).await;
    assert_eq!(code(&answer), "201", "{answer}");
}

#[tokio::test]
async fn unread_watch_does_not_block_writers_and_expires() {
    let server = TestServer::start().await;
    let mut lazy = server.watch(MAPS).await;
    server.read_until(&mut lazy, &["200 OK"]).await;
    let mut busy = server.watch(MAPS).await;
    server.read_until(&mut busy, &["200 OK"]).await;
    // More than the socket buffers and the server's log hold for a watch.
    let text = "x".repeat(900 << 10);
    for i in 0..24 {
        let body = format!(r#"{{"metadata":{{"name":"m{i}"}},"data":{{"a":"{text}"}}}}"#);
        assert_eq!(code(&server.post(MAPS, &body).await), "201");
        let own = format!(r#""name":"m{i}""#);
        server.read_until(&mut busy, &[&own]).await;
    }
    let told = server
        .read_until(&mut lazy, &["too old resource version", r#""name":"m23""#])
        .await;
    assert!(told.contains(r#""name":"m0""#), "it had begun");
}

#[tokio::test]
async fn idle_connections_do_not_block_other_clients() {
    let server = TestServer::start().await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(server.connect(None).await);
    }
    assert_eq!(code(&server.get(None, "/readyz", "").await), "200");
    // Each idle connection can still send a request.
    for stream in idle.iter_mut().step_by(10) {
        let text = "GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n";
        stream.write_all(text.as_bytes()).await.unwrap();
        server.read_until(stream, &["200 OK"]).await;
    }
}

#[tokio::test]
async fn server_supports_http2() {
    let server = TestServer::start().await;
    let mut stream = server.connect(None).await;
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let hello = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &settings].concat();
    stream.write_all(&hello).await.unwrap();
    let mut frame = [0; 9];
    stream.read_exact(&mut frame).await.unwrap();
    assert_eq!(frame[3], 4, "it answers with its own settings");
}

#[tokio::test]
async fn watch_ends_at_server_shutdown() {
    let server = TestServer::start().await;
    let mut stream = server.watch("/api/v1/namespaces").await;
    server.read_until(&mut stream, &["ADDED"]).await;
    server.cancel.cancel();
    let limit = Duration::from_secs(60);
    let mut rest = Vec::new();
    let end = server
        .env
        .timeout(limit, stream.read_to_end(&mut rest))
        .await;
    assert!(end.is_ok(), "the connection is closed");
    assert_eq!(server.env.timeout(limit, server.task).await, Ok(Ok(())));
}

#[tokio::test]
async fn request_headers_name_the_user_only_with_an_allowed_certificate_of_the_proxy_ca() {
    let env = Env::real();
    let file = tempfile::NamedTempFile::new().unwrap();
    // It has the name of the cluster's CA.
    let proxies = CertificateAuthority::create(&env, "test").unwrap();
    std::fs::write(&file, proxies.certificate_pem()).unwrap();
    let proxy = AuthenticatingProxy::new(file.path())
        .with_allowed_names(["proxy"])
        .with_group_headers(["X-Group"])
        .with_extra_prefixes(["X-Extra-"]);
    let server = TestServer::start_with(Access::default().with_authenticating_proxy(proxy)).await;
    let ann = "X-Remote-User: ann\r\nX-Group: a\r\nX-Group: b\r\nX-Extra-A%2Fb: c\r\n";
    let token = format!("Authorization: Bearer {TOKEN}\r\n");
    for (authority, name, headers, expected) in [
        (Some(&proxies), "proxy", ann, r#""username":"ann""#),
        (
            Some(&proxies),
            "proxy",
            ann,
            r#"["a","b","system:authenticated"]"#,
        ),
        (Some(&proxies), "proxy", ann, r#"{"a/b":["c"]}"#),
        (Some(&proxies), "proxy", &*token, "system:admin"),
        (Some(&proxies), "proxy", "", "401 Unauthorized"),
        (Some(&proxies), "other", ann, "401 Unauthorized"),
        (
            Some(&server.authority),
            "proxy",
            ann,
            r#""username":"proxy""#,
        ),
        (None, "", ann, "system:anonymous"),
    ] {
        let shown = authority.map(|ca| ca.issue(&env, &CertificateTemplate::client(name)).unwrap());
        let request = format!(
            "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nHost: x\r\n\
             {headers}Connection: close\r\nContent-Length: 2\r\n\r\n{{}}"
        );
        let response = server.send(shown.as_ref(), request.as_bytes()).await;
        assert!(response.contains(expected), "{expected}: {response}");
    }
}

/// Returns a request for the client's own identity.
fn self_review(headers: &str) -> String {
    format!(
        "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nHost: x\r\n\
         {headers}Content-Length: 2\r\n\r\n{{}}"
    )
}

#[tokio::test]
async fn client_certificate_of_version_1_is_accepted() {
    let (authority, shown) = test_certificates::chain("version-1");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, authority).unwrap();
    let proxy = AuthenticatingProxy::new(file.path());
    let server = TestServer::start_with(Access::default().with_authenticating_proxy(proxy)).await;

    let request = self_review("X-Remote-User: visitor\r\nConnection: close\r\n");
    let response = server.send(Some(&shown), request.as_bytes()).await;
    assert!(response.contains(r#""username":"visitor""#), "{response}");
}

#[tokio::test]
async fn rejected_certificate_names_no_user_but_leaves_a_token_valid() {
    let server = TestServer::start().await;
    let root = CertificateTemplate::client("root").with_group("system:masters");
    let namesake = CertificateAuthority::create(&server.env, "test").unwrap();
    let next_week = luthier_env::WallTime(server.env.wall().0 + 7 * 86_400 * 1_000_000_000);
    for shown in [
        namesake.issue(&server.env, &root),
        server
            .authority
            .issue(&Env::simulated_at(1, next_week), &root),
        server.authority.issue(
            &server.env,
            &CertificateTemplate::server("root", ["a.test"]),
        ),
    ] {
        let shown = shown.unwrap();
        let request = self_review(&format!(
            "Authorization: Bearer {TOKEN}\r\nConnection: close\r\n"
        ));
        let response = server.send(Some(&shown), request.as_bytes()).await;
        assert!(
            response.contains(r#""username":"system:admin""#),
            "{response}"
        );

        // It returns because the server ends the connection.
        let response = server.send(Some(&shown), self_review("").as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    }
}
