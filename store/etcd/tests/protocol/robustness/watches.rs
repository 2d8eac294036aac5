//! Watch guarantees, checked at the gRPC level.

use super::{Fallible, cluster::Cluster};
use crate::test_server::{TestServer, serve, serve_with};
use futures::StreamExt;
use luthier_env::Env;
use luthier_store::{
    ApplyResult, Command, Delete, KeyRange, Limits, LocalStore, Put, Revision, Sequencer,
    StateMachine, Store, StoreExt, Txn,
};
use luthier_store_etcd::{
    ClientOptions, EtcdStore, ServerOptions,
    proto::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use std::{sync::Mutex, time::Duration};
use tokio::sync::mpsc;
use tonic::{Code, Request, Status, Streaming, metadata::MetadataValue};

/// A watch stream that requires a leader, as those of a Kubernetes API server do.
#[derive(Debug)]
struct Stream {
    requests: mpsc::UnboundedSender<RequestUnion>,
    responses: Streaming<WatchResponse>,
    /// The revision of each event so far.
    events: Vec<u64>,
}

impl Stream {
    async fn open<S>(server: &TestServer<S>) -> Result<Self, Status> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let receiver = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let mut request = Request::new(receiver.map(|r| WatchRequest {
            request_union: Some(r),
        }));
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
        let responses = WatchClient::new(server.channel())
            .watch(request)
            .await?
            .into_inner();
        Ok(Self {
            requests,
            responses,
            events: vec![],
        })
    }

    /// Watches the keys that start with `letter`, from revision `first`.
    async fn watch(&mut self, letter: u8, first: u64) -> Fallible {
        self.requests
            .send(RequestUnion::CreateRequest(WatchCreateRequest {
                key: vec![letter].into(),
                range_end: vec![letter + 1].into(),
                start_revision: first as i64,
                progress_notify: true,
                ..WatchCreateRequest::default()
            }))?;
        assert!(self.next().await?.created);
        Ok(())
    }

    fn request_progress(&self) -> Fallible {
        Ok(self
            .requests
            .send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?)
    }

    async fn next(&mut self) -> Fallible<WatchResponse> {
        let response = self.responses.message().await?.ok_or("the stream ended")?;
        let kvs = response.events.iter().flat_map(|e| &e.kv);
        self.events.extend(kvs.map(|kv| kv.mod_revision as u64));
        Ok(response)
    }

    /// Reads up to the first response without events: a progress notification or a cancellation.
    async fn drain(&mut self) -> Fallible<WatchResponse> {
        loop {
            let response = self.next().await?;
            if response.events.is_empty() {
                return Ok(response);
            }
        }
    }
}

fn revision(response: &WatchResponse) -> u64 {
    response.header.map_or(0, |h| h.revision as u64)
}

async fn open() -> Fallible<(TestServer, Stream)> {
    let server = serve(ServerOptions::default()).await;
    let stream = Stream::open(&server).await?;
    Ok((server, stream))
}

/// Writes far more than a stream and its socket can buffer, and returns the revisions.
async fn flood(server: &TestServer) -> Fallible<Vec<u64>> {
    let mut revisions = vec![];
    for _ in 0..300 {
        revisions.push(server.store.put("k", vec![0; 100_000]).await?.0);
        tokio::task::yield_now().await;
    }
    Ok(revisions)
}

#[tokio::test]
async fn progress_does_not_overtake_events() -> Fallible {
    luthier_lab::pace_clock!();
    let (server, mut stream) = open().await?;
    let written = flood(&server).await?;
    stream.watch(b'k', 1).await?;
    stream.request_progress()?;
    assert_eq!(Some(&revision(&stream.drain().await?)), written.last());
    assert_eq!(stream.events, written);
    Ok(())
}

/// A lagging member, which applies its missed commands at the next read barrier.
#[derive(Debug, Default)]
struct Lagging {
    machine: StateMachine,
    missed: Mutex<Vec<Command>>,
}

#[async_trait::async_trait]
impl Sequencer for Lagging {
    async fn submit(&self, command: Command) -> luthier_store::Result<ApplyResult> {
        self.machine.apply(&command)
    }
    async fn barrier(&self) -> luthier_store::Result<()> {
        let mut missed = self.missed.lock().expect("not poisoned");
        missed
            .drain(..)
            .try_for_each(|c| self.machine.apply(&c).map(drop))
    }
}

/// A client resumes all watches of a stream from the progress revision, so a lower one would repeat
/// events.
#[tokio::test]
async fn progress_does_not_fall_behind_events() -> Fallible {
    luthier_lab::pace_clock!();
    let env = Env::real();
    let member = Lagging::default();
    let store = LocalStore::with(&env, member.machine.clone(), member, Limits::default());
    let server = serve_with(&env, store, ServerOptions::default(), None).await;
    let mut stream = Stream::open(&server).await?;
    stream.watch(b'q', 1).await?;
    stream.watch(b'k', 1).await?;
    let put = Command::Txn(Txn::new().then(Put::new("k", vec![0; 100_000])));
    *server.store.sequencer().missed.lock().unwrap() = vec![put; 300];
    stream.request_progress()?;
    while stream.events.len() < 50 {
        stream.next().await?;
    }
    // The idle watch has reported by now, while the other is still catching up.
    let last = server.store.put("q", "").await?.0;
    assert_eq!(revision(&stream.drain().await?), last);
    assert!(stream.events.contains(&last));
    Ok(())
}

#[tokio::test]
async fn txn_events_are_delivered_exactly_once() -> Fallible {
    let (server, mut live) = open().await?;
    let client = server.connect().await;
    let mut late = Stream::open(&server).await?;
    live.watch(b'k', 1).await?;
    let mut expected = vec![client.put("k0", "").await?.0];
    for n in 0..40 {
        let delete = Delete::new(KeyRange::one(format!("k{n}")));
        let txn = Txn::new()
            .then(Put::new(format!("k{}", n + 1), ""))
            .then(delete);
        expected.extend([client.txn(txn).await?.revision.0; 2]);
        if n == 20 {
            late.watch(b'k', 1).await?;
        }
    }
    for mut stream in [live, late] {
        stream.request_progress()?;
        stream.drain().await?;
        assert_eq!(stream.events, expected);
    }
    Ok(())
}

#[tokio::test]
async fn starved_stream_loses_no_event() -> Fallible {
    luthier_lab::pace_clock!();
    let (server, mut stream) = open().await?;
    stream.watch(b'k', 1).await?;
    let written = flood(&server).await?;
    stream.request_progress()?;
    stream.drain().await?;
    assert_eq!(stream.events, written);
    Ok(())
}

/// Deletes the key, compacts at that revision and recreates the key. Returns the revision of the
/// deletion.
async fn compact_at_a_deletion(server: &TestServer) -> Fallible<u64> {
    let deleted = server
        .store
        .txn(Txn::new().then(Delete::new(KeyRange::one("k"))))
        .await?
        .revision;
    server.store.compact(deleted).await?;
    server.store.put("k", "again").await?;
    Ok(deleted.0)
}

#[tokio::test]
async fn slow_watch_is_canceled_when_deletion_is_compacted() -> Fallible {
    luthier_lab::pace_clock!();
    let (server, mut stream) = open().await?;
    stream.watch(b'k', 1).await?;
    let written = flood(&server).await?;
    let deleted = compact_at_a_deletion(&server).await?;
    stream.request_progress()?;
    let end = stream.drain().await?;
    assert!(
        end.canceled && end.compact_revision as u64 >= deleted,
        "{end:?}"
    );
    assert!(written.starts_with(&stream.events), "{:?}", stream.events);
    Ok(())
}

#[tokio::test]
async fn watch_from_compacted_revision_sees_its_deletion() -> Fallible {
    let (server, mut stream) = open().await?;
    server.store.put("k", "v").await?;
    let deleted = compact_at_a_deletion(&server).await?;
    stream.watch(b'k', deleted).await?;
    while stream.events.last() != Some(&(deleted + 1)) {
        assert!(!stream.next().await?.canceled);
    }
    assert_eq!(stream.events, [deleted, deleted + 1]);
    Ok(())
}

#[tokio::test]
async fn future_watch_gets_no_earlier_progress() -> Fallible {
    let server = serve(ServerOptions::default().with_progress(Duration::from_millis(5))).await;
    let mut stream = Stream::open(&server).await?;
    stream.watch(b'k', 10).await?;
    stream.watch(b'q', 1).await?;
    stream.request_progress()?;
    for _ in 0..5 {
        assert_eq!(
            stream.next().await?.watch_id,
            1,
            "only the watch that has started gets progress"
        );
    }
    while server.store.put("k", "").await? < Revision(10) {}
    while stream.next().await?.events.is_empty() {}
    assert_eq!(stream.events, [10]);
    Ok(())
}

#[tokio::test]
async fn partitioned_member_ends_watches_that_require_a_leader() -> Fallible {
    luthier_lab::pace_clock!();
    let cluster = Cluster::new().await?;
    let (lost, other) = (cluster.serve(2).await, cluster.serve(1).await);
    let client =
        EtcdStore::connect(&cluster.env, ClientOptions::new([lost.url(), other.url()])).await?;
    let mut watch = client.watch(luthier_store::WatchRequest::new("k")).await?;
    let mut stream = Stream::open(&lost).await?;
    stream.watch(b'k', 1).await?;
    cluster.isolate(2);
    let written = cluster.store(0).put("k", "v").await?;

    let ended = cluster
        .env
        .timeout(Duration::from_secs(30), stream.responses.message())
        .await?;
    for status in [ended.unwrap_err(), Stream::open(&lost).await.unwrap_err()] {
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, "etcdserver: no leader")
        );
    }
    let moved = cluster
        .env
        .timeout(Duration::from_secs(30), watch.next())
        .await?;
    assert_eq!(
        moved.unwrap()?.revision,
        written,
        "the client fails over to another member"
    );
    Ok(())
}

/// Clients fail over when the stream breaks, but give up when the watch is canceled.
#[tokio::test]
async fn stopping_member_ends_stream_without_canceling_watches() -> Fallible {
    luthier_lab::pace_clock!();
    let cluster = Cluster::new().await?;
    let server = cluster.serve(2).await;
    let mut stream = Stream::open(&server).await?;
    stream.watch(b'k', 1).await?;
    cluster.store(2).close().await;
    let status = stream.responses.message().await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("closed"), "{status}");
    Ok(())
}
