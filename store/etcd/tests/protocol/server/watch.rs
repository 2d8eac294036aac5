//! Watches.

use crate::served::{Served, serve};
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

struct Talk {
    asks: mpsc::Sender<WatchRequest>,
    answers: Streaming<WatchResponse>,
}

impl Talk {
    async fn open(s: &Served) -> Self {
        let (asks, mut taken) = mpsc::channel(16);
        let taken = futures::stream::poll_fn(move |cx| taken.poll_recv(cx));
        let mut client = WatchClient::new(s.channel());
        Self {
            asks,
            answers: client.watch(taken).await.expect("a stream").into_inner(),
        }
    }
    async fn ask(&self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.asks.send(request).await.expect("the stream is open");
    }
    async fn next(&mut self) -> WatchResponse {
        self.answers
            .message()
            .await
            .expect("goes on")
            .expect("does not end")
    }
    async fn create(&mut self, create: WatchCreateRequest) -> WatchResponse {
        self.ask(RequestUnion::CreateRequest(create)).await;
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
async fn many_watches_share_a_stream_and_are_told_apart() {
    let s = serve(ServerOptions::default()).await;
    let now = s.put("a", "0").await;
    let mut t = Talk::open(&s).await;
    let a = t.create(watch("a")).await;
    assert!(a.created && !a.canceled);
    assert_eq!(
        a.header.expect("always").revision,
        now,
        "from where a client would go on"
    );
    let b = t
        .create(WatchCreateRequest {
            watch_id: 7,
            prev_kv: true,
            ..watch("b")
        })
        .await;
    assert_eq!((a.watch_id, b.watch_id), (0, 7));
    let taken = t
        .create(WatchCreateRequest {
            watch_id: 7,
            ..watch("b")
        })
        .await;
    assert!(
        taken.created && taken.canceled && taken.watch_id == -1,
        "{taken:?}"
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

    t.ask(RequestUnion::CancelRequest(proto::WatchCancelRequest {
        watch_id: 7,
    }))
    .await;
    let gone = t.next().await;
    assert!(gone.canceled && gone.watch_id == 7 && gone.compact_revision == 0);
    s.put("b", "3").await;
    s.put("a", "1").await;
    let r = t.next().await;
    assert_eq!(
        (r.watch_id, &r.events[0].kv.as_ref().expect("set").key[..]),
        (0, &b"a"[..])
    );
}

#[tokio::test]
async fn a_watch_from_the_past_gets_all_of_it_without_what_it_filters() {
    let s = serve(ServerOptions::default()).await;
    let first = s.put("a", "1").await;
    s.put("a", "2").await;
    s.store.delete("a").await.expect("writes");
    s.put("a", "3").await;
    let mut t = Talk::open(&s).await;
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
                    .map(|e| e.kv.as_ref().expect("set").mod_revision),
            );
        }
        assert_eq!(seen, revisions);
    }
    // what was compacted: created first, then canceled with the first revision that is left
    s.store
        .compact(luthier_store::Revision(first as u64 + 1))
        .await
        .expect("compacts");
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
    let seen: Vec<_> = events.map(|e| e.kv.expect("set").mod_revision).collect();
    assert_eq!(
        seen,
        [first + 1, first + 2, first + 3],
        "one can go on from there"
    );
}

#[tokio::test]
async fn progress_is_told_once_all_watches_of_the_stream_have_seen_it() {
    let s = serve(ServerOptions::default()).await;
    let mut t = Talk::open(&s).await;
    let first = s.put("a", "1").await;
    t.create(watch("b")).await;
    t.create(WatchCreateRequest {
        start_revision: first,
        ..watch("a")
    })
    .await;
    let last = s.put("elsewhere", "").await;
    t.ask(RequestUnion::ProgressRequest(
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
    assert_eq!((events, progress.watch_id), (1, -1), "changes come before");
    assert_eq!(progress.header.expect("always").revision, last);
}

#[tokio::test]
async fn progress_is_not_told_before_all_watches_of_the_stream_have_begun() {
    let s = serve(ServerOptions::default()).await;
    let mut w = Talk::open(&s).await;
    let progress = || RequestUnion::ProgressRequest(Default::default());
    w.create(WatchCreateRequest {
        start_revision: 3,
        ..watch("a")
    })
    .await;
    w.ask(progress()).await;
    assert!(w.create(watch("b")).await.created);
    let now = s.put("c", "").await;
    w.ask(progress()).await;
    let told = w.next().await;
    assert_eq!(
        (told.watch_id, told.header.expect("always").revision),
        (-1, now)
    );
}

#[tokio::test]
async fn a_quiet_watch_hears_that_nothing_happened() {
    let every = std::time::Duration::from_millis(100);
    let s = serve(ServerOptions::default().with_progress(every)).await;
    let mut t = Talk::open(&s).await;
    t.create(watch("silent")).await;
    let told = t
        .create(WatchCreateRequest {
            progress_notify: true,
            ..watch("b")
        })
        .await;
    let last = s.put("elsewhere", "").await;
    let mut r = t.next().await;
    while r.header.expect("always").revision < last {
        r = t.next().await;
    }
    assert!(r.events.is_empty() && r.watch_id == told.watch_id, "{r:?}");
}

#[tokio::test]
async fn a_watch_of_no_keys_or_from_a_negative_revision_is_refused() {
    let s = serve(ServerOptions::default()).await;
    let mut t = Talk::open(&s).await;
    for (end, start_revision, why) in [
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
            r.canceled && r.watch_id == -1 && r.cancel_reason.contains(why),
            "{r:?}"
        );
    }
}

#[tokio::test]
async fn the_client_end_watches_no_keys_as_any_store_does() {
    let s = serve(ServerOptions::default()).await;
    let (client, none) = (
        s.connect().await,
        luthier_store::Keys::Between("c".into(), "a".into()),
    );
    let mut watch = client
        .watch(luthier_store::WatchRequest::new(none).with_progress())
        .await
        .unwrap();
    s.put("-", "").await;
    client.progress().await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().events, []);
}

#[tokio::test]
async fn a_large_revision_comes_in_fragments_to_those_who_ask_for_that() {
    let s = serve(ServerOptions::default().with_request(1000)).await;
    let puts = [("a", 10), ("b", 500), ("c", 2000), ("d", 20), ("e", 30)];
    let puts = puts.map(|(key, bytes)| Put::new(key, vec![0; bytes]));
    let written = s
        .store
        .txn(puts.into_iter().fold(Txn::new(), Txn::then))
        .await;
    let start_revision = written.expect("writes").revision.0 as i64;
    let mut t = Talk::open(&s).await;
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
async fn watches_are_bounded_on_all_streams_together_and_one_that_ends_makes_room() {
    let s = serve(ServerOptions::default().with_watches(5000)).await;
    let (mut one, mut other) = (Talk::open(&s).await, Talk::open(&s).await);
    let watch_id = one.create(watch("a")).await.watch_id;
    assert!(!other.create(watch("a")).await.canceled);
    let refused = other.create(watch("b")).await;
    assert_eq!(
        (
            refused.canceled,
            refused.watch_id,
            &refused.cancel_reason[..]
        ),
        (true, -1, "etcdserver: too many requests")
    );
    one.ask(RequestUnion::CancelRequest(proto::WatchCancelRequest {
        watch_id,
    }))
    .await;
    assert!(one.next().await.canceled);
    assert!(!other.create(watch("b")).await.canceled);
    s.put("a", "").await;
    assert_eq!(other.next().await.events.len(), 1, "the first goes on");
}
