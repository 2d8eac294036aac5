//! The workloads.

use crate::{BenchResult, servers::Server};
use futures::{StreamExt, future::BoxFuture, future::try_join_all};
use luthier_env::{Env, Rng};
use luthier_store_etcd::{
    Channel,
    proto::{
        Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
        compare::{CompareTarget, TargetUnion},
        kv_client::KvClient,
        request_op::Request,
        watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// A workload, reported as one row.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) run: for<'a> fn(&'a Env, &'a Server) -> BoxFuture<'a, BenchResult<f64>>,
}

macro_rules! rows { ($($name:literal $run:expr;)*) => {
    pub(crate) const ROWS: &[Row] = &[$(Row {
        name: $name,
        run: |env, server| Box::pin($run(env, server)),
    }),*];
} }

rows! {
    "put, 1 client" async |e, s| load(e, s, 1, put).await;
    "put, 64 clients" async |e, s| load(e, s, 64, put).await;
    "put, 256 clients" async |e, s| load(e, s, 256, put).await;
    "get, 64 clients" async |e, s| load(e, s, 64, get).await;
    "get serializable, 64 clients" async |e, s| load(e, s, 64, get_stale).await;
    "update txn, 64 clients" async |e, s| load(e, s, 64, update).await;
    "create txn, 64 clients" async |e, s| load(e, s, 64, create).await;
    "page of 500, 4 clients" async |e, s| load(e, s, 4, page).await;
    "100 watchers, 16 writers" async |e, s| watch(e, s, 100).await;
    "1000 watchers, 16 writers" async |e, s| watch(e, s, 1000).await;
}

/// Number of preloaded keys.
pub(crate) const KEY_COUNT: u64 = 100_000;
pub(crate) const VALUE: &[u8] = &[b'0'; 256];
/// Duration of one measurement.
pub(crate) const MEASURE_TIME: Duration = Duration::from_secs(2);

pub(crate) fn name(n: u64) -> bytes::Bytes {
    format!("bench/{n:08}").into()
}

fn op(key: bytes::Bytes) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put_of(key))),
    }
}

fn put_of(key: bytes::Bytes) -> PutRequest {
    PutRequest {
        key,
        value: VALUE.into(),
        ..PutRequest::default()
    }
}

pub(crate) async fn fill(server: &Server, keys: u64) -> BenchResult {
    let mut kv = KvClient::new(server.channels[0].clone());
    for from in (0..keys).step_by(100) {
        let txn = TxnRequest {
            success: (from..from + 100).map(|n| op(name(n))).collect(),
            ..TxnRequest::default()
        };
        kv.txn(txn).await?;
    }
    Ok(())
}

/// The state of one load generator.
pub(crate) struct Client {
    kv: KvClient<Channel>,
    rng: Rng,
    /// A unique ID, used in the keys that this client creates.
    id: u64,
    /// The revision of its last write, or of the list in progress.
    seen: i64,
    /// The last key of the previous page.
    last: bytes::Bytes,
    done: u64,
}

type RpcFuture<'a> = BoxFuture<'a, Result<(), tonic::Status>>;

/// Runs `send` in a loop on `clients` concurrent clients, and returns the requests per second.
pub(crate) async fn load(
    env: &Env,
    server: &Server,
    clients: u64,
    send: for<'a> fn(&'a mut Client) -> RpcFuture<'a>,
) -> BenchResult<f64> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let end = env.now() + MEASURE_TIME;
    let all = (0..clients).map(|index| {
        let channel = &server.channels[index as usize % server.channels.len()];
        let mut client = Client {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            rng: Rng::new(index),
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            seen: 0,
            last: bytes::Bytes::new(),
            done: 0,
        };
        let clock = env.clone();
        let work = async move {
            while clock.now() < end {
                send(&mut client).await?;
                client.done += 1;
            }
            Ok::<_, tonic::Status>(client.done)
        };
        env.spawn("client", work)
    });
    let start = env.now();
    let done = try_join_all(all).await?;
    let done = done.into_iter().sum::<Result<u64, _>>()?;
    Ok(done as f64 / (env.now() - start).as_secs_f64())
}

pub(crate) fn put(c: &mut Client) -> RpcFuture<'_> {
    let put = put_of(name(c.rng.below(KEY_COUNT)));
    Box::pin(async { c.kv.put(put).await.map(drop) })
}

fn read(c: &mut Client, serializable: bool) -> RpcFuture<'_> {
    let request = RangeRequest {
        key: name(c.rng.below(KEY_COUNT)),
        serializable,
        ..RangeRequest::default()
    };
    Box::pin(async { c.kv.range(request).await.map(drop) })
}

fn get(c: &mut Client) -> RpcFuture<'_> {
    read(c, false)
}

fn get_stale(c: &mut Client) -> RpcFuture<'_> {
    read(c, true)
}

/// Builds the compare-and-put transaction that Kubernetes uses for every write.
fn guarded(key: bytes::Bytes, seen: i64) -> TxnRequest {
    let get_current = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    TxnRequest {
        compare: vec![Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(seen)),
            ..Compare::default()
        }],
        success: vec![op(key)],
        failure: vec![RequestOp {
            request: Some(Request::RequestRange(get_current)),
        }],
    }
}

fn update(c: &mut Client) -> RpcFuture<'_> {
    let txn = guarded(format!("own/{}", c.id).into(), c.seen);
    Box::pin(async {
        let response = c.kv.txn(txn).await?.into_inner();
        c.seen = response.header.unwrap_or_default().revision;
        if response.succeeded {
            return Ok(());
        }
        Err(tonic::Status::aborted("the key was modified concurrently"))
    })
}

fn create(c: &mut Client) -> RpcFuture<'_> {
    let txn = guarded(format!("new/{}/{}", c.id, c.done).into(), 0);
    Box::pin(async { c.kv.txn(txn).await.map(drop) })
}

/// Reads one page as a Kubernetes API server does: after the previous page, at the revision of the
/// first.
fn page(c: &mut Client) -> RpcFuture<'_> {
    let first = c.last.is_empty();
    let page = RangeRequest {
        key: if first {
            "bench/".into()
        } else {
            [&c.last[..], &[0]].concat().into()
        },
        range_end: "bench0".into(),
        limit: 500,
        revision: if first { 0 } else { c.seen },
        ..RangeRequest::default()
    };
    Box::pin(async move {
        let page = c.kv.range(page).await?.into_inner();
        if first {
            c.seen = page.header.unwrap_or_default().revision;
        }
        let last = page.kvs.last().filter(|_| page.more);
        c.last = last.map(|kv| kv.key.clone()).unwrap_or_default();
        Ok(())
    })
}

/// Runs 16 writers while all watchers watch every key, and returns the total events per second.
async fn watch(env: &Env, server: &Server, watchers: u64) -> BenchResult<f64> {
    let seen = Arc::new(AtomicU64::new(0));
    let mut tasks = vec![];
    let mut streams = vec![];
    for (n, channel) in server.channels.iter().enumerate() {
        let (requests, mut receiver) = mpsc::channel(1000);
        let receiver = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mine = (watchers + n as u64) / server.channels.len() as u64;
        for _ in 0..mine {
            let create = WatchCreateRequest {
                key: "bench/".into(),
                range_end: "bench0".into(),
                ..WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(WatchRequest { request_union }).await?;
        }
        let mut responses = client.watch(receiver).await?.into_inner();
        for _ in 0..mine {
            responses.message().await?;
        }
        let seen = seen.clone();
        let count = async move {
            while let Some(Ok(response)) = responses.next().await {
                seen.fetch_add(response.events.len() as u64, Ordering::Relaxed);
            }
        };
        tasks.push(env.spawn("watchers", count));
        streams.push(requests);
    }
    seen.store(0, Ordering::Relaxed);
    let start = env.now();
    load(env, server, 16, put).await?;
    let rate = seen.load(Ordering::Relaxed) as f64 / (env.now() - start).as_secs_f64();
    tasks.iter().for_each(luthier_env::Task::abort);
    Ok(rate)
}
