//! The Cluster service.

use super::ServerState;
use crate::{
    proto::{
        Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
        MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
        MemberUpdateRequest, MemberUpdateResponse, ResponseHeader, cluster_server::Cluster,
    },
    status::{BAD_URLS, to_status},
};
use luthier_store::{ClusterStatus, MemberStatus, Membership, Store};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The service for listing and changing members.
#[derive(Clone, Debug)]
pub(super) struct ClusterService(pub(super) Arc<ServerState>);

/// Returns the `host:port` of a peer URL, or `None` if it is not of the form `https://host:port`.
///
/// ```
/// use luthier_store_etcd::peer_address;
///
/// assert_eq!(peer_address("https://10.0.0.1:2380"), Some("10.0.0.1:2380"));
/// assert_eq!(peer_address("http://10.0.0.1:2380"), None);
/// ```
pub fn peer_address(url: &str) -> Option<&str> {
    let address = url.strip_prefix("https://")?.trim_end_matches('/');
    let parsed: http::uri::Authority = address.parse().ok()?;
    let has_host_and_port = parsed.port_u16().is_some() && !parsed.host().is_empty();
    (has_host_and_port && !address.contains('@')).then_some(address)
}

fn only_address(urls: &[String]) -> Result<&str, Status> {
    let address = match urls {
        [url] => peer_address(url),
        _ => None,
    };
    Ok(address.ok_or(BAD_URLS)?)
}

impl ServerState {
    fn membership(&self) -> Result<&dyn Membership, Status> {
        let none = || Status::unimplemented("this store does not support membership changes");
        self.store.membership().ok_or_else(none)
    }

    /// Returns the local view of the cluster, which needs no quorum. An unreplicated store appears
    /// as a cluster of one.
    pub(super) async fn cluster(&self) -> Result<ClusterStatus, Status> {
        if let Some(members) = self.store.membership() {
            return members.cluster_status().await.map_err(|e| to_status(&e));
        }
        let (mut cluster, mut only) = (ClusterStatus::default(), MemberStatus::default());
        (only.id, only.votes, only.leads) = (self.options.member.id, true, true);
        cluster.member = only.id;
        cluster.members.push(only);
        cluster.store = self.status().await?;
        // An unreplicated store has no Raft index, so report the revision.
        cluster.committed = cluster.store.revision.0;
        cluster.applied = cluster.committed;
        Ok(cluster)
    }

    async fn members(&self) -> Result<(Option<ResponseHeader>, Vec<Member>), Status> {
        let cluster = self.cluster().await?;
        let own = &self.options.member;
        let to_proto = |m: MemberStatus| {
            if m.address.is_empty() {
                // A member that never had peers has no stored name or URLs.
                Member {
                    id: m.id,
                    name: own.name.clone(),
                    peer_ur_ls: own.peer_urls.clone(),
                    client_ur_ls: own.client_urls.clone(),
                    is_learner: false,
                }
            } else {
                Member {
                    id: m.id,
                    name: m.name,
                    peer_ur_ls: vec![format!("https://{}", m.address)],
                    client_ur_ls: m.client_urls,
                    is_learner: !m.votes,
                }
            }
        };
        let members = cluster.members.into_iter().map(to_proto).collect();
        Ok((self.header(cluster.store.revision), members))
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        r: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        if r.get_ref().linearizable {
            self.0.status().await?;
        }
        let (header, members) = self.0.members().await?;
        Ok(Response::new(MemberListResponse { header, members }))
    }

    async fn member_add(
        &self,
        r: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let r = r.into_inner();
        let address = only_address(&r.peer_ur_ls)?;
        let added = self.0.membership()?.add_member(address, r.is_learner).await;
        let id = added.map_err(|e| to_status(&e))?;
        let (header, members) = self.0.members().await?;
        let member = members.iter().find(|m| m.id == id).cloned();
        Ok(Response::new(MemberAddResponse {
            header,
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        r: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let id = r.into_inner().id;
        // List first: a member that removes itself cannot be queried afterwards.
        let (header, mut members) = self.0.members().await?;
        let removed = self.0.membership()?.remove_member(id).await;
        removed.map_err(|e| to_status(&e))?;
        members.retain(|m| m.id != id);
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        r: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let r = r.into_inner();
        let address = only_address(&r.peer_ur_ls)?;
        let updated = self.0.membership()?.update_member(r.id, address).await;
        updated.map_err(|e| to_status(&e))?;
        let (header, members) = self.0.members().await?;
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        r: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let promoted = self.0.membership()?.promote_member(r.into_inner().id).await;
        promoted.map_err(|e| to_status(&e))?;
        let (header, members) = self.0.members().await?;
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_url_requires_https_host_and_port() {
        assert_eq!(peer_address("https://[::1]:2380/"), Some("[::1]:2380"));
        for bad in [
            "http://a:1",
            "https://a",
            "https://:1",
            "https://a:1/b",
            "https://u@a:1",
        ] {
            assert_eq!(peer_address(bad), None, "{bad}");
        }
    }
}
