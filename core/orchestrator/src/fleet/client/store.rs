//! The user's keys as a [`Store`], over a client's connections.

use super::link::Link;
use crate::fleet::{
    connection::RETRY_DELAY,
    error::ErrorKind as Refusal,
    protocol::{
        Request,
        store::{
            Cursor, Events, Fault, Found, Operation, Outcome, Read, Status, Transaction, check_txn,
        },
    },
    spec::Json,
};
use async_trait::async_trait;
use futures::{StreamExt, stream};
use luthier_env::{Cancel, lock};
use luthier_store::{
    Changes, Error, ErrorKind, Event, KeyValue, RangeRequest, RangeResponse, Result, Revision,
    Store, StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeMap,
    fmt, mem,
    sync::{Arc, Mutex},
};
use tokio::sync::mpsc;

#[derive(Clone)]
pub(super) struct RemoteStore {
    link: Arc<Link>,
    progress: Arc<Mutex<Progress>>,
}

/// The latest request for progress notifications.
#[derive(Clone, Default)]
struct Progress {
    revision: u64,
    superseded: Cancel,
}

impl RemoteStore {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self {
            link,
            progress: Arc::default(),
        }
    }

    /// Repeats `operation` for as long as it is known to have had no effect.
    async fn call<T: DeserializeOwned>(&self, operation: Operation) -> Result<T> {
        let op = operation.name();
        let unknown = if operation.writes() {
            ErrorKind::Indeterminate
        } else {
            ErrorKind::Unavailable
        };
        let request = Request::Store(operation);
        let env = self.link.env();

        // An attempt is never cut short, since its outcome would then be unknown.
        let deadline = env.now() + self.link.call_timeout();
        let mut refusals = 0;
        let json: Json = loop {
            let error = match self.link.call(&request).await {
                Ok(json) => break json,
                Err(error) => error,
            };
            let kind = match error.kind() {
                Refusal::Unavailable if env.now() < deadline => {
                    env.sleep(RETRY_DELAY).await;
                    continue;
                }
                // During an upgrade, another server may know the request.
                Refusal::Invalid if self.link.try_another(refusals) => {
                    refusals += 1;
                    continue;
                }
                Refusal::Unavailable => ErrorKind::Unavailable,
                Refusal::Invalid => ErrorKind::Unsupported,
                Refusal::Denied => ErrorKind::Invalid,
                Refusal::Revoked => ErrorKind::Fenced,
                _ => unknown,
            };
            return Err(Error::new(kind, op).with_source(error));
        };

        let result = serde_json::from_str::<Result<T, Fault>>(json.get());
        let result = result.map_err(|cause| Error::new(unknown, op).with_source(cause))?;
        result.map_err(|fault| fault.into_error(op))
    }

    async fn page(&self, request: &RangeRequest) -> Result<RangeResponse> {
        check_txn(&Txn::new().then(request.clone()))?;
        let found: Found = self.call(Operation::Range(Read(request.clone()))).await?;
        Ok(found.into())
    }

    /// Delivers the changes after `cursor`, until `items` is closed.
    async fn follow(
        &self,
        request: WatchRequest,
        mut cursor: Cursor,
        mut progress: Progress,
        items: &mpsc::Sender<Result<Changes>>,
    ) -> Result<()> {
        let mut owes_progress = false;
        // A large revision arrives in several responses.
        let mut received = BTreeMap::<Revision, Vec<Event>>::new();
        loop {
            let next = self.call::<Events>(Operation::Follow {
                keys: Read(RangeRequest::new(request.keys.clone())),
                prev: request.prev,
                cursor,
                is_prompt: owes_progress,
            });
            let page = luthier_env::select! {
                () = items.closed() => return Ok(()),
                () = progress.superseded.cancelled(), if request.progress && !owes_progress => {
                    progress = lock(&self.progress).clone();
                    owes_progress = request.after <= Some(Revision(progress.revision));
                    continue;
                }
                page = next => page?,
            };

            cursor = page.cursor;
            for (pair, prev) in page.events {
                let event = event(pair.into(), prev.map(KeyValue::from));
                received.entry(event.kv.modified).or_default().push(event);
            }
            let incomplete = received.split_off(&Revision(cursor.revision.saturating_add(1)));
            let mut complete = Vec::from_iter(mem::replace(&mut received, incomplete));
            if owes_progress && cursor.revision >= progress.revision {
                owes_progress = false;
                complete.push((Revision(cursor.revision), vec![]));
            }
            for (revision, events) in complete {
                if items
                    .send(Ok(Changes::new(revision, events)))
                    .await
                    .is_err()
                {
                    return Ok(());
                }
            }
        }
    }
}

fn event(kv: KeyValue, prev: Option<KeyValue>) -> Event {
    match kv.version {
        0 => Event::delete(kv.key, kv.modified, prev),
        _ => Event::put(kv, prev),
    }
}

#[async_trait]
impl Store for RemoteStore {
    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let limit = request.limit;
        let mut found = self.page(&request).await?;
        request.at.get_or_insert(found.revision);
        request.total = false;

        while found.more
            && found.kvs.len() != limit
            && let Some(last) = found.kvs.last()
        {
            request.keys = request.keys.after(&last.key);
            request.limit = limit.saturating_sub(found.kvs.len());
            let page = self.page(&request).await?;
            found.count = found.count.max(found.kvs.len() as u64 + page.count);
            found.kvs.extend(page.kvs);
            found.more = page.more;
        }
        Ok(found)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        check_txn(&txn)?;
        let outcome: Outcome = self.call(Operation::Txn(Transaction(txn))).await?;
        Ok(outcome.into())
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let cursor = self
            .call(Operation::Open(request.after.map(|it| it.0)))
            .await?;
        let progress = lock(&self.progress).clone();

        // Without a task, a watch that is not read would stall in the middle of a request.
        let (items, mut watch) = mpsc::channel(1);
        let store = self.clone();
        let following = async move {
            if let Err(error) = store.follow(request, cursor, progress, &items).await {
                let _ = items.send(Err(error)).await; // the watch may have been dropped
            }
        };
        let env = self.link.env();
        env.spawn("fleet store watch", following).detach();
        Ok(stream::poll_fn(move |cx| watch.poll_recv(cx)).boxed())
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.call(Operation::Compact(revision.0)).await
    }

    async fn status(&self) -> Result<StoreStatus> {
        let status: Status = self.call(Operation::Status).await?;
        Ok(
            StoreStatus::new(Revision(status.revision), Revision(status.compacted))
                .with_size(status.keys, status.bytes)
                .with_no_space(status.no_space),
        )
    }

    async fn progress(&self) -> Result<()> {
        let current: Cursor = self.call(Operation::Open(None)).await?;
        let mut progress = lock(&self.progress);
        progress.revision = progress.revision.max(current.revision);
        mem::take(&mut progress.superseded).cancel();
        Ok(())
    }

    fn is_durable(&self) -> bool {
        true
    }
}

impl fmt::Debug for RemoteStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RemoteStore({:?})", self.link)
    }
}
