//! All that differs between a running server on Raft and one on the user's store.

mod membership;
mod plugged;
mod ports;
mod releases;
mod servers;

pub(super) use membership::{Membership, Open, open_plugged, open_raft};
pub(super) use ports::Ports;
pub(super) use servers::address_of;

use crate::{
    Mirror,
    fleet::{
        error::{Error, ErrorKind, Result},
        machine::PeerPort,
    },
};
use futures::future::BoxFuture;
use luthier_env::CancelOnDrop;
use luthier_membership::{
    Authority, Backups, Continuity, Member, Roster, ServerMonitor, SharedMember,
};
use luthier_store::Store;
use luthier_store_raft::{RaftStore, Tls};
use plugged::Listing;
use std::sync::Arc;

/// A function that saves a backup in the directory of the scheduled ones, and returns its name.
pub(super) type Save =
    Arc<dyn Fn() -> BoxFuture<'static, luthier_membership::Result<String>> + Send + Sync>;

pub(super) struct Backend {
    pub(super) store: Arc<dyn Store>,
    pub(super) quota: u64,
    pub(super) authority: Arc<Authority>,
    pub(super) monitor: Arc<ServerMonitor>,
    pub(super) roster: Roster,
    pub(super) tls: Tls,
    pub(super) servers: Servers,
    pub(super) save: Option<Save>,
    pub(super) member: AnyMember,
}

pub(super) enum AnyMember {
    Raft(Member, Arc<dyn PeerPort>),
    /// A member, and the end of its upkeep.
    Plugged(SharedMember, CancelOnDrop),
}

/// The source of the addresses to which callers can fail over.
#[derive(Clone)]
pub(super) enum Servers {
    Raft(Arc<RaftStore>),
    Plugged(Mirror<Listing>),
}

impl Backend {
    /// Returns `None` on Raft, which cannot be replaced under a running server.
    pub(super) fn continuity(&self) -> Option<Arc<Continuity>> {
        match &self.member {
            AnyMember::Raft(..) => None,
            AnyMember::Plugged(member, _) => Some(member.continuity().clone()),
        }
    }

    /// Asks for the vote of a server that joins on Raft, and waits for it.
    pub(super) async fn finish_joining(&self) -> Result<()> {
        match &self.member {
            AnyMember::Raft(member, _) => member
                .store()
                .finish_joining()
                .await
                .map_err(|cause| Error::new(ErrorKind::Failed, "join", "the fleet", cause)),
            AnyMember::Plugged(..) => Ok(()),
        }
    }

    pub(super) async fn back_up(&self, backups: &Backups) -> Result<String> {
        match &self.member {
            AnyMember::Raft(member, _) => member.back_up(backups).await.map_err(Error::membership),
            AnyMember::Plugged(..) => Err(no_backups()),
        }
    }

    pub(super) async fn stopped(&self) -> luthier_store::Error {
        match &self.member {
            AnyMember::Raft(member, _) => member.store().stopped().await,
            AnyMember::Plugged(..) => self.store.failed().await,
        }
    }

    pub(super) async fn stop(self) {
        self.monitor.stop().await;
        match self.member {
            AnyMember::Raft(member, peers) => {
                member.stop().await;
                peers.close().await;
            }
            AnyMember::Plugged(member, upkeep) => {
                drop(upkeep);
                member.stop().await;
            }
        }
    }
}

impl Servers {
    /// A store that has stopped lists none, and a caller then keeps those that it knows.
    pub(super) async fn addresses(&self) -> Vec<String> {
        match self {
            Self::Raft(store) => {
                let members = store.members().await.unwrap_or_default();
                members
                    .into_iter()
                    .flat_map(|one| one.client_urls)
                    .collect()
            }
            Self::Plugged(listings) => plugged::addresses(listings),
        }
    }
}

fn no_backups() -> Error {
    let why = "it was passed to `with_store`; use its own backups, and keep the first server token";
    Error::new(ErrorKind::Invalid, "back up", "the store", why)
}
