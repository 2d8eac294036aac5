//! The client end among servers that stop, connections that break, certificates and passwords.

use crate::etcd::{self, Etcd};
use crate::served::{serve, serve_with};
use async_trait::async_trait;
use futures::StreamExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use luthier_env::{Cancel, Env, Task};
use luthier_pki::{Authority, Credentials, ServerIdentity, Template};
use luthier_store::{
    ErrorKind, Keys, MemoryStore, Put, RangeRequest, RangeResponse, Result, Revision, Store,
    StoreExt, StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use luthier_store_etcd::{ClientOptions, EtcdStore, ServerOptions};
use rustls::{
    RootCertStore, ServerConfig, pki_types::pem::PemObject, server::WebPkiClientVerifier,
};
use std::{process::Command, sync::Arc, time::Duration};
use tokio::net::{TcpListener, TcpStream};
use tonic::{Status, body::Body};
use tower::ServiceExt as _;

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    (listener, address)
}

/// Passes bytes on until it is dropped, which breaks every connection at once.
struct Wire(
    Cancel,
    #[expect(dead_code, reason = "ends with it")] Task<()>,
);

impl Drop for Wire {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn wire(env: &Env, listener: TcpListener, to: String) -> Wire {
    let cut = Cancel::new();
    let (until, own) = (cut.clone(), env.clone());
    let work = async move {
        loop {
            let (mut from, _) = luthier_env::select! {
                () = until.cancelled() => return,
                accepted = listener.accept() => accepted.expect("it listens"),
            };
            let (until, to) = (until.clone(), to.clone());
            let pass = async move {
                let mut on = TcpStream::connect(to).await.expect("the server listens");
                luthier_env::select! {
                    () = until.cancelled() => {}
                    _ = tokio::io::copy_bidirectional(&mut from, &mut on) => {}
                }
            };
            own.spawn("wire", pass).detach();
        }
    };
    Wire(cut, env.spawn("wires", work))
}

#[tokio::test]
async fn another_endpoint_takes_over_and_a_watch_misses_nothing() {
    let env = Env::real();
    let served = serve(ServerOptions::default()).await;
    let (store, server) = (served.store.clone(), served.address.clone());
    let (first, a) = listen().await;
    let (second, b) = listen().await;
    let one = wire(&env, first, server.clone()).await;
    let two = wire(&env, second, server.clone()).await;
    let urls = [a, b, server].map(|a| format!("http://{a}"));
    let client = EtcdStore::connect(&env, ClientOptions::new(urls))
        .await
        .expect("connects");
    let mut watch = client
        .watch(WatchRequest::new(Keys::all()))
        .await
        .expect("watches");
    let mut next = client.put("k", "0").await.expect("writes");
    for lost in [Some(one), Some(two), None] {
        let seen = watch.next().await.expect("goes on").expect("no error");
        assert_eq!(seen.revision, next);
        drop(lost);
        next = store.put("k", "while it was away").await.expect("writes");
        let seen = watch.next().await.expect("goes on").expect("no error");
        assert_eq!(seen.revision, next, "nothing missed, nothing twice");
        assert_eq!(
            client
                .get("k")
                .await
                .expect("reads")
                .expect("there")
                .modified,
            next
        );
        next = client.put("k", "after").await.expect("writes");
    }
}

#[derive(Debug)]
struct Faulty(MemoryStore, Fault);

#[derive(Debug)]
enum Fault {
    /// Takes writes and never answers.
    Silent,
    /// Takes watches, says when, and ends them at once.
    Fickle(tokio::sync::mpsc::UnboundedSender<()>),
}

#[async_trait]
impl Store for Faulty {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.0.range(request).await
    }
    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let answer = self.0.txn(txn).await?;
        match self.1 {
            Fault::Silent => std::future::pending().await,
            Fault::Fickle(_) => Ok(answer),
        }
    }
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let Fault::Fickle(took) = &self.1 else {
            return self.0.watch(request).await;
        };
        let _ = took.send(());
        let late = async {
            Env::real().sleep(Duration::from_millis(5)).await;
            Err(luthier_store::Error::new(ErrorKind::Unavailable, "watch"))
        };
        Ok(Box::pin(futures::stream::once(late)))
    }
    async fn compact(&self, revision: Revision) -> Result<()> {
        self.0.compact(revision).await
    }
    async fn status(&self) -> Result<StoreStatus> {
        self.0.status().await
    }
}

#[tokio::test]
async fn a_write_that_was_never_sent_is_told_from_one_that_may_have_happened() {
    let env = Env::real();
    let silent = Faulty(MemoryStore::new(&env), Fault::Silent);
    let served = serve_with(&env, silent, ServerOptions::default(), None).await;
    let (listener, address) = listen().await;
    let wire = wire(&env, listener, served.address.clone()).await;
    let options = ClientOptions::new([format!("http://{address}")]);
    let client = EtcdStore::connect(&env, options).await.expect("connects");
    let mut watch = client.watch(WatchRequest::new("k")).await.expect("watches");
    let cut = async {
        watch
            .next()
            .await
            .expect("goes on")
            .expect("the write has happened");
        drop(wire);
    };
    let (written, ()) = futures::future::join(client.put("k", "v"), cut).await;
    let e = written.expect_err("nobody answered");
    assert_eq!(e.kind(), &ErrorKind::Indeterminate, "{e}");
    let e = client.put("k", "v").await.expect_err("nobody is there");
    assert_eq!(e.kind(), &ErrorKind::Unavailable, "{e}: {}", e.subject());
    assert!(
        e.subject().contains(&address),
        "it says where: {}",
        e.subject()
    );
}

#[tokio::test]
async fn a_long_range_comes_in_pages_of_one_revision() {
    let served = serve(ServerOptions::default()).await;
    let store = &served.store;
    for n in 0..120 {
        let puts = (0..100).map(|i| Put::new(format!("k{n:03}{i:02}"), "v"));
        store
            .txn(puts.fold(Txn::new(), Txn::then))
            .await
            .expect("writes");
    }
    let client = served.connect().await;
    for (request, keys, more) in [
        (RangeRequest::new(Keys::all()), 12_000, false),
        (
            RangeRequest::new(Keys::prefix("k")).with_limit(11_000),
            11_000,
            true,
        ),
        (RangeRequest::new(Keys::From("k060".into())), 6_000, false),
    ] {
        let found = client
            .range(request.clone().with_total())
            .await
            .expect("reads");
        assert_eq!((found.kvs.len(), found.more), (keys, more));
        assert_eq!(
            found,
            store.range(request.with_total()).await.expect("reads")
        );
    }
}

fn only_for(authority: &Authority, server: &Credentials) -> Arc<ServerConfig> {
    let mut roots = RootCertStore::empty();
    let pem = authority.certificate_pem().as_bytes();
    let root = rustls::pki_types::CertificateDer::from_pem_slice(pem).expect("a certificate");
    roots.add(root).expect("an authority");
    let provider = luthier_pki::provider;
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    let identity = ServerIdentity::new(server).expect("a key");
    let mut tls = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_client_cert_verifier(clients.build().expect("there is a root"))
        .with_cert_resolver(Arc::new(identity));
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(tls)
}

#[tokio::test]
async fn with_tls_only_owners_of_certificates_get_in() {
    let env = Env::real();
    let authority = Authority::create(&env, "etcd").expect("made");
    let issue = |template: &Template| authority.issue(&env, template).expect("issued");
    let tls = only_for(&authority, &issue(&Template::server("etcd", ["127.0.0.1"])));
    let store = MemoryStore::new(&env);
    let served = serve_with(&env, store, ServerOptions::default(), Some(tls)).await;
    let connect = |credentials: Option<&Credentials>| {
        let tls = luthier_pki::client_config(&env, authority.certificate_pem(), credentials);
        let options = ClientOptions::new([format!("https://{}", served.address)]);
        EtcdStore::connect(&env, options.with_tls(Arc::new(tls.expect("good"))))
    };
    let ours = issue(&Template::client("luthier"));
    let store = connect(Some(&ours)).await.expect("it is let in");
    store.put("k", "v").await.expect("writes");
    let stranger = Authority::create(&env, "other").expect("made");
    let stranger = stranger
        .issue(&env, &Template::client("luthier"))
        .expect("issued");
    for refused in [connect(None).await, connect(Some(&stranger)).await] {
        let e = refused.expect_err("it is not let in");
        assert_eq!(e.kind(), &ErrorKind::Unavailable, "{e}");
    }
}

#[tokio::test]
async fn users_log_in_and_again_when_etcd_has_forgotten_them() {
    let (Some(program), Some(etcdctl)) = (etcd::program("etcd-3.5"), etcd::program("etcdctl-3.5"))
    else {
        return;
    };
    let env = Env::real();
    let mut etcd = Etcd::start(&program);
    etcd.ready(&etcdctl);
    for args in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        let mut command = Command::new(&etcdctl);
        command.args(["--endpoints", &etcd.url]).args(args);
        assert!(command.output().expect("runs").status.success(), "{args:?}");
    }
    let options = || ClientOptions::new([etcd.url.clone()]).with_timeout(Duration::from_secs(10));
    let refused = EtcdStore::connect(&env, options().with_user("root", "wrong")).await;
    assert_eq!(
        refused.expect_err("a wrong password").kind(),
        &ErrorKind::Unavailable
    );
    let options = options().with_user("root", "secret");
    assert!(
        !format!("{options:?}").contains("secret"),
        "no password in logs"
    );
    let store = EtcdStore::connect(&env, options.clone())
        .await
        .expect("it is let in");
    store.put("k", "v").await.expect("writes");
    let other = EtcdStore::connect(&env, options)
        .await
        .expect("it is let in");
    etcd.restart();
    etcd.answers().await;
    // not its value: a single etcd 3.5.1 that is killed can lose its last write
    let together = (0..3).map(|_| store.get("k"));
    futures::future::try_join_all(together)
        .await
        .expect("log in again");
    let watch = other.watch(WatchRequest::new("k").with_after(Revision(1)));
    drop(watch.await.expect("a watch logs in again too"));
    store.put("k", "w").await.expect("writes");
    assert_eq!(
        store.get("k").await.expect("reads").expect("there").value,
        "w"
    );
}

#[tokio::test]
async fn a_password_does_no_harm_where_auth_is_off() {
    let served = serve(ServerOptions::default()).await;
    let options = ClientOptions::new([served.url()]).with_user("root", "secret");
    let client = EtcdStore::connect(&served.env, options)
        .await
        .expect("connects");
    client.put("k", "v").await.expect("writes");
}

#[tokio::test]
async fn writes_that_get_no_answer_together_lead_to_the_next_endpoint() {
    let good = serve(ServerOptions::default()).await;
    let silent = Faulty(MemoryStore::new(&good.env), Fault::Silent);
    let silent = serve_with(&good.env, silent, ServerOptions::default(), None).await;
    let options =
        ClientOptions::new([silent.url(), good.url()]).with_timeout(Duration::from_secs(2));
    let client = EtcdStore::connect(&good.env, options).await.unwrap();
    for lost in futures::future::join_all([client.put("a", ""), client.put("b", "")]).await {
        assert_eq!(lost.unwrap_err().kind(), &ErrorKind::Indeterminate);
    }
    assert_eq!(client.put("c", "").await.unwrap(), Revision(2));
}

#[tokio::test]
async fn watches_that_nobody_reads_hold_up_no_other_call() {
    let served = serve(ServerOptions::default()).await;
    let client = served.connect().await;
    let watches = (0..12).map(|_| client.watch(WatchRequest::new("k")));
    let _unread = futures::future::try_join_all(watches).await.unwrap();
    for _ in 0..20 {
        client.put("k", vec![0; 256 << 10]).await.unwrap();
        client.get("k").await.unwrap();
    }
}

#[tokio::test]
async fn a_watch_is_refused_where_etcd_would_skip_a_compacted_deletion() {
    let Some(program) = etcd::program("etcd-3.5") else {
        return;
    };
    let etcd = Etcd::start(&program);
    etcd.answers().await;
    let store = EtcdStore::connect(&Env::real(), ClientOptions::new([&etcd.url]))
        .await
        .unwrap();
    let written = store.put("k", "v").await.unwrap();
    store.delete("k").await.unwrap();
    let oldest = written.next();
    store.compact(oldest).await.unwrap();
    let watch = store
        .watch(WatchRequest::new("k").with_after(written))
        .await;
    assert_eq!(
        watch.map(drop).unwrap_err().kind(),
        &ErrorKind::Compacted { oldest }
    );
}

#[tokio::test]
async fn an_etcd_that_tells_its_status_to_root_alone_is_used_all_the_same() {
    let s = serve(ServerOptions::default()).await;
    let (listener, address) = listen().await;
    let (url, channel) = (format!("http://{address}"), s.channel());
    let guard = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let channel = channel.clone();
        async move {
            if request.uri().path().ends_with("Maintenance/Status") {
                return Ok(Status::permission_denied("etcdserver: permission denied").into_http());
            }
            let answer = channel.oneshot(request.map(Body::new)).await;
            answer.map(|answer| answer.map(Body::new))
        }
    });
    let guarded = async move {
        let socket = TokioIo::new(listener.accept().await.unwrap().0);
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        http.serve_connection(socket, guard).await
    };
    s.env.spawn("guard", guarded).detach();
    let client = EtcdStore::connect(&s.env, ClientOptions::new([url]))
        .await
        .unwrap();
    let written = client.put("k", "v").await.unwrap();
    assert_eq!(client.status().await.unwrap().revision, written);
    client.progress().await.unwrap();
}

#[tokio::test]
async fn a_watch_that_is_ended_again_and_again_waits_ever_longer() {
    let (env, (took, mut taken)) = (Env::real(), tokio::sync::mpsc::unbounded_channel());
    let fickle = Faulty(MemoryStore::new(&env), Fault::Fickle(took));
    let served = serve_with(&env, fickle, ServerOptions::default(), None).await;
    let (client, began) = (served.connect().await, env.now());
    let mut watch = client.watch(WatchRequest::new("k")).await.expect("watches");
    let six_times = async {
        for _ in 0..6 {
            taken.recv().await;
        }
    };
    luthier_env::select! {
        ended = watch.next() => panic!("it gave up: {ended:?}"),
        () = six_times => assert!(env.now() - began >= Duration::from_millis(50 + 100 + 200 + 400)),
    }
}

#[tokio::test]
async fn a_server_with_too_many_watches_is_unavailable_and_the_next_one_is_asked() {
    let full = serve(ServerOptions::default().with_watches(0)).await;
    let refused = full.connect().await.watch(WatchRequest::new("k")).await;
    assert_eq!(
        refused.err().expect("no room").kind(),
        &ErrorKind::Unavailable
    );
    let other = serve(ServerOptions::default()).await;
    let client = EtcdStore::connect(&full.env, ClientOptions::new([full.url(), other.url()])).await;
    let mut watch = client
        .expect("connects")
        .watch(WatchRequest::new("k"))
        .await
        .expect("watches");
    let written = other.store.put("k", "").await.expect("writes");
    assert_eq!(
        watch
            .next()
            .await
            .expect("goes on")
            .expect("no error")
            .revision,
        written
    );
}

#[tokio::test]
async fn a_lease_is_kept_alive_more_often_than_a_connection_has_streams() {
    let served = serve(ServerOptions::default()).await;
    let client = served.connect().await;
    let leases = client.leases().expect("it has them");
    let lease = leases
        .grant(Duration::from_secs(600), None)
        .await
        .expect("grants");
    for _ in 0..101 {
        let renewals = (0..100).map(|_| leases.keep_alive(lease.id));
        futures::future::try_join_all(renewals)
            .await
            .expect("renews");
    }
}

#[tokio::test]
async fn a_watch_that_has_seen_the_last_write_tells_of_progress_though_the_server_does_not() {
    let (env, store) = (Env::real(), MemoryStore::new(&Env::real()));
    let written = store.put("k", "v").await.expect("writes");
    let served = serve_with(
        &env,
        Faulty(store, Fault::Silent),
        ServerOptions::default(),
        None,
    )
    .await;
    let client = served.connect().await;
    let request = WatchRequest::new("k").with_after(written).with_progress();
    let mut watch = client.watch(request).await.expect("watches");
    client.progress().await.expect("asks");
    let told = env.timeout(Duration::from_secs(30), watch.next()).await;
    assert_eq!(
        told.expect("in time")
            .expect("goes on")
            .expect("no error")
            .revision,
        written
    );
}

#[tokio::test]
async fn a_write_goes_past_an_endpoint_that_never_ends_its_handshake() {
    let (env, served) = (Env::real(), serve(ServerOptions::default()).await);
    let (listener, address) = listen().await;
    let wire = wire(&env, listener, served.address.clone()).await;
    let (_mute, second) = listen().await;
    let authority = Authority::create(&env, "etcd").expect("an authority");
    let tls = luthier_pki::client_config(&env, authority.certificate_pem(), None).expect("good");
    let options = ClientOptions::new([
        format!("http://{address}"),
        format!("https://{second}"),
        served.url(),
    ]);
    let options = options
        .with_tls(Arc::new(tls))
        .with_timeout(Duration::from_secs(2));
    let client = EtcdStore::connect(&env, options).await.expect("connects");
    drop(wire);
    // if it was sent before the cut was noticed, it is the next that meets the second endpoint
    if let Err(e) = client.put("k", "v").await {
        assert!(!e.subject().contains("in time"), "{}", e.subject());
    }
    client.put("k", "v").await.expect("the third answers");
}

#[tokio::test]
async fn watch_ends_when_etcd_comes_back_without_the_revisions_it_had() {
    use futures::StreamExt;
    // The second endpoint plays the restored etcd, with fewer and with more revisions.
    for restored_writes in [1, 5] {
        let (first, restored) = (
            serve(ServerOptions::default()).await,
            serve(ServerOptions::default()).await,
        );
        for _ in 0..restored_writes {
            restored.store.put("k", "other").await.unwrap();
        }
        let options = ClientOptions::new([first.url(), restored.url()]);
        let client = EtcdStore::connect(&first.env, options).await.unwrap();
        let mut watch = client.watch(WatchRequest::new("k")).await.unwrap();
        for _ in 0..3 {
            client.put("k", "lost").await.unwrap();
            watch.next().await.unwrap().unwrap();
        }
        drop(first);
        let error = watch.next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("went back in time"), "{error}");
    }
}
