//! Clients that send nonsense, ask for too much or do not listen: the others go on.

use crate::served::{Served, serve};
use futures::StreamExt;
use luthier_env::Rng;
use luthier_store::{ErrorKind, Keys, Put, Store, StoreExt, Txn};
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

impl Served {
    /// So many keys of 1 KB.
    async fn fill(&self, keys: usize) {
        for n in 0..keys / 100 {
            let puts = (0..100).map(|i| Put::new(format!("k{n:05}{i:02}"), vec![7; 1000]));
            let txn = puts.fold(Txn::new(), Txn::then);
            self.store.txn(txn).await.expect("writes");
        }
    }
}

/// What a client sends while it reads, writes, watches and leases.
async fn recorded(s: &Served) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let sent = Arc::new(Mutex::new(vec![]));
    let (to, keep) = (s.address.clone(), sent.clone());
    let record = async move {
        let (client, _) = listener.accept().await.expect("it listens");
        let server = TcpStream::connect(to).await.expect("the server listens");
        let ((mut asks, mut answered), (mut answers, mut on)) =
            (client.into_split(), server.into_split());
        let there = async {
            let mut piece = [0; 4096];
            while let Ok(n @ 1..) = asks.read(&mut piece).await {
                keep.lock()
                    .expect("not poisoned")
                    .extend_from_slice(&piece[..n]);
                on.write_all(&piece[..n]).await.expect("the server reads");
            }
        };
        let back = tokio::io::copy(&mut answers, &mut answered);
        let _ = futures::future::join(there, back).await;
    };
    s.env.spawn("recorder", record).detach();
    let client = EtcdStore::connect(&s.env, ClientOptions::new([url])).await;
    let client = client.expect("connects");
    let mut watch = client
        .watch(luthier_store::WatchRequest::new("a"))
        .await
        .expect("watches");
    client.create("a", "1").await.expect("writes");
    watch.next().await.expect("goes on").expect("no error");
    client.list("a").await.expect("reads");
    let leases = client.leases().expect("it has them");
    let lease = leases
        .grant(Duration::from_secs(60), None)
        .await
        .expect("granted");
    leases.keep_alive(lease.id).await.expect("kept");
    let sent = sent.lock().expect("not poisoned").clone();
    assert!(sent.len() > 500, "{} bytes", sent.len());
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nonsense_at_the_port_disturbs_nobody() {
    let s = serve(ServerOptions::default()).await;
    let good = recorded(&s).await;
    let mut rng = Rng::new(7);
    for round in 0..600 {
        let mut bytes = good.clone();
        if round % 10 == 0 {
            bytes = (0..2000).map(|_| rng.below(256) as u8).collect();
        }
        // the preface stays in most, or nothing behind it would be reached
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
        let mut stream = TcpStream::connect(&s.address).await.expect("it listens");
        let _ = stream.write_all(&bytes).await; // it may have hung up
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

async fn watch(s: &Served) -> (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>) {
    let (asks, mut taken) = mpsc::channel(1000);
    let taken = futures::stream::poll_fn(move |cx| taken.poll_recv(cx));
    let mut client = WatchClient::new(s.channel()).max_decoding_message_size(usize::MAX);
    let answers = client.watch(taken).await.expect("a stream").into_inner();
    (asks, answers)
}

fn ask(request: RequestUnion) -> WatchRequest {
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
async fn a_watcher_that_does_not_read_is_left_behind_alone() {
    let s = serve(ServerOptions::default()).await;
    let (asks, mut lazy) = watch(&s).await;
    asks.send(ask(RequestUnion::CreateRequest(all())))
        .await
        .expect("open");
    assert!(
        lazy.message()
            .await
            .expect("goes on")
            .expect("created")
            .created
    );
    let client = s.connect().await;
    let mut eager = client
        .watch(luthier_store::WatchRequest::new("last"))
        .await
        .expect("watches");
    for _ in 0..1000 {
        s.fill(100).await; // over and over: more than the history holds
    }
    let last = s.store.put("last", "").await.expect("writes");
    assert_eq!(
        eager
            .next()
            .await
            .expect("goes on")
            .expect("no error")
            .revision,
        last
    );
    let mut events = 0;
    let end = loop {
        let r = lazy
            .message()
            .await
            .expect("goes on")
            .expect("does not just end");
        events += r.events.len();
        if r.canceled {
            break r;
        }
    };
    assert!(end.compact_revision > 0, "{end:?}");
    assert!(events < 50_000, "{events} events were kept for it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watches_share_a_stream() {
    const MANY: i64 = 10_000;
    let s = serve(ServerOptions::default()).await;
    let (asks, mut answers) = watch(&s).await;
    let create = async {
        for n in 0..MANY {
            let mut create = all();
            if n % 100 != 0 {
                (create.key, create.range_end) = (format!("{n}").into(), "".into());
            }
            asks.send(ask(RequestUnion::CreateRequest(create)))
                .await
                .expect("open");
        }
    };
    let created = async {
        for n in 0..MANY {
            let r = answers.message().await.expect("goes on").expect("created");
            assert!(r.created && r.watch_id == n);
        }
    };
    futures::future::join(create, created).await;
    let last = s.store.put("7", "").await.expect("writes").0 as i64;
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    asks.send(ask(progress)).await.expect("open");
    let mut told = 0;
    loop {
        let r = answers
            .message()
            .await
            .expect("goes on")
            .expect("there is more");
        if r.events.is_empty() {
            let at = r.header.expect("always").revision;
            assert_eq!((r.watch_id, at), (-1, last));
            break;
        }
        told += 1;
    }
    assert_eq!(told, MANY / 100 + 1, "those whose key it is");
}

#[tokio::test]
async fn one_byte_more_than_allowed_is_too_much() {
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
    kv.put(put.clone()).await.expect("just as much as allowed");
    put.value = vec![0; put.value.len() + 1].into();
    let e = kv.put(put).await.expect_err("a byte more");
    assert_eq!(
        (e.code(), e.message()),
        (Code::InvalidArgument, "etcdserver: request is too large")
    );
}

#[tokio::test]
async fn replies_that_nobody_reads_take_bounded_room() {
    let s = serve(ServerOptions::default().with_replies(24 << 20)).await;
    s.fill(10_000).await;
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    // asked for, and left lying
    let ask = || {
        let message = everything.encode_to_vec();
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(http_body_util::Full::from(framed)));
        request.expect("a good request")
    };
    let mut channel = s.channel();
    let first = channel.call(ask()).await.expect("answers");
    let second = channel.call(ask()).await.expect("answers");
    let mut kv = KvClient::new(s.channel()).max_decoding_message_size(usize::MAX);
    let e = kv
        .range(everything.clone())
        .await
        .expect_err("no room for a third");
    assert_eq!(e.code(), Code::ResourceExhausted, "{e}");
    let one = RangeRequest {
        key: "k0000000".into(),
        ..RangeRequest::default()
    };
    assert_eq!(
        kv.range(one)
            .await
            .expect("small ones go on")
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
async fn large_events_that_nobody_reads_take_bounded_room() {
    let s = serve(ServerOptions::default().with_replies(8 << 20)).await;
    let before = s.store.put("k", vec![0; 3 << 20]).await.unwrap();
    // each with other keys, so that they share nothing
    let begin = async |range_end: &'static str| {
        let (asks, mut answers) = watch(&s).await;
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: range_end.into(),
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        asks.send(ask(RequestUnion::CreateRequest(create)))
            .await
            .unwrap();
        assert!(answers.message().await.unwrap().unwrap().created);
        answers
    };
    let mut both = [begin("l").await, begin("m").await];
    s.store.put("k", vec![1; 3 << 20]).await.unwrap();
    let [a, b] = &mut both;
    let mut told = <[_; 2]>::from(tokio::join!(a.message(), b.message()));
    told.sort_by_key(Result::is_err);
    let [Ok(Some(event)), Err(refused)] = told else {
        panic!("there is room for one");
    };
    assert_eq!(
        event.events[0].prev_kv.as_ref().unwrap().mod_revision as u64,
        before.0
    );
    assert_eq!(
        refused.code(),
        Code::Unavailable,
        "clients resume after that"
    );
    let mut later = begin("n").await;
    drop(both);
    s.store.put("ka", vec![0; 1 << 20]).await.unwrap();
    assert_eq!(later.message().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test]
async fn snapshots_that_nobody_reads_are_few() {
    let s = serve(ServerOptions::default()).await;
    s.fill(10_000).await; // more than a stream's window
    let mut client = MaintenanceClient::new(s.channel());
    let mut unread = vec![];
    let refused = loop {
        match client.snapshot(SnapshotRequest {}).await {
            Ok(stream) => unread.push(stream),
            Err(e) => break e,
        }
        assert!(unread.len() <= 4);
    };
    assert_eq!((unread.len(), refused.code()), (4, Code::ResourceExhausted));
    let mut first = unread.swap_remove(0).into_inner();
    while first.message().await.unwrap().is_some() {}
    client.snapshot(SnapshotRequest {}).await.unwrap();
}

#[tokio::test]
async fn a_range_over_a_million_keys_is_refused_beyond_the_bound_and_the_rest_goes_on() {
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
        .expect("the room was given back")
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
            luthier_store::RangeRequest::new(Keys::prefix(prefix)),
            times,
        );
        let txn = reads.fold(Txn::new().then(Put::new("written", "")), Txn::then);
        let refused = client.txn(txn).await.map(drop).unwrap_err();
        (
            refused.kind().clone(),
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
