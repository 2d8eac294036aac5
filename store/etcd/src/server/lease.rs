use super::Core;
use crate::{
    proto::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
    },
    status::{LEASE_TOO_LONG, TIMED_OUT, refuse},
    wire,
};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use luthier_store::{self as store, ErrorKind, LeaseId, Leases, Revision, Store};
use std::{sync::Arc, time::Duration};
use tonic::{Request, Response, Status, Streaming};

/// The longest lease in seconds, as with etcd.
const LONGEST: i64 = 9_000_000_000;
/// A shorter lease would not outlast an election. It is granted so many seconds, as by etcd.
const SHORTEST: i64 = 2;
/// Renewals of one stream that are under way together: each waits for a commit.
const RENEWALS: usize = 64;

/// Keys that end by themselves.
#[derive(Clone, Debug)]
pub(super) struct LeaseService(pub(super) Arc<Core>);

impl Core {
    fn leases(&self) -> Result<&dyn Leases, Status> {
        let none = || Status::unimplemented("this store has no leases");
        self.store.leases().ok_or_else(none)
    }

    async fn now(&self) -> Result<Revision, Status> {
        Ok(self.status().await?.revision)
    }

    /// The revision, without asking other members. A failure must not make the client take the write for refused.
    async fn after_write(&self) -> Result<Revision, Status> {
        let here = self.cluster().await.map_err(|_| TIMED_OUT)?;
        Ok(here.store.revision)
    }

    /// Begins a lease's time anew; 0 seconds if there is none.
    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // before, so that what ends with the lease is not thought to have happened earlier
        let header = self.header(self.now().await?);
        let ttl = match self.leases()?.keep_alive(LeaseId(id)).await {
            Ok(lease) => seconds(lease.ttl),
            Err(e) if *e.kind() == ErrorKind::LeaseNotFound => 0,
            Err(e) => return Err(refuse(&e)),
        };
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }
}

fn seconds(d: Duration) -> i64 {
    wire::signed(d.as_secs())
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        r: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let r = r.into_inner();
        if r.ttl > LONGEST {
            return Err(LEASE_TOO_LONG.into());
        }
        let ttl = Duration::from_secs(wire::unsigned(r.ttl.max(SHORTEST)));
        let id = (r.id != 0).then_some(LeaseId(r.id));
        let lease = self.0.leases()?.grant(ttl, id).await;
        let lease = lease.map_err(|e| refuse(&e))?;
        Ok(Response::new(LeaseGrantResponse {
            header: self.0.header(self.0.after_write().await?),
            id: lease.id.0,
            ttl: seconds(lease.ttl),
            error: String::new(),
        }))
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        r: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let core = self.0.clone();
        let renew = move |r: LeaseKeepAliveRequest| {
            // a task, so that a stream which nobody reads keeps no place in the store's queue
            let own = core.clone();
            let renewed = core
                .env
                .spawn("etcd/renewal", async move { own.renew(r.id).await });
            async {
                renewed
                    .await
                    .map_err(|e| Status::unavailable(e.to_string()))?
            }
        };
        // ends at the first error, which tonic's own stream repeats for ever
        let requests = stream::try_unfold(r.into_inner(), async |mut requests| {
            Ok(requests.message().await?.map(|r| (r, requests)))
        });
        let answers = requests.map_ok(renew).try_buffered(RENEWALS);
        Ok(Response::new(answers.boxed()))
    }

    async fn lease_revoke(
        &self,
        r: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let revoked = self.0.leases()?.revoke(LeaseId(r.into_inner().id)).await;
        revoked.map_err(|e| refuse(&e))?;
        let header = self.0.header(self.0.after_write().await?);
        Ok(Response::new(LeaseRevokeResponse { header }))
    }

    async fn lease_time_to_live(
        &self,
        r: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let r = r.into_inner();
        let mut answer = LeaseTimeToLiveResponse {
            header: self.0.header(self.0.now().await?),
            id: r.id,
            ttl: -1,
            ..LeaseTimeToLiveResponse::default()
        };
        match self.0.leases()?.lease(LeaseId(r.id)).await {
            Ok(store::Lease {
                remaining,
                ttl,
                keys,
                ..
            }) => {
                (answer.ttl, answer.granted_ttl) = (seconds(remaining), seconds(ttl));
                answer.keys = if r.keys { keys } else { vec![] };
            }
            Err(e) if *e.kind() == ErrorKind::LeaseNotFound => {}
            Err(e) => return Err(refuse(&e)),
        }
        Ok(Response::new(answer))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let all = self.0.leases()?.list().await.map_err(|e| refuse(&e))?;
        Ok(Response::new(LeaseLeasesResponse {
            header: self.0.header(self.0.now().await?),
            leases: all.into_iter().map(|id| LeaseStatus { id: id.0 }).collect(),
        }))
    }
}
