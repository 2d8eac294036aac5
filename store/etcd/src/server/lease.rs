//! The Lease service.

use super::ServerState;
use crate::{
    proto::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
    },
    status::{LEASE_TOO_LONG, TIMED_OUT, to_status},
    wire,
};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use luthier_store::{self as store, ErrorKind, LeaseId, Leases, Revision, Store};
use std::{sync::Arc, time::Duration};
use tonic::{Request, Response, Status, Streaming};

/// The longest lease TTL, as in etcd.
const MAX_TTL_SECONDS: i64 = 9_000_000_000;
/// The shortest lease TTL, as in etcd. A shorter lease would not outlast an election.
const MIN_TTL_SECONDS: i64 = 2;
/// Maximum concurrent renewals per stream. Each waits for a commit.
const MAX_CONCURRENT_RENEWALS: usize = 64;

/// The service for granting, renewing and revoking leases.
#[derive(Clone, Debug)]
pub(super) struct LeaseService(pub(super) Arc<ServerState>);

impl ServerState {
    fn leases(&self) -> Result<&dyn Leases, Status> {
        let none = || Status::unimplemented("this store does not support leases");
        self.store.leases().ok_or_else(none)
    }

    async fn current_revision(&self) -> Result<Revision, Status> {
        Ok(self.status().await?.revision)
    }

    /// Returns the local revision after a write. Fails as a timeout, so that the client does not
    /// assume that the write was rejected.
    async fn revision_after_write(&self) -> Result<Revision, Status> {
        let local = self.cluster().await.map_err(|_| TIMED_OUT)?;
        Ok(local.store.revision)
    }

    /// Renews a lease. The returned TTL is 0 if the lease does not exist.
    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // Read the revision first, so that it precedes the deletion of the lease's keys.
        let header = self.header(self.current_revision().await?);
        let ttl = match self.leases()?.keep_alive(LeaseId(id)).await {
            Ok(lease) => seconds(lease.ttl),
            Err(e) if *e.kind() == ErrorKind::LeaseNotFound => 0,
            Err(e) => return Err(to_status(&e)),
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
        if r.ttl > MAX_TTL_SECONDS {
            return Err(LEASE_TOO_LONG.into());
        }
        let ttl = Duration::from_secs(wire::unsigned(r.ttl.max(MIN_TTL_SECONDS)));
        let id = (r.id != 0).then_some(LeaseId(r.id));
        let lease = self.0.leases()?.grant(ttl, id).await;
        let lease = lease.map_err(|e| to_status(&e))?;
        Ok(Response::new(LeaseGrantResponse {
            header: self.0.header(self.0.revision_after_write().await?),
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
            // Spawned, so that an unread stream does not hold a slot in the store's queue.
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
        // Ends at the first error, which tonic's own stream would repeat forever.
        let requests = stream::try_unfold(r.into_inner(), async |mut requests| {
            Ok(requests.message().await?.map(|r| (r, requests)))
        });
        let responses = requests.map_ok(renew).try_buffered(MAX_CONCURRENT_RENEWALS);
        Ok(Response::new(responses.boxed()))
    }

    async fn lease_revoke(
        &self,
        r: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let revoked = self.0.leases()?.revoke(LeaseId(r.into_inner().id)).await;
        revoked.map_err(|e| to_status(&e))?;
        let header = self.0.header(self.0.revision_after_write().await?);
        Ok(Response::new(LeaseRevokeResponse { header }))
    }

    async fn lease_time_to_live(
        &self,
        r: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let r = r.into_inner();
        let mut response = LeaseTimeToLiveResponse {
            header: self.0.header(self.0.current_revision().await?),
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
                (response.ttl, response.granted_ttl) = (seconds(remaining), seconds(ttl));
                response.keys = if r.keys { keys } else { vec![] };
            }
            Err(e) if *e.kind() == ErrorKind::LeaseNotFound => {}
            Err(e) => return Err(to_status(&e)),
        }
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let all = self.0.leases()?.list().await.map_err(|e| to_status(&e))?;
        Ok(Response::new(LeaseLeasesResponse {
            header: self.0.header(self.0.current_revision().await?),
            leases: all.into_iter().map(|id| LeaseStatus { id: id.0 }).collect(),
        }))
    }
}
