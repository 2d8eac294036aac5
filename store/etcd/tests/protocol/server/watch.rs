//! Tests of the Watch service.

use crate::test_server::{TestServer, serve};
use futures::StreamExt;
use luthier_store::{Put, Store, StoreExt, Txn};
use luthier_store_etcd::{
    ServerOptions,
    proto::{
        self, WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use tokio::sync::mpsc;
use tonic::Streaming;

struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    async fn open(s: &TestServer) -> Self {
        let (requests, mut receiver) = mpsc::channel(16);
        let receiver = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let mut client = WatchClient::new(s.channel());
        Self {
            requests,
            responses: client
                .watch(receiver)
                .await
                .expect("the stream opens")
                .into_inner(),
        }
    }
    async fn send(&self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.requests
            .send(request)
            .await
            .expect("the stream is open");
    }
    async fn next(&mut self) -> WatchResponse {
        self.responses
            .message()
            .await
            .expect("the stream continues")
            .expect("another response arrives")
    }
    async fn create(&mut self, create: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(create)).await;
        self.next().await
    }
}

fn watch(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        ..WatchCreateRequest::default()
    }
}

#[tokio::test]
async fn shutdown_ends_a_stream_with_the_status_after_which_clients_resume() {
    let server = serve(ServerOptions::default()).await;
    let mut stream = WatchStream::open(&server).await;
    stream.create(watch("a")).await;

    drop(server);

    let status = stream.responses.message().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert_eq!(status.message(), "etcdserver: server stopped");
}

#[tokio::test]
async fn watches_on_one_stream_are_separated_by_id() {
    let s = serve(ServerOptions::default()).await;
    let now = s.put("a", "0").await;
    let mut t = WatchStream::open(&s).await;
    let a = t.create(watch("a")).await;
    assert!(a.created && !a.canceled);
    assert_eq!(
        a.header.expect("responses have a header").revision,
        now,
        "the header has the revision to resume from"
    );
    let b = t
        .create(WatchCreateRequest {
            watch_id: 7,
            prev_kv: true,
            ..watch("b")
        })
        .await;
    assert_eq!((a.watch_id, b.watch_id), (0, 7));
    let duplicate = t
        .create(WatchCreateRequest {
            watch_id: 7,
            ..watch("b")
        })
        .await;
    assert!(
        duplicate.created && duplicate.canceled && duplicate.watch_id == -1,
        "{duplicate:?}"
    );

    s.put("b", "1").await;
    s.put("b", "2").await;
    let mut seen = vec![];
    while seen.len() < 2 {
        let r = t.next().await;
        assert_eq!(r.watch_id, 7);
        seen.extend(r.events);
    }
    assert!(seen[0].prev_kv.is_none());
    assert_eq!(
        seen[1].prev_kv.as_ref().map(|kv| &kv.value[..]),
        Some(&b"1"[..])
    );

    t.send(RequestUnion::CancelRequest(proto::WatchCancelRequest {
        watch_id: 7,
    }))
    .await;
    let canceled = t.next().await;
    assert!(canceled.canceled && canceled.watch_id == 7 && canceled.compact_revision == 0);
    s.put("b", "3").await;
    s.put("a", "1").await;
    let r = t.next().await;
    assert_eq!(
        (
            r.watch_id,
            &r.events[0].kv.as_ref().expect("the field is set").key[..]
        ),
        (0, &b"a"[..])
    );
}

#[tokio::test]
async fn watch_from_past_revision_replays_filtered_history() {
    let s = serve(ServerOptions::default()).await;
    let first = s.put("a", "1").await;
    s.put("a", "2").await;
    s.store.delete("a").await.expect("the write succeeds");
    s.put("a", "3").await;
    let mut t = WatchStream::open(&s).await;
    let from = |filter: i32| WatchCreateRequest {
        start_revision: first,
        filters: vec![filter],
        ..watch("a")
    };
    for (filter, revisions) in [(0, vec![first + 2]), (1, vec![first, first + 1, first + 3])] {
        let created = t.create(from(filter)).await;
        let mut seen = vec![];
        while seen.len() < revisions.len() {
            let r = t.next().await;
            assert_eq!(r.watch_id, created.watch_id);
            seen.extend(
                r.events
                    .iter()
                    .map(|e| e.kv.as_ref().expect("the field is set").mod_revision),
            );
        }
        assert_eq!(seen, revisions);
    }
    // A watch at a compacted revision is created, then canceled with the oldest revision.
    s.store
        .compact(luthier_store::Revision(first as u64 + 1))
        .await
        .expect("the compaction succeeds");
    let created = t.create(from(0)).await;
    assert!(created.created && !created.canceled);
    let ended = t.next().await;
    assert!(ended.canceled && ended.watch_id == created.watch_id);
    assert_eq!(ended.compact_revision, first + 1);
    let again = WatchCreateRequest {
        start_revision: ended.compact_revision,
        ..watch("a")
    };
    t.create(again).await;
    let events = t.next().await.events.into_iter();
    let seen: Vec<_> = events
        .map(|e| e.kv.expect("the field is set").mod_revision)
        .collect();
    assert_eq!(
        seen,
        [first + 1, first + 2, first + 3],
        "a watch can start at the compacted revision"
    );
}

#[tokio::test]
async fn progress_is_sent_after_all_watches_have_caught_up() {
    let s = serve(ServerOptions::default()).await;
    let mut t = WatchStream::open(&s).await;
    let first = s.put("a", "1").await;
    t.create(watch("b")).await;
    t.create(WatchCreateRequest {
        start_revision: first,
        ..watch("a")
    })
    .await;
    let last = s.put("elsewhere", "").await;
    t.send(RequestUnion::ProgressRequest(
        proto::WatchProgressRequest {},
    ))
    .await;
    let mut events = 0;
    let progress = loop {
        let r = t.next().await;
        if r.events.is_empty() {
            break r;
        }
        events += r.events.len();
    };
    assert_eq!(
        (events, progress.watch_id),
        (1, -1),
        "events precede the progress notification"
    );
    assert_eq!(
        progress.header.expect("responses have a header").revision,
        last
    );
}

#[tokio::test]
async fn progress_request_is_ignored_until_all_watches_have_started() {
    let s = serve(ServerOptions::default()).await;
    let mut w = WatchStream::open(&s).await;
    let progress = || RequestUnion::ProgressRequest(Default::default());
    w.create(WatchCreateRequest {
        start_revision: 3,
        ..watch("a")
    })
    .await;
    w.send(progress()).await;
    assert!(w.create(watch("b")).await.created);
    let now = s.put("c", "").await;
    w.send(progress()).await;
    let response = w.next().await;
    assert_eq!(
        (
            response.watch_id,
            response.header.expect("responses have a header").revision
        ),
        (-1, now)
    );
}

#[tokio::test]
async fn idle_watch_gets_periodic_progress_notifications() {
    let every = std::time::Duration::from_millis(100);
    let s = serve(ServerOptions::default().with_progress(every)).await;
    let mut t = WatchStream::open(&s).await;
    t.create(watch("silent")).await;
    let response = t
        .create(WatchCreateRequest {
            progress_notify: true,
            ..watch("b")
        })
        .await;
    let last = s.put("elsewhere", "").await;
    let mut r = t.next().await;
    while r.header.expect("responses have a header").revision < last {
        r = t.next().await;
    }
    assert!(
        r.events.is_empty() && r.watch_id == response.watch_id,
        "{r:?}"
    );
}

#[tokio::test]
async fn watch_with_empty_range_or_negative_revision_is_rejected() {
    let s = serve(ServerOptions::default()).await;
    let mut t = WatchStream::open(&s).await;
    for (end, start_revision, reason) in [
        ("a", 0, "range is empty"),
        ("c", 0, "range is empty"),
        ("", -1, "compacted"),
    ] {
        let r = t
            .create(WatchCreateRequest {
                range_end: end.into(),
                start_revision,
                ..watch("c")
            })
            .await;
        assert!(
            r.canceled && r.watch_id == -1 && r.cancel_reason.contains(reason),
            "{r:?}"
        );
    }
}

#[tokio::test]
async fn client_accepts_watch_on_empty_range() {
    let s = serve(ServerOptions::default()).await;
    let client = s.connect().await;
    let none = luthier_store::KeyRange::Between("c".into(), "a".into());
    let mut watch = client
        .watch(luthier_store::WatchRequest::new(none).with_progress())
        .await
        .unwrap();
    s.put("-", "").await;
    client.progress().await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().events, []);
}

#[tokio::test]
async fn large_revision_is_fragmented_only_on_request() {
    let s = serve(ServerOptions::default().with_request(1000)).await;
    let puts = [("a", 10), ("b", 500), ("c", 2000), ("d", 20), ("e", 30)];
    let puts = puts.map(|(key, bytes)| Put::new(key, vec![0; bytes]));
    let written = s
        .store
        .txn(puts.into_iter().fold(Txn::new(), Txn::then))
        .await;
    let start_revision = written.expect("the write succeeds").revision.0 as i64;
    let mut t = WatchStream::open(&s).await;
    for (watch_id, fragment, parts) in [
        (7, true, &[(2, true), (1, true), (2, false)][..]),
        (8, false, &[(5, false)]),
    ] {
        let create = WatchCreateRequest {
            range_end: "z".into(),
            start_revision,
            watch_id,
            fragment,
            ..watch("a")
        };
        assert!(t.create(create).await.created);
        for part in parts {
            let r = t.next().await;
            assert_eq!(
                (r.watch_id, (r.events.len(), r.fragment)),
                (watch_id, *part)
            );
        }
    }
}

#[tokio::test]
async fn watch_limit_spans_streams_and_is_freed_by_cancel() {
    let s = serve(ServerOptions::default().with_watches(5000)).await;
    let (mut one, mut other) = (WatchStream::open(&s).await, WatchStream::open(&s).await);
    let watch_id = one.create(watch("a")).await.watch_id;
    assert!(!other.create(watch("a")).await.canceled);
    let rejected = other.create(watch("b")).await;
    assert_eq!(
        (
            rejected.canceled,
            rejected.watch_id,
            &rejected.cancel_reason[..]
        ),
        (true, -1, "etcdserver: too many requests")
    );
    one.send(RequestUnion::CancelRequest(proto::WatchCancelRequest {
        watch_id,
    }))
    .await;
    assert!(one.next().await.canceled);
    assert!(!other.create(watch("b")).await.canceled);
    s.put("a", "").await;
    assert_eq!(
        other.next().await.events.len(),
        1,
        "the first watch still gets events"
    );
}
