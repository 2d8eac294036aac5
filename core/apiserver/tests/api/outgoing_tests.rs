//! Calls of webhooks on sockets: their certificates, redirects and proxies.

use crate::{
    test_certificates::chain,
    test_fixture::{MAPS, json_of, send, write},
};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use k8s_openapi::ByteString;
use luthier_apiserver::{Access, ApiServer, Builder, LocalServices, Proxies, ReviewWebhook};
use luthier_env::Env;
use luthier_pki::{ServerIdentity, server_config};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

const HOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

/// The requests that a peer has received, each as a line.
type Log = Arc<Mutex<Vec<String>>>;

/// A webhook that denies everything. `/CODE/LOCATION` is a redirect, and `/loop` one to itself.
struct Hook {
    env: Env,
    authority: String,
    port: u16,
    log: Log,
}

async fn respond(
    log: Log,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let token = head.headers.contains_key("authorization");
    log.lock().unwrap().push(format!(
        "{} body={} token={token}",
        head.method,
        !body.is_empty()
    ));

    let path = &head.uri.path()[1..];
    let redirect = path
        .split_once('/')
        .or((path == "loop").then_some(("308", "loop")));
    if let Some((code, location)) = redirect {
        let response = Response::builder()
            .status(code)
            .header("location", location);
        return Ok(response.body(Full::default()).unwrap());
    }
    let mut review: Value = serde_json::from_slice(&body).unwrap_or_default();
    let uid = review["request"]["uid"].take();
    review["response"] = json!({"uid": uid, "allowed": false, "status": {"message": "reached"}});
    Ok(Response::new(review.to_string().into()))
}

impl Hook {
    async fn start(certificates: &str) -> Self {
        let env = Env::real();
        let (authority, own) = chain(certificates);
        let tls = server_config(&env, &ServerIdentity::new(&own).unwrap(), &authority).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hook = Self {
            env: env.clone(),
            authority,
            port: listener.local_addr().unwrap().port(),
            log: Log::default(),
        };

        let log = hook.log.clone();
        let accept = async move {
            while let Ok((socket, _)) = listener.accept().await {
                let Ok(stream) = TlsAcceptor::from(tls.clone()).accept(socket).await else {
                    continue;
                };
                let log = log.clone();
                let service = service_fn(move |request| respond(log.clone(), request));
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                env.spawn("connection", connection).detach();
            }
        };
        hook.env.spawn("hook", accept).detach();
        hook
    }

    /// Starts a proxy that tunnels everything to this webhook, and returns its address and its log.
    async fn proxy(&self) -> (String, Log) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let log = Log::default();
        let env = self.env.clone();
        let port = self.port;
        let lines = log.clone();
        let accept = async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(near.read_u8().await.unwrap().into());
                }
                lines
                    .lock()
                    .unwrap()
                    .extend(head.lines().next().map(str::to_owned));
                near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                let mut far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                let relay = async move { tokio::io::copy_bidirectional(&mut near, &mut far).await };
                env.spawn("tunnel", relay).detach();
            }
        };
        self.env.spawn("proxy", accept).detach();
        (address, log)
    }

    fn builder(&self) -> Builder {
        ApiServer::builder(self.env.clone(), Arc::new(MemoryStore::new(&self.env)))
    }

    fn url(&self, path: &str) -> Value {
        json!({"url": format!("https://127.0.0.1:{}{path}", self.port)})
    }

    /// Makes `client` the only webhook of `api`, and returns the message of a write's rejection.
    async fn call(&self, api: &ApiServer, mut client: Value) -> String {
        client["caBundle"] = json!(ByteString(self.authority.clone().into()));
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
        let hook = json!({
            "name": "a.hook.test", "clientConfig": client, "rules": [rule], "timeoutSeconds": 30,
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
        });
        send(api, &format!("DELETE {HOOKS}"), &[], "").await;
        let configuration = json!({"metadata": {"name": "c"}, "webhooks": [hook]});
        write(api, &format!("POST {HOOKS}"), configuration).await;

        let map = json!({"metadata": {"name": "m"}}).to_string();
        let response = send(
            api,
            &format!("POST {MAPS}"),
            &[("content-type", "application/json")],
            map,
        )
        .await;
        json_of(&response)["message"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }
}

fn take(log: &Log) -> Vec<String> {
    std::mem::take(&mut log.lock().unwrap())
}

#[tokio::test]
async fn webhook_is_called_with_the_certificates_that_go_accepts() {
    for (certificates, expected) in [
        ("p521-leaf", "reached"),
        ("p521-ca", "reached"),
        ("sha512-leaf-is-ca", "reached"),
        (
            "sha1",
            "x509: certificate \"leaf\": the signature uses the insecure",
        ),
    ] {
        let hook = Hook::start(certificates).await;
        let api = hook.builder().build().await.unwrap();
        let message = hook.call(&api, hook.url("/")).await;
        assert!(message.contains(expected), "{certificates}: {message}");
    }
}

#[tokio::test]
async fn redirect_of_a_webhook_is_followed_within_limits() {
    let hook = Hook::start("p256").await;
    let api = hook.builder().build().await.unwrap();
    let (post, get) = ("POST body=true token=false", "GET body=false token=false");
    for (path, expected, requests) in [
        ("/307/../end", "reached", vec![post, post]),
        ("/302/../end", "failed calling webhook", vec![post, get]),
        ("/loop", "stopped after 10 redirects", vec![post; 10]),
        ("/307/http:%2F%2Fa", "Location header", vec![post]),
    ] {
        let message = hook.call(&api, hook.url(path)).await;
        assert!(message.contains(expected), "{path}: {message}");
        assert_eq!(take(&hook.log), requests, "{path}");
    }
}

#[tokio::test]
async fn redirect_from_a_service_reaches_only_what_its_endpoints_could_and_uses_no_proxy() {
    let hook = Hook::start("p256").await;
    let (proxy, tunnels) = hook.proxy().await;
    for (scheme, allows_loopback, expected) in [
        ("https", true, "reached"),
        ("https", false, "address not allowed"),
        ("http", true, "refusing a redirect from HTTPS"),
    ] {
        let location = format!("{scheme}://127.0.0.1:{}/", hook.port);
        let redirect = tower::service_fn(move |_| {
            let head = Response::builder()
                .status(307)
                .header("location", &location);
            std::future::ready(head.body(Full::<Bytes>::default()))
        });
        let services = LocalServices::default();
        services.insert_service("default", "hook", redirect);
        let proxies =
            Proxies::from_variables(|name| (name == "HTTPS_PROXY").then(|| proxy.clone()));
        let builder = hook
            .builder()
            .with_local_services(services)
            .with_proxies(proxies);
        let api = builder
            .with_loopback_endpoints(allows_loopback)
            .build()
            .await
            .unwrap();

        let service = json!({"service": {"namespace": "default", "name": "hook"}});
        let message = hook.call(&api, service).await;
        assert!(message.contains(expected), "{message}");
        assert_eq!(take(&hook.log).len(), usize::from(expected == "reached"));
    }
    assert!(take(&tunnels).is_empty());
}

#[tokio::test]
async fn webhook_with_a_url_is_called_through_the_proxy_unless_it_is_on_loopback() {
    let hook = Hook::start("p256").await;
    let (proxy, tunnels) = hook.proxy().await;
    let proxies = Proxies::from_variables(|name| (name == "https_proxy").then(|| proxy.clone()));
    let api = hook.builder().with_proxies(proxies).build().await.unwrap();

    for (client, expected) in [
        (
            json!({"url": "https://hook.test/"}),
            vec!["CONNECT hook.test:443 HTTP/1.1"],
        ),
        (hook.url("/"), vec![]),
    ] {
        let message = hook.call(&api, client).await;
        assert!(message.contains("reached"), "{message}");
        assert_eq!(take(&tunnels), expected);
    }
}

#[tokio::test]
async fn token_of_an_access_webhook_follows_a_redirect_only_to_the_same_host() {
    let hook = Hook::start("p256").await;
    let (proxy, tunnels) = hook.proxy().await;
    for (location, keeps_token) in [("//hook.test:8443/", true), ("//localhost/", false)] {
        let cluster = json!({
            "server": format!("https://hook.test/307/{location}"),
            "certificate-authority-data": ByteString(hook.authority.clone().into()),
            "proxy-url": format!("http://{proxy}"),
        });
        let kubeconfig = json!({
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": "secret"}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "x",
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        let access = Access::default().with_authentication_webhook(ReviewWebhook::new(file.path()));
        let api = hook.builder().with_access(access).build().await.unwrap();

        let review = json!({"spec": {"token": "unknown"}});
        write(
            &api,
            "POST /apis/authentication.k8s.io/v1/tokenreviews",
            review,
        )
        .await;
        let second = format!("POST body=true token={keeps_token}");
        assert_eq!(take(&hook.log)[..2], ["POST body=true token=true", &second]);
        assert!(take(&tunnels).len() >= 2);
    }
}
