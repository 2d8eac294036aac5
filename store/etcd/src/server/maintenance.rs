//! The Maintenance service.

use super::{ServerState, VERSION};
use crate::{
    proto::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
        DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
        HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse,
        StatusRequest, StatusResponse, alarm_request::AlarmAction, maintenance_server::Maintenance,
    },
    snapshot,
    status::{BAD_DOWNGRADE, BAD_TRANSFEREE, NO_LEADER, TOO_MANY_REQUESTS, to_status},
    wire,
};
use futures::stream::{BoxStream, StreamExt};
use luthier_store::{KeyRange, RangeRequest, Revision, Store, StoreStatus};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Maximum concurrent snapshots. Each pins a copy of the state that the quota does not count.
pub(super) const MAX_SNAPSHOTS: usize = 4;

/// The service for status, alarms, snapshots, hashes and leadership transfer.
#[derive(Clone, Debug)]
pub(super) struct MaintenanceService(pub(super) Arc<ServerState>);

impl ServerState {
    pub(super) async fn status(&self) -> Result<StoreStatus, Status> {
        self.store.status().await.map_err(|e| to_status(&e))
    }

    /// Returns a CRC-32 of all keys and values at a revision, for comparing members and backups.
    async fn hash(&self, at: Revision) -> Result<u32, Status> {
        let mut hasher = crc32fast::Hasher::new();
        let mut keys = KeyRange::all();
        loop {
            let page = RangeRequest::new(keys).with_revision(at).with_limit(1000);
            let page = self.page(page).await?;
            for kv in &page.kvs {
                let numbers = [kv.created.0, kv.modified.0, kv.version, kv.lease.0 as u64];
                for part in [&kv.key[..], &kv.value[..]] {
                    hasher.update(&(part.len() as u64).to_le_bytes());
                    hasher.update(part);
                }
                numbers.iter().for_each(|f| hasher.update(&f.to_le_bytes()));
            }
            match page.kvs.last() {
                Some(last) if page.more => keys = KeyRange::all().after(&last.key),
                _ => return Ok(hasher.finalize()),
            }
        }
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let cluster = self.0.cluster().await?;
        let size = wire::signed(cluster.store.bytes.max(1)); // Clients divide by it.
        let mut errors = vec![];
        if cluster.leader().is_none() {
            errors.push(Status::from(NO_LEADER).message().to_owned());
        }
        if cluster.store.no_space {
            errors.push(format!("memberID:{} alarm:NOSPACE ", cluster.member));
        }
        Ok(Response::new(StatusResponse {
            header: self.0.header(cluster.store.revision),
            version: VERSION.to_owned(),
            storage_version: VERSION.to_owned(),
            db_size: size,
            db_size_in_use: size,
            db_size_quota: self.0.quota().map_or(0, wire::signed),
            leader: cluster.leader().unwrap_or(0),
            is_learner: cluster.get(cluster.member).is_some_and(|m| !m.votes),
            raft_term: self.0.term(),
            raft_index: cluster.committed,
            raft_applied_index: cluster.applied,
            errors,
            downgrade_info: Some(Default::default()),
        }))
    }

    /// Gets, raises or clears the NOSPACE alarm. There is one for the whole cluster, which each
    /// member reports as its own.
    async fn alarm(&self, r: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let (r, before) = (r.into_inner(), self.0.status().await?);
        let raise = r.action() == AlarmAction::Activate;
        let listed = match (r.action(), r.alarm(), self.0.store.quota()) {
            (AlarmAction::Get, kind, _) => before.no_space && kind != AlarmType::Corrupt,
            (_, AlarmType::Nospace, Some(quota)) => {
                quota.set_alarm(raise).await.map_err(|e| to_status(&e))?;
                raise || before.no_space
            }
            (AlarmAction::Deactivate, ..) => false,
            (AlarmAction::Activate, kind, _) => {
                let message = format!(
                    "this store does not support the alarm {}",
                    kind.as_str_name()
                );
                return Err(Status::unimplemented(message));
            }
        };
        let alarm = AlarmMember {
            member_id: self.0.options.member.id,
            alarm: AlarmType::Nospace.into(),
        };
        Ok(Response::new(AlarmResponse {
            header: self.0.header(before.revision),
            alarms: listed.then_some(alarm).into_iter().collect(),
        }))
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        _: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let none = || Status::unimplemented("this store does not support snapshots");
        let backup = self.0.store.backup().ok_or_else(none)?;
        let permit = self.0.snapshots.clone().try_acquire_owned();
        let permit = permit.map_err(|_| TOO_MANY_REQUESTS)?;
        let chunks = backup.save().await.map_err(|e| to_status(&e))?;
        let header = self.0.header(self.0.status().await?.revision);
        let parts = snapshot::write(&self.0.env, chunks).map(move |blob| {
            let _held_by_stream = &permit;
            Ok(SnapshotResponse {
                header,
                remaining_bytes: 0, // Unknown until the end.
                blob: blob.map_err(|e| to_status(&e))?,
                version: VERSION.to_owned(),
            })
        });
        Ok(Response::new(parts.boxed()))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let now = self.0.status().await?.revision;
        Ok(Response::new(HashResponse {
            hash: self.0.hash(now).await?,
            header: self.0.header(now),
        }))
    }

    async fn hash_kv(&self, r: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let status = self.0.status().await?;
        let at = match r.into_inner().revision {
            0 => status.revision,
            at => Revision(wire::unsigned(at)),
        };
        Ok(Response::new(HashKvResponse {
            header: self.0.header(status.revision),
            hash: self.0.hash(at).await?,
            compact_revision: match status.compacted {
                Revision(0) => -1,
                Revision(to) => wire::signed(to),
            },
            hash_revision: wire::signed(at.0),
        }))
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let header = self.0.header(self.0.status().await?.revision);
        Ok(Response::new(DefragmentResponse { header }))
    }

    async fn move_leader(
        &self,
        r: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let members = self.0.store.membership().ok_or(BAD_TRANSFEREE)?;
        let moved = members.move_leader(r.into_inner().target_id).await;
        moved.map_err(|e| to_status(&e))?;
        let header = self.0.header(self.0.cluster().await?.store.revision);
        Ok(Response::new(MoveLeaderResponse { header }))
    }

    async fn downgrade(
        &self,
        _: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        Err(BAD_DOWNGRADE.into())
    }
}
