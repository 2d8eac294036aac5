//! Any etcd as a [`Store`].

mod channel;
mod lease;
pub(crate) mod requests;
mod watch;

use crate::{
    proto::{
        self, CompactionRequest, SnapshotRequest, StatusRequest, kv_client::KvClient,
        maintenance_client::MaintenanceClient,
    },
    status::{understand, wants_login},
    wire,
};
use async_trait::async_trait;
pub use channel::Channel;
use futures::StreamExt;
use luthier_env::{Check, Env, Impact};
use luthier_store::{
    Backup, BackupStream, Error, ErrorKind, Keys, Leases, RangeRequest, RangeResponse, Result,
    Revision, Store, StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use std::{
    error::Error as StdError,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tonic::Status;

/// So many keys are asked for at a time.
const PAGE: usize = 5_000;
/// A long read whose revision was compacted meanwhile begins anew so often.
const ANEW: usize = 3;

/// A [`Store`] that is an etcd, version 3.4 or later, or anything that speaks its protocol.
///
/// # Guarantees
/// - A read that fails because of a server or a connection is tried at the other endpoints. A write is tried again only if
///   nothing of it was sent; otherwise its outcome is told as [`Indeterminate`](ErrorKind::Indeterminate), and the next one goes
///   to another endpoint.
/// - A watch goes on where it was when its connection is lost, at another endpoint if need be.
/// - If etcd has meanwhile lost revisions that the watch had seen, as after a restore, the watch
///   ends: with [`Future`](ErrorKind::Future), or with [`Compacted`](ErrorKind::Compacted) if etcd
///   has given those revisions to other writes.
/// - Requests that keep failing are logged, and fail the health check `etcd-connection`.
///
/// # Caveats
/// [`Store::progress`] needs an etcd that answers it truly: 3.4.31, 3.5.13 or later. [`Leases::keep_alive`] does not say which
/// keys a lease has. A backup is in etcd's own format. [`Store::status`] and progress need a user who may read all keys; the size is 0
/// where etcd tells it to root alone. A watch
/// that is not read holds up to 2 MiB. etcd may apply the write that exceeds its quota, and still answer [`NoSpace`](ErrorKind::NoSpace).
#[derive(Clone, Debug)]
pub struct EtcdStore(Arc<Shared>);

struct Shared {
    env: Env,
    options: ClientOptions,
    channel: Channel,
    connection: Check,
    /// Compaction has come at least so far.
    compacted: AtomicU64,
    /// The server answers questions for progress, and truly.
    progress: bool,
    watches: Mutex<Vec<Weak<watch::Wanted>>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.fmt(f)
    }
}

/// Where an etcd is and how to get in.
#[derive(Clone)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The members, as `https://host:port` or `unix://path`.
    pub endpoints: Vec<String>,
    /// For endpoints with `https`: whom to trust, and what certificate to show.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Name and password, where the cluster has users.
    pub user: Option<(String, String)>,
    /// How long one request may take at one endpoint, and how long connecting before it: 10 s unless changed.
    pub timeout: Duration,
}

impl fmt::Debug for ClientOptions {
    /// Without the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientOptions")
            .field("endpoints", &self.endpoints)
            .field("user", &self.user.as_ref().map(|u| &u.0))
            .finish_non_exhaustive()
    }
}

impl ClientOptions {
    /// The members that answer at these URLs.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            tls: None,
            user: None,
            timeout: Duration::from_secs(10),
        }
    }
    /// Sets whom to trust, and what certificate to show.
    pub fn with_tls(mut self, tls: Arc<rustls::ClientConfig>) -> Self {
        self.tls = Some(tls);
        self
    }
    /// Sets name and password.
    pub fn with_user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some((name.into(), password.into()));
        self
    }
    /// Bounds one request at one endpoint.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl EtcdStore {
    /// Connects, and makes sure that there is an etcd which lets us in.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if an endpoint is not one, [`Unavailable`](ErrorKind::Unavailable) if none answers as it should.
    pub async fn connect(env: &Env, options: ClientOptions) -> Result<Self> {
        let channel = Channel::new(env, &options.endpoints, options.tls.clone());
        let channel = channel
            .map_err(|why| Error::new(ErrorKind::Invalid, "connect to etcd").with_subject(why))?;
        let mut shared = Shared {
            env: env.clone(),
            connection: connection_check(env, &options),
            options,
            channel,
            compacted: AtomicU64::new(0),
            progress: false,
            watches: Mutex::default(),
        };
        if let Some(user) = shared.options.user.clone() {
            let login = |c: Channel, (name, password): (String, String)| async move {
                c.login(&name, &password).await
            };
            shared.ask("log in to etcd", user, login).await?;
        }
        let status = shared.member_status("connect to etcd").await?;
        shared.progress = status.is_none_or(|status| reports_progress(&status.version));
        Ok(Self(Arc::new(shared)))
    }
}

fn connection_check(env: &Env, options: &ClientOptions) -> Check {
    let subject = format!("etcd at {}", options.endpoints.join(", "));
    env.check("etcd-connection", subject, Impact::Unhealthy)
}

/// Earlier versions told of progress that had not been made.
fn reports_progress(version: &str) -> bool {
    let release = version.split('-').next().unwrap_or_default();
    let mut numbers = release.split('.').map(|n| n.parse::<u32>().unwrap_or(0));
    let mut next = || numbers.next().unwrap_or(0);
    match (next(), next(), next()) {
        (3, 4, patch) => patch >= 31,
        (3, 5, patch) => patch >= 13,
        later => later >= (3, 6, 0),
    }
}

fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

fn maintenance(channel: Channel) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX)
}

type Answered<T> = std::result::Result<T, Status>;

impl Shared {
    fn watches(&self) -> MutexGuard<'_, Vec<Weak<watch::Wanted>>> {
        self.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends what changes nothing: to one endpoint after the other, until one answers.
    async fn ask<R: Clone, T, F>(
        &self,
        op: &'static str,
        request: R,
        send: impl Fn(Channel, R) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Answered<T>>,
    {
        self.send(op, false, request, send).await
    }

    /// Sends a request, and reports to the health check whether etcd served it.
    async fn send<R: Clone, T, F>(
        &self,
        op: &'static str,
        writes: bool,
        request: R,
        send: impl Fn(Channel, R) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Answered<T>>,
    {
        let sent = self.send_with_retries(op, writes, request, send).await;
        match &sent {
            Err(e) if matches!(e.kind(), ErrorKind::Unavailable | ErrorKind::Indeterminate) => {
                self.connection.failed(e);
            }
            _ => self.connection.passed(),
        }
        sent
    }

    /// Sends a request, again where that does no harm.
    async fn send_with_retries<R: Clone, T, F>(
        &self,
        op: &'static str,
        writes: bool,
        request: R,
        send: impl Fn(Channel, R) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Answered<T>>,
    {
        let (mut left, mut logged_in) = (self.options.endpoints.len(), false);
        loop {
            let connection = self.channel.connect(self.options.timeout).await;
            let connection = connection.map_err(|why| understand(why.into(), op, false))?;
            let sent = send(self.channel.clone(), request.clone());
            let mut status = match self.in_time(sent).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            let turned_away = wants_login(&status);
            if let Some((name, password)) = &self.options.user
                && turned_away
                && !logged_in
            {
                let Err(failed) = self.in_time(self.channel.login(name, password)).await else {
                    logged_in = true;
                    continue;
                };
                status = failed;
            }
            let unsent = status.source().is_some_and(|s| s.is::<channel::NotSent>());
            let error = understand(status, op, writes && !unsent && !turned_away);
            if matches!(
                error.kind(),
                ErrorKind::Unavailable | ErrorKind::Indeterminate
            ) {
                self.channel.leave(connection);
            }
            left -= 1;
            if *error.kind() != ErrorKind::Unavailable || unsent || left == 0 {
                return Err(error);
            }
        }
    }

    async fn in_time<T>(&self, call: impl Future<Output = Answered<T>>) -> Answered<T> {
        let answered = self.env.timeout(self.options.timeout, Box::pin(call)).await;
        answered.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let read = |c, r| async move { kv(c).range(r).await };
        let answer = self.ask("range", requests::range(request), read).await?;
        let answer = answer.into_inner();
        let at = requests::revision(answer.header);
        Ok(requests::range_answer(answer, at))
    }

    /// `None`: only root may ask, as in some releases from 3.5.28 on.
    async fn member_status(&self, op: &'static str) -> Result<Option<proto::StatusResponse>> {
        let look = |c, r| async move {
            match maintenance(c).status(r).await {
                Err(e) if e.code() == tonic::Code::PermissionDenied => Ok(None),
                answer => answer.map(|status| Some(status.into_inner())),
            }
        };
        self.ask(op, StatusRequest {}, look).await
    }

    /// The newest revision.
    async fn revision(&self) -> Result<Revision> {
        Ok(self.range(nothing()).await?.revision)
    }

    /// All pages of a range, as of one revision.
    async fn pages(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let wanted = match request.limit {
            0 => usize::MAX,
            limit => limit,
        };
        let mut page = request.clone();
        if !request.count_only {
            page.limit = wanted.min(PAGE);
        }
        let mut found = self.range(page.clone()).await?;
        while found.more && found.kvs.len() < wanted {
            let Some(last) = found.kvs.last() else { break };
            page.keys = page.keys.after(&last.key);
            page.at.get_or_insert(found.revision);
            page.limit = (wanted - found.kvs.len()).min(PAGE);
            let next = self.range(page.clone()).await?;
            found.kvs.extend(next.kvs);
            found.more = next.more;
        }
        Ok(found)
    }

    /// Whether a revision cannot be read any more.
    async fn gone(&self, at: u64) -> Result<bool> {
        match self.range(nothing().with_revision(Revision(at))).await {
            Ok(_) => Ok(false),
            Err(e) if matches!(e.kind(), ErrorKind::Compacted { .. }) => Ok(true),
            Err(e) => Err(e),
        }
    }

    /// The oldest revision that can be read. etcd does not tell, but refuses what is older: a few questions find the edge.
    async fn oldest(&self) -> Result<Revision> {
        let known = self.compacted.load(Ordering::Acquire);
        if !self.gone(known.max(1)).await? {
            return Ok(Revision(known));
        }
        let (mut gone_at, mut there) = (known.max(1), self.revision().await?.0);
        while there > gone_at + 1 {
            let middle = gone_at + (there - gone_at) / 2;
            if self.gone(middle).await? {
                gone_at = middle;
            } else {
                there = middle;
            }
        }
        self.compacted.fetch_max(there, Ordering::AcqRel);
        Ok(Revision(there))
    }

    /// Adds the revisions that an error names, and etcd does not.
    async fn complete(&self, error: Error) -> Error {
        let kind = match error.kind() {
            ErrorKind::Compacted { .. } => self
                .oldest()
                .await
                .map(|oldest| ErrorKind::Compacted { oldest }),
            ErrorKind::Future { .. } => self
                .revision()
                .await
                .map(|current| ErrorKind::Future { current }),
            _ => return error,
        };
        match kind {
            Ok(kind) => Error::new(kind, error.op()).with_subject(error.subject()),
            Err(_) => error, // it says enough without
        }
    }
}

/// A read that costs nothing, for what its answer says beside.
fn nothing() -> RangeRequest {
    RangeRequest::new(Keys::one(&[0][..])).with_count_only()
}

#[async_trait]
impl Store for EtcdStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        for _ in 0..ANEW {
            match self.0.pages(&request).await {
                // compacted between two pages, or the next was asked of a member that is behind
                Err(e)
                    if request.at.is_none()
                        && matches!(
                            e.kind(),
                            ErrorKind::Compacted { .. } | ErrorKind::Future { .. }
                        ) => {}
                Err(e) => return Err(self.0.complete(e.with_key(request.keys.start())).await),
                found => return found,
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "range")
            .with_subject("compaction is faster than the read"))
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        txn.check()?;
        let writes = txn.writes();
        let request = requests::txn(txn)?;
        let send = |c, r| async move { kv(c).txn(r).await };
        match self.0.send("txn", writes, request, send).await {
            Ok(answer) => {
                let answer = answer.into_inner();
                let at = requests::revision(answer.header);
                Ok(requests::txn_answer(answer, at))
            }
            Err(e) => Err(self.0.complete(e).await),
        }
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        match watch::watch(self.0.clone(), request).await {
            Ok(stream) => Ok(stream),
            Err(e) => Err(self.0.complete(e).await),
        }
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        let request = CompactionRequest {
            revision: wire::signed(revision.0),
            physical: false,
        };
        let send = |c, r| async move { kv(c).compact(r).await };
        match self.0.ask("compact", request, send).await {
            Err(e) if matches!(e.kind(), ErrorKind::Compacted { .. }) => Ok(()), // that far already
            Err(e) => Err(self.0.complete(e).await),
            Ok(_) => Ok(()),
        }
    }

    async fn status(&self) -> Result<StoreStatus> {
        let count = RangeRequest::new(Keys::all()).with_count_only();
        let count = self.0.range(count).await?;
        let status = self.0.member_status("status").await?.unwrap_or_default();
        Ok(StoreStatus::new(count.revision, self.0.oldest().await?)
            .with_size(count.count, wire::unsigned(status.db_size_in_use)))
    }

    async fn progress(&self) -> Result<()> {
        if !self.0.progress {
            return Err(Error::new(ErrorKind::Unsupported, "progress")
                .with_subject("etcd before 3.4.31 or 3.5.13"));
        }
        let now = self.0.revision().await?;
        self.0.watches().retain(|watch| match watch.upgrade() {
            Some(watch) => {
                watch.want(now);
                true
            }
            None => false,
        });
        Ok(())
    }

    fn leases(&self) -> Option<&dyn Leases> {
        Some(self)
    }

    fn backup(&self) -> Option<&dyn Backup> {
        Some(self)
    }
}

#[async_trait]
impl Backup for EtcdStore {
    async fn save(&self) -> Result<BackupStream> {
        let send = |c, r| async move { maintenance(c).snapshot(r).await };
        let parts = self.0.ask("save", SnapshotRequest {}, send).await?;
        let parts = parts.into_inner();
        let blob = |part: Answered<proto::SnapshotResponse>| {
            part.map(|p| p.blob)
                .map_err(|e| understand(e, "save", false))
        };
        Ok(Box::pin(parts.map(blob)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_believed_from_the_versions_that_mend_it() {
        for (version, fine) in [
            ("3.4.23", false),
            ("3.4.31", true),
            ("3.5.1", false),
            ("3.5.13", true),
            ("3.6.0-rc.1", true),
            ("3.7.0", true),
            ("4.0.0", true),
            ("", false),
        ] {
            assert_eq!(reports_progress(version), fine, "{version}");
        }
    }
}
