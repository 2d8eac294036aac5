//! Clients that send garbage, request too much or stop reading must not affect other clients.

use crate::test_server::{TestServer, serve};
use futures::StreamExt;
use luthier_env::Rng;
use luthier_store::{ErrorKind, KeyRange, Put, Store, StoreExt, Txn};
use luthier_store_etcd::{
    ClientOptions, EtcdStore, ServerOptions,
    proto::{
        PutRequest, RangeRequest, SnapshotRequest, WatchCreateRequest, WatchProgressRequest,
        WatchRequest, WatchResponse, kv_client::KvClient, maintenance_client::MaintenanceClient,
        range_request::SortOrder, watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use prost::Message;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tonic::{Code, Streaming, body::Body};
use tower::Service;

impl TestServer {
    /// Writes `keys` keys with 1 KB values.
    async fn fill(&self, keys: usize) {
        for n in 0..keys / 100 {
            let puts = (0..100).map(|i| Put::new(format!("k{n:05}{i:02}"), vec![7; 1000]));
            let txn = puts.fold(Txn::new(), Txn::then);
            self.store.txn(txn).await.expect("the write succeeds");
        }
    }
}

/// Records the bytes that a client sends for reads, writes, watches and leases.
async fn record_client_traffic(s: &TestServer) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a loopback port is free");
    let url = format!(
        "http://{}",
        listener.local_addr().expect("the listener has an address")
    );
    let sent = Arc::new(Mutex::new(vec![]));
    let to = s.address.clone();
    let keep = sent.clone();
    let record = async move {
        let (client, _) = listener
            .accept()
            .await
            .expect("the listener accepts connections");
        let server = TcpStream::connect(to).await.expect("the server listens");
        let ((mut requests, mut to_client), (mut responses, mut to_server)) =
            (client.into_split(), server.into_split());
        let forward = async {
            let mut piece = [0; 4096];
            while let Ok(n @ 1..) = requests.read(&mut piece).await {
                keep.lock()
                    .expect("not poisoned")
                    .extend_from_slice(&piece[..n]);
                to_server
                    .write_all(&piece[..n])
                    .await
                    .expect("the server reads");
            }
        };
        let back = tokio::io::copy(&mut responses, &mut to_client);
        let _ = futures::future::join(forward, back).await;
    };
    s.env.spawn("recorder", record).detach();
    let client = EtcdStore::connect(&s.env, ClientOptions::new([url])).await;
    let client = client.expect("the client connects");
    let mut watch = client
        .watch(luthier_store::WatchRequest::new("a"))
        .await
        .expect("the watch opens");
    client.create("a", "1").await.expect("the write succeeds");
    watch
        .next()
        .await
        .expect("the stream continues")
        .expect("the watch does not fail");
    client.list("a").await.expect("the read succeeds");
    let leases = client.leases().expect("the client supports leases");
    let lease = leases
        .grant(Duration::from_secs(60), None)
        .await
        .expect("the lease is granted");
    leases
        .keep_alive(lease.id)
        .await
        .expect("the lease is renewed");
    let sent = sent.lock().expect("not poisoned").clone();
    assert!(sent.len() > 500, "{} bytes", sent.len());
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_traffic_does_not_affect_other_clients() {
    let s = serve(ServerOptions::default()).await;
    let good = record_client_traffic(&s).await;
    let mut rng = Rng::new(7);
    for round in 0..600 {
        let mut bytes = good.clone();
        if round % 10 == 0 {
            bytes = (0..2000).map(|_| rng.below(256) as u8).collect();
        }
        // Usually keep the preface intact, so that the frames after it are parsed.
        let first = if round % 7 == 0 { 0 } else { 24 };
        for _ in 0..=rng.below(8) {
            let at = first + rng.below((bytes.len() - first) as u64) as usize;
            match rng.below(4) {
                0 => bytes[at] ^= 1 << rng.below(8),
                1 => bytes[at] = rng.below(256) as u8,
                2 => bytes.truncate(at.max(first + 1)),
                _ => bytes.insert(at, 0xff),
            }
        }
        let mut stream = TcpStream::connect(&s.address)
            .await
            .expect("the listener accepts connections");
        let _ = stream.write_all(&bytes).await; // The server may have disconnected.
        let _ = stream.shutdown().await;
        if round % 50 == 0 {
            let mut kv = KvClient::new(s.channel());
            let put = PutRequest {
                key: "alive".into(),
                ..PutRequest::default()
            };
            kv.put(put).await.expect("others are served");
        }
    }
}

async fn watch(s: &TestServer) -> (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>) {
    let (requests, mut receiver) = mpsc::channel(1000);
    let receiver = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let mut client = WatchClient::new(s.channel()).max_decoding_message_size(usize::MAX);
    let responses = client
        .watch(receiver)
        .await
        .expect("the stream opens")
        .into_inner();
    (requests, responses)
}

fn request(request: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(request),
    }
}

fn all() -> WatchCreateRequest {
    WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..WatchCreateRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watch_is_canceled_without_blocking_others() {
    let s = serve(ServerOptions::default()).await;
    let (requests, mut unread) = watch(&s).await;
    requests
        .send(request(RequestUnion::CreateRequest(all())))
        .await
        .expect("the stream is open");
    assert!(
        unread
            .message()
            .await
            .expect("the stream continues")
            .expect("a created response arrives")
            .created
    );
    let client = s.connect().await;
    let mut reading = client
        .watch(luthier_store::WatchRequest::new("last"))
        .await
        .expect("the watch opens");
    for _ in 0..1000 {
        s.fill(100).await; // In total more than the history holds.
    }
    let last = s.store.put("last", "").await.expect("the write succeeds");
    assert_eq!(
        reading
            .next()
            .await
            .expect("the stream continues")
            .expect("the watch does not fail")
            .revision,
        last
    );
    let mut events = 0;
    let end = loop {
        let r = unread
            .message()
            .await
            .expect("the stream continues")
            .expect("the watch is canceled before the stream ends");
        events += r.events.len();
        if r.canceled {
            break r;
        }
    };
    assert!(end.compact_revision > 0, "{end:?}");
    assert!(
        events < 50_000,
        "{events} events were buffered for the unread watch"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watches_share_a_stream() {
    const WATCH_COUNT: i64 = 10_000;
    let s = serve(ServerOptions::default()).await;
    let (requests, mut responses) = watch(&s).await;
    let create = async {
        for n in 0..WATCH_COUNT {
            let mut create = all();
            if n % 100 != 0 {
                (create.key, create.range_end) = (format!("{n}").into(), "".into());
            }
            requests
                .send(request(RequestUnion::CreateRequest(create)))
                .await
                .expect("the stream is open");
        }
    };
    let created = async {
        for n in 0..WATCH_COUNT {
            let r = responses
                .message()
                .await
                .expect("the stream continues")
                .expect("a created response arrives");
            assert!(r.created && r.watch_id == n);
        }
    };
    futures::future::join(create, created).await;
    let last = s.store.put("7", "").await.expect("the write succeeds").0 as i64;
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    requests
        .send(request(progress))
        .await
        .expect("the stream is open");
    let mut received = 0;
    loop {
        let r = responses
            .message()
            .await
            .expect("the stream continues")
            .expect("another response arrives");
        if r.events.is_empty() {
            let at = r.header.expect("responses have a header").revision;
            assert_eq!((r.watch_id, at), (-1, last));
            break;
        }
        received += 1;
    }
    assert_eq!(
        received,
        WATCH_COUNT / 100 + 1,
        "only the watches that cover the key get the event"
    );
}

#[tokio::test]
async fn request_one_byte_over_the_limit_is_rejected() {
    let s = serve(ServerOptions::default()).await;
    let mut kv = KvClient::new(s.channel());
    let limit = ServerOptions::default().request;
    let mut put = PutRequest {
        key: "k".into(),
        value: vec![0; limit - 100].into(),
        ..PutRequest::default()
    };
    let room = limit - put.encoded_len();
    put.value = vec![0; put.value.len() + room].into();
    assert_eq!(put.encoded_len(), limit);
    kv.put(put.clone())
        .await
        .expect("a request at the limit is accepted");
    put.value = vec![0; put.value.len() + 1].into();
    let e = kv
        .put(put)
        .await
        .expect_err("one byte over the limit is rejected");
    assert_eq!(
        (e.code(), e.message()),
        (Code::InvalidArgument, "etcdserver: request is too large")
    );
}

#[tokio::test]
async fn unread_responses_use_bounded_memory() {
    let s = serve(ServerOptions::default().with_replies(24 << 20)).await;
    s.fill(10_000).await;
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    // A request whose response is never read.
    let request = || {
        let message = everything.encode_to_vec();
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(http_body_util::Full::from(framed)));
        request.expect("the request is valid")
    };
    let mut channel = s.channel();
    let first = channel.call(request()).await.expect("the request succeeds");
    let second = channel.call(request()).await.expect("the request succeeds");
    let mut kv = KvClient::new(s.channel()).max_decoding_message_size(usize::MAX);
    let e = kv
        .range(everything.clone())
        .await
        .expect_err("a third response exceeds the budget");
    assert_eq!(e.code(), Code::ResourceExhausted, "{e}");
    let one = RangeRequest {
        key: "k0000000".into(),
        ..RangeRequest::default()
    };
    assert_eq!(
        kv.range(one)
            .await
            .expect("small ranges still succeed")
            .into_inner()
            .count,
        1
    );
    drop((first, second));
    loop {
        match kv.range(everything.clone()).await {
            Ok(found) => break assert_eq!(found.into_inner().kvs.len(), 10_000),
            Err(e) => assert_eq!(e.code(), Code::ResourceExhausted, "{e}"),
        }
    }
}

#[tokio::test]
async fn unread_large_events_use_bounded_memory() {
    let s = serve(ServerOptions::default().with_replies(8 << 20)).await;
    let before = s.store.put("k", vec![0; 3 << 20]).await.unwrap();
    // Different key ranges, so that the watches do not share a feed.
    let begin = async |range_end: &'static str| {
        let (requests, mut responses) = watch(&s).await;
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: range_end.into(),
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        requests
            .send(request(RequestUnion::CreateRequest(create)))
            .await
            .unwrap();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses
    };
    let mut both = [begin("l").await, begin("m").await];
    s.store.put("k", vec![1; 3 << 20]).await.unwrap();
    let [a, b] = &mut both;
    let mut received = <[_; 2]>::from(tokio::join!(a.message(), b.message()));
    received.sort_by_key(Result::is_err);
    let [Ok(Some(event)), Err(rejected)] = received else {
        panic!("the budget fits exactly one event");
    };
    assert_eq!(
        event.events[0].prev_kv.as_ref().unwrap().mod_revision as u64,
        before.0
    );
    assert_eq!(
        rejected.code(),
        Code::Unavailable,
        "clients resume after that"
    );
    let mut later = begin("n").await;
    drop(both);
    s.store.put("ka", vec![0; 1 << 20]).await.unwrap();
    assert_eq!(later.message().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test]
async fn concurrent_snapshots_are_limited_to_four() {
    let s = serve(ServerOptions::default()).await;
    s.fill(10_000).await; // More than a stream's flow-control window.
    let mut client = MaintenanceClient::new(s.channel());
    let mut unread = vec![];
    let rejected = loop {
        match client.snapshot(SnapshotRequest {}).await {
            Ok(stream) => unread.push(stream),
            Err(e) => break e,
        }
        assert!(unread.len() <= 4);
    };
    assert_eq!(
        (unread.len(), rejected.code()),
        (4, Code::ResourceExhausted)
    );
    let mut first = unread.swap_remove(0).into_inner();
    while first.message().await.unwrap().is_some() {}
    client.snapshot(SnapshotRequest {}).await.unwrap();
}

#[tokio::test]
async fn range_over_the_response_budget_is_rejected_while_others_succeed() {
    let s = serve(ServerOptions::default().with_replies(16 << 20)).await;
    for n in 0..10_000 {
        let puts = (0..100).map(|i| Put::new(format!("{n:04}{i:02}"), "sixteen bytes..."));
        s.store.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
    }
    let range = async |limit| {
        let (key, range_end) = ("0".into(), ":".into());
        KvClient::new(s.channel())
            .range(RangeRequest {
                key,
                range_end,
                limit,
                ..RangeRequest::default()
            })
            .await
    };
    let client = s.connect().await;
    let (everything, put) = tokio::join!(range(0), client.put("meanwhile", ""));
    assert_eq!(
        everything.map(drop).unwrap_err().code(),
        Code::ResourceExhausted
    );
    put.unwrap();
    let page = range(10_000)
        .await
        .expect("the budget was released")
        .into_inner();
    assert_eq!((page.kvs.len(), page.count), (10_000, 1_000_000));

    let last = RangeRequest {
        key: "0".into(),
        range_end: ":".into(),
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        ..RangeRequest::default()
    };
    let last = KvClient::new(s.channel())
        .range(last)
        .await
        .unwrap()
        .into_inner();
    assert!(last.more && last.kvs.iter().map(|kv| &kv.key).eq(["999999", "999998"]));

    let write_and_read = async |prefix: &'static str, times| {
        let reads = std::iter::repeat_n(
            luthier_store::RangeRequest::new(KeyRange::prefix(prefix)),
            times,
        );
        let txn = reads.fold(Txn::new().then(Put::new("written", "")), Txn::then);
        let rejected = client.txn(txn).await.map(drop).unwrap_err();
        (
            rejected.kind().clone(),
            client.get("written").await.unwrap().is_some(),
        )
    };
    assert_eq!(write_and_read("1", 127).await, (ErrorKind::TooLarge, false));
    s.store.put("large", vec![0; 1 << 20]).await.unwrap();
    assert_eq!(
        write_and_read("large", 127).await,
        (ErrorKind::Indeterminate, true)
    );
}
