//! The gate that keeps policies and updates apart from servers of the release without them.
//!
//! Such a server records each exit as final, drops the fields of an entry that it does not know, and
//! orders stops without storing that. As with `ServersMeetMinimumVersion` and `checkFailedServers` in
//! Nomad, each member declares its version, and one that is down counts until it is removed.
//! A member declares it only after its folder has a version on which such a server does not start.
//! Work that has passed the gate also gets a format that such a server refuses.
//!
//! The same gate keeps kept places, leases, gangs and queues from the releases without those.

use super::{Servers, servers::address_of};
use crate::fleet::server::census::Census;
use luthier_env::lock;
use luthier_store::MemberStatus;
use luthier_store_raft::Peer;
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// Returns a server's name among Raft's members. The earlier release leaves that empty. Both publish
/// theirs at each start.
pub(super) fn member_name(address: &str) -> String {
    format!("v4/{address}")
}

/// Returns whether the member of this name is of a release without the fixed settings of a policy.
fn lacks_fixed_settings(name: &str) -> bool {
    name.is_empty() || name.starts_with("v2/") || name.starts_with("v3/")
}

/// Returns whether a member's release reports its health. The one before it has the prefix `v2/`.
pub(super) fn has_monitor(member: &MemberStatus) -> bool {
    !member.name.is_empty() && !member.name.starts_with("v2/")
}

/// The check of joins in Raft. An earlier server that has kept its keys asks only there.
#[derive(Default)]
pub(in crate::fleet::server) struct JoinGate {
    census: OnceLock<Weak<Census>>,
    /// The address that was last logged, since a peer asks each second.
    rejected: Mutex<String>,
}

impl JoinGate {
    /// Admits earlier servers from now on, while `census` has no work that they would damage.
    pub(in crate::fleet::server) fn follow(&self, census: &Arc<Census>) {
        self.census.get_or_init(|| Arc::downgrade(census));
    }

    pub(super) fn admits(&self, peer: &Peer) -> bool {
        if !lacks_fixed_settings(&peer.name) {
            return true;
        }
        let census = self.census.get().and_then(Weak::upgrade);
        let has_guarded = census.and_then(|census| match peer.name.as_str() {
            "" => census.has_guarded(),
            _ => census.has_fixed_settings(),
        });

        let mut rejected = lock(&self.rejected);
        if has_guarded == Some(true) && *rejected != peer.address {
            rejected.clone_from(&peer.address);
            tracing::warn!(
                address = peer.address,
                "a server cannot join, because its release cannot keep this fleet's work; upgrade it"
            );
        }
        has_guarded == Some(false)
    }
}

impl Servers {
    /// Returns the addresses of the members of the earlier release.
    pub(in crate::fleet::server) async fn earlier(&self) -> luthier_store::Result<Vec<String>> {
        // That release takes no other store.
        let Self::Raft(store) = self else {
            return Ok(vec![]);
        };
        if store.is_alone() {
            return Ok(vec![]);
        }
        let members = store.members().await?.into_iter();
        let earlier = members.filter(|it| it.name.is_empty() && it.id != store.member());
        Ok(earlier.flat_map(|it| it.client_urls).collect())
    }

    /// Returns the addresses of the servers that would ignore the fixed settings of a policy.
    pub(in crate::fleet::server) async fn without_fixed_settings(
        &self,
    ) -> luthier_store::Result<Vec<String>> {
        match self {
            Self::Raft(store) if store.is_alone() => Ok(vec![]),
            Self::Raft(store) => {
                let mut members = store.members().await?;
                members.retain(|it| lacks_fixed_settings(&it.name) && it.id != store.member());
                Ok(members.iter().map(address_of).collect())
            }
            Self::Plugged(listings) => {
                listings.ready().await;
                let mut listed = listings.list();
                listed.retain(|it| !it.has_fixed_settings);
                Ok(listed.iter().map(|it| it.name().to_owned()).collect())
            }
        }
    }
}
