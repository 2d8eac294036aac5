//! Watches, as the clients of etcd see them on the wire.

use super::{Outcome, cluster::Cluster};
use crate::served::{Served, serve, serve_with};
use futures::StreamExt;
use luthier_env::Env;
use luthier_store::{
    Answer, Command, Delete, Keys, Limits, LocalStore, Machine, Put, Revision, Sequencer, Store,
    StoreExt, Txn,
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
    async fn open<S>(served: &Served<S>) -> Result<Self, Status> {
        let (requests, mut taken) = mpsc::unbounded_channel();
        let taken = futures::stream::poll_fn(move |cx| taken.poll_recv(cx));
        let mut request = Request::new(taken.map(|r| WatchRequest {
            request_union: Some(r),
        }));
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
        let responses = WatchClient::new(served.channel())
            .watch(request)
            .await?
            .into_inner();
        Ok(Self {
            requests,
            responses,
            events: vec![],
        })
    }

    /// Watches the keys that begin with `letter`, from `first` on.
    async fn watch(&mut self, letter: u8, first: u64) -> Outcome {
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

    fn ask_progress(&self) -> Outcome {
        Ok(self
            .requests
            .send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?)
    }

    async fn next(&mut self) -> Outcome<WatchResponse> {
        let response = self.responses.message().await?.ok_or("the stream ended")?;
        let kvs = response.events.iter().flat_map(|e| &e.kv);
        self.events.extend(kvs.map(|kv| kv.mod_revision as u64));
        Ok(response)
    }

    /// Reads on to the first response without events: progress, or the end of a watch.
    async fn drain(&mut self) -> Outcome<WatchResponse> {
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

async fn open() -> Outcome<(Served, Stream)> {
    let served = serve(ServerOptions::default()).await;
    let stream = Stream::open(&served).await?;
    Ok((served, stream))
}

/// Writes many times what a stream and its socket hold; the revisions.
async fn flood(served: &Served) -> Outcome<Vec<u64>> {
    let mut revisions = vec![];
    for _ in 0..300 {
        revisions.push(served.store.put("k", vec![0; 100_000]).await?.0);
        tokio::task::yield_now().await;
    }
    Ok(revisions)
}

#[tokio::test]
async fn progress_does_not_overtake_events() -> Outcome {
    let (served, mut stream) = open().await?;
    let written = flood(&served).await?;
    stream.watch(b'k', 1).await?;
    stream.ask_progress()?;
    assert_eq!(Some(&revision(&stream.drain().await?)), written.last());
    assert_eq!(stream.events, written);
    Ok(())
}

/// A member that applies what it has missed when it is next asked to be up to date.
#[derive(Debug, Default)]
struct Lagging {
    machine: Machine,
    missed: Mutex<Vec<Command>>,
}

#[async_trait::async_trait]
impl Sequencer for Lagging {
    async fn submit(&self, command: Command) -> luthier_store::Result<Answer> {
        self.machine.apply(&command)
    }
    async fn barrier(&self) -> luthier_store::Result<()> {
        let mut missed = self.missed.lock().expect("not poisoned");
        missed
            .drain(..)
            .try_for_each(|c| self.machine.apply(&c).map(drop))
    }
}

/// A client resumes all watches of the stream after that revision, and would get the event again.
#[tokio::test]
async fn progress_does_not_fall_behind_events() -> Outcome {
    let (env, member) = (Env::real(), Lagging::default());
    let store = LocalStore::with(&env, member.machine.clone(), member, Limits::default());
    let served = serve_with(&env, store, ServerOptions::default(), None).await;
    let mut stream = Stream::open(&served).await?;
    stream.watch(b'q', 1).await?;
    stream.watch(b'k', 1).await?;
    let put = Command::Txn(Txn::new().then(Put::new("k", vec![0; 100_000])));
    *served.store.sequencer().missed.lock().unwrap() = vec![put; 300];
    stream.ask_progress()?;
    while stream.events.len() < 50 {
        stream.next().await?;
    }
    // the quiet watch has reported by now, and the other still catches up
    let last = served.store.put("q", "").await?.0;
    assert_eq!(revision(&stream.drain().await?), last);
    assert!(stream.events.contains(&last));
    Ok(())
}

#[tokio::test]
async fn each_event_of_a_transaction_comes_once() -> Outcome {
    let (served, mut live) = open().await?;
    let (client, mut late) = (served.connect().await, Stream::open(&served).await?);
    live.watch(b'k', 1).await?;
    let mut expected = vec![client.put("k0", "").await?.0];
    for n in 0..40 {
        let gone = Delete::new(Keys::one(format!("k{n}")));
        let txn = Txn::new()
            .then(Put::new(format!("k{}", n + 1), ""))
            .then(gone);
        expected.extend([client.txn(txn).await?.revision.0; 2]);
        if n == 20 {
            late.watch(b'k', 1).await?;
        }
    }
    for mut stream in [live, late] {
        stream.ask_progress()?;
        stream.drain().await?;
        assert_eq!(stream.events, expected);
    }
    Ok(())
}

#[tokio::test]
async fn a_starved_stream_loses_no_event() -> Outcome {
    let (served, mut stream) = open().await?;
    stream.watch(b'k', 1).await?;
    let written = flood(&served).await?;
    stream.ask_progress()?;
    stream.drain().await?;
    assert_eq!(stream.events, written);
    Ok(())
}

/// Deletes the key, compacts at that revision, and writes the key again; the revision of the deletion.
async fn compact_at_a_deletion(served: &Served) -> Outcome<u64> {
    let deleted = served
        .store
        .txn(Txn::new().then(Delete::new(Keys::one("k"))))
        .await?
        .revision;
    served.store.compact(deleted).await?;
    served.store.put("k", "again").await?;
    Ok(deleted.0)
}

#[tokio::test]
async fn a_slow_watch_is_canceled_when_a_deletion_is_compacted() -> Outcome {
    let (served, mut stream) = open().await?;
    stream.watch(b'k', 1).await?;
    let written = flood(&served).await?;
    let deleted = compact_at_a_deletion(&served).await?;
    stream.ask_progress()?;
    let end = stream.drain().await?;
    assert!(
        end.canceled && end.compact_revision as u64 >= deleted,
        "{end:?}"
    );
    assert!(written.starts_with(&stream.events), "{:?}", stream.events);
    Ok(())
}

#[tokio::test]
async fn a_watch_from_the_compacted_revision_does_not_skip_its_deletion() -> Outcome {
    let (served, mut stream) = open().await?;
    served.store.put("k", "v").await?;
    let deleted = compact_at_a_deletion(&served).await?;
    stream.watch(b'k', deleted).await?;
    while stream.events.last() != Some(&(deleted + 1)) {
        assert!(!stream.next().await?.canceled);
    }
    assert_eq!(stream.events, [deleted, deleted + 1]);
    Ok(())
}

#[tokio::test]
async fn a_watch_of_the_future_gets_no_progress_from_before() -> Outcome {
    let served = serve(ServerOptions::default().with_progress(Duration::from_millis(5))).await;
    let mut stream = Stream::open(&served).await?;
    stream.watch(b'k', 10).await?;
    stream.watch(b'q', 1).await?;
    stream.ask_progress()?;
    for _ in 0..5 {
        assert_eq!(
            stream.next().await?.watch_id,
            1,
            "only the other one hears of progress"
        );
    }
    while served.store.put("k", "").await? < Revision(10) {}
    while stream.next().await?.events.is_empty() {}
    assert_eq!(stream.events, [10]);
    Ok(())
}

#[tokio::test]
async fn a_member_that_is_cut_off_ends_the_watches_that_require_a_leader() -> Outcome {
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
        "our client goes on at another member"
    );
    Ok(())
}

/// Clients go on at another member when the stream breaks, and give up when the watch is canceled.
#[tokio::test]
async fn a_member_that_stops_breaks_the_stream_and_cancels_no_watch() -> Outcome {
    let cluster = Cluster::new().await?;
    let served = cluster.serve(2).await;
    let mut stream = Stream::open(&served).await?;
    stream.watch(b'k', 1).await?;
    cluster.store(2).close().await;
    let status = stream.responses.message().await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("closed"), "{status}");
    Ok(())
}
