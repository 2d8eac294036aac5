//! [`Leases`] on top of etcd's Lease service.

use super::{Channel, EtcdStore};
use crate::{
    proto::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
        LeaseTimeToLiveRequest, lease_client::LeaseClient,
    },
    wire,
};
use async_trait::async_trait;
use futures::stream::{self, StreamExt};
use luthier_store::{Error, ErrorKind, Lease, LeaseId, Leases, Result};
use std::time::Duration;
use tokio::sync::oneshot;

fn leases(channel: Channel) -> LeaseClient<Channel> {
    LeaseClient::new(channel).max_decoding_message_size(usize::MAX)
}

fn seconds(n: i64) -> Duration {
    Duration::from_secs(wire::unsigned(n))
}

fn not_found(id: LeaseId, op: &'static str) -> Error {
    Error::new(ErrorKind::LeaseNotFound, op).with_subject(format!("lease {id}"))
}

#[async_trait]
impl Leases for EtcdStore {
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        let ttl_secs = ttl
            .as_secs()
            .saturating_add((ttl.subsec_nanos() > 0).into());
        let request = LeaseGrantRequest {
            ttl: wire::signed(ttl_secs.max(1)),
            id: id.unwrap_or_default().0,
        };
        let send = |c, r| async move { leases(c).lease_grant(r).await };
        let granted = self.0.send("grant", true, request, send).await?;
        let granted = granted.into_inner();
        let ttl = seconds(granted.ttl);
        Ok(Lease::new(LeaseId(granted.id), ttl, ttl, vec![]))
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        let send = |c, r| async move {
            // Keep the request stream open until the response arrives, since a server may treat its
            // end as a cancellation. Then close it: dropping the response stream does not.
            let (_open, closed) = oneshot::channel::<()>();
            let one = stream::iter([r]).chain(stream::pending().take_until(closed));
            let mut responses = leases(c).lease_keep_alive(one).await?.into_inner();
            let response = responses.message().await?;
            response.ok_or_else(|| tonic::Status::unavailable("the server closed the stream"))
        };
        let request = LeaseKeepAliveRequest { id: id.0 };
        let renewed = self.0.send_idempotent("keep_alive", request, send).await?;
        if renewed.ttl <= 0 {
            return Err(not_found(id, "keep_alive"));
        }
        let ttl = seconds(renewed.ttl);
        Ok(Lease::new(id, ttl, ttl, vec![]))
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        let request = LeaseRevokeRequest { id: id.0 };
        let send = |c, r| async move { leases(c).lease_revoke(r).await };
        self.0.send("revoke", true, request, send).await.map(drop)
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        let request = LeaseTimeToLiveRequest {
            id: id.0,
            keys: true,
        };
        let send = |c, r| async move { leases(c).lease_time_to_live(r).await };
        let found = self
            .0
            .send_idempotent("lease", request, send)
            .await?
            .into_inner();
        if found.ttl < 0 {
            return Err(not_found(id, "lease"));
        }
        let (ttl, remaining) = (seconds(found.granted_ttl), seconds(found.ttl));
        Ok(Lease::new(id, ttl, remaining, found.keys))
    }

    async fn list(&self) -> Result<Vec<LeaseId>> {
        let send = |c, r| async move { leases(c).lease_leases(r).await };
        let all = self
            .0
            .send_idempotent("list", LeaseLeasesRequest {}, send)
            .await?;
        let all = all.into_inner();
        Ok(all.leases.into_iter().map(|l| LeaseId(l.id)).collect())
    }
}
