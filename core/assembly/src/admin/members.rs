//! The servers of a cluster, managed through the ConfigMaps that represent them.

use super::NAMESPACE;
use crate::{
    Error, ErrorKind,
    server::{
        peers::{self, LABEL, NEW_ADDRESS, PROMOTE},
        store::failed,
    },
    terms::{CREATE_MEMBER_LIST, LIST_MEMBERS},
};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
    runtime::{conditions::is_deleted, wait::await_condition},
};
use luthier_env::{Env, message};
use luthier_macros::compiled_once;
use serde_json::json;
use std::{fmt, net::SocketAddr, num::ParseIntError, str::FromStr, time::Duration};

/// Time limit for a change of the membership.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for reading the list. Without a quorum, a client would retry for a minute.
const READ_TIMEOUT: Duration = Duration::from_secs(9);

/// The servers that replicate a cluster's store.
///
/// A cluster has a member list once a server has opened its peer port, which the first
/// [invitation](super::invite_server) makes it do.
///
/// ```no_run
/// # async fn example(cluster: luthier::ControlPlane) -> Result<(), luthier::Error> {
/// let members = cluster.members();
/// for learner in members.list().await?.iter().filter(|member| !member.votes) {
///     members.promote(learner.id).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Members {
    env: Env,
    maps: Api<ConfigMap>,
}

/// A server in the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The ID of the server's store.
    pub id: MemberId,
    /// The address at which the other servers reach the store.
    pub address: String,
    /// Whether the server is a voter, and not a learner.
    pub votes: bool,
    /// Whether the server is the Raft leader.
    pub leads: bool,
    /// The server's node name. Empty if the leader does not report it.
    pub name: String,
    /// Whether the leader receives messages from the server, if the leader reports that.
    pub is_active: Option<bool>,
    /// The number of committed log entries that the server lacked at most 10 s ago, if reported.
    pub lag: Option<u64>,
}

/// The ID of a member. Its text form is hexadecimal.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

/// The outcome of [`Members::remove`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The server is no longer a member.
    Completed,
    /// The removal was accepted, and then the API server stopped responding. That is expected if it
    /// is the removed one: check the member list of another server.
    Unconfirmed,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").finish_non_exhaustive()
    }
}

impl Members {
    /// Manages servers through `client`, which needs access to the ConfigMaps in `kube-system`.
    /// Changes also need the right to `update` `servers` in the API group `luthier.dev`.
    pub fn new(env: Env, client: Client) -> Self {
        let maps = Api::namespaced(client, NAMESPACE);
        Self { env, maps }
    }

    /// Lists the servers. The result is empty if the cluster has no member list.
    ///
    /// # Errors
    /// Fails if the request fails.
    #[compiled_once]
    pub async fn list(&self) -> Result<Vec<Member>, Error> {
        let all = self.read("list").await?;
        Ok(all.into_iter().map(|(member, _)| member).collect())
    }

    /// Removes a server for good: it stops, and its store cannot be reused.
    ///
    /// # Errors
    /// Fails if the server is unknown or the only voter, or is still a member after 60 s. In the
    /// last case the cluster goes on trying.
    #[compiled_once]
    pub async fn remove(&self, id: MemberId) -> Result<Removal, Error> {
        const OP: &str = "remove";
        let all = self.require(OP).await?;
        let uid = find(&all, id, OP)?.uid().unwrap_or_default();
        if !all.iter().any(|(other, _)| other.votes && other.id != id) {
            let text = "cannot remove the only voting server: add another one first";
            return Err(Error::message(ErrorKind::Member, text).with_op(OP));
        }
        let name = peers::name(id.0);
        let deleted = self.maps.delete(&name, &DeleteParams::default()).await;
        deleted.map_err(failed(ErrorKind::Request, OP))?;
        let removed = await_condition(self.maps.clone(), &name, is_deleted(&uid));
        match self.env.timeout(CHANGE_TIMEOUT, removed).await {
            Ok(Ok(_)) => Ok(Removal::Completed),
            Ok(Err(_)) => Ok(Removal::Unconfirmed),
            Err(_) => {
                let text = format!(
                    "server {id} is still a member after {} s: check that a majority is running",
                    CHANGE_TIMEOUT.as_secs()
                );
                Err(Error::message(ErrorKind::Member, text).with_op(OP))
            }
        }
    }

    /// Makes a learner a voter. Promoting a voter succeeds.
    ///
    /// # Errors
    /// Fails if the server is unknown, or is still a learner after 60 s. In the last case it is
    /// promoted once it has caught up.
    #[compiled_once]
    pub async fn promote(&self, id: MemberId) -> Result<(), Error> {
        const OP: &str = "promote";
        let name = find(&self.require(OP).await?, id, OP)?.name_any();
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { PROMOTE: "" } } }));
        let patched = self
            .maps
            .patch(&name, &PatchParams::default(), &patch)
            .await;
        patched.map_err(failed(ErrorKind::Request, OP))?;
        let votes = |map: Option<&ConfigMap>| map.and_then(Member::of).is_some_and(|m| m.votes);
        let promoted = await_condition(self.maps.clone(), &name, votes);
        if let Ok(Ok(_)) = self.env.timeout(CHANGE_TIMEOUT, promoted).await {
            return Ok(());
        }
        let text = format!(
            "server {id} is still a learner after {} s, and is promoted once it catches up: check \
             that it and a majority of the voters are running",
            CHANGE_TIMEOUT.as_secs()
        );
        Err(Error::message(ErrorKind::Member, text).with_op(OP))
    }

    /// Changes the address at which the other servers reach a server's store.
    ///
    /// # Errors
    /// Fails if the server is unknown, the address is unusable or another server's, or the change
    /// is not made within 60 s. In the last case the cluster goes on trying.
    #[compiled_once]
    pub async fn update(&self, id: MemberId, address: SocketAddr) -> Result<(), Error> {
        const OP: &str = "update";
        let refuse = |text: String| Err(Error::message(ErrorKind::Member, text).with_op(OP));
        if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
            return refuse(format!("no server can be reached at {address}"));
        }
        let (all, address) = (self.require(OP).await?, address.to_string());
        let name = find(&all, id, OP)?.name_any();
        if let Some((other, _)) = all.iter().find(|(m, _)| m.id != id && m.address == address) {
            return refuse(format!("{address} is the address of server {}", other.id));
        }
        let patch =
            Patch::Merge(json!({ "metadata": { "annotations": { NEW_ADDRESS: address } } }));
        let patched = self
            .maps
            .patch(&name, &PatchParams::default(), &patch)
            .await;
        patched.map_err(failed(ErrorKind::Request, OP))?;
        let has_moved = |map: Option<&ConfigMap>| {
            map.and_then(Member::of)
                .is_some_and(|m| m.address == address)
        };
        let moved = await_condition(self.maps.clone(), &name, has_moved);
        if let Ok(Ok(_)) = self.env.timeout(CHANGE_TIMEOUT, moved).await {
            return Ok(());
        }
        refuse(format!(
            "the new address of server {id} is not confirmed: check that a majority of the servers \
             is running, and that the leader runs this release"
        ))
    }

    async fn read(&self, op: &'static str) -> Result<Vec<(Member, ConfigMap)>, Error> {
        let params = ListParams::default().labels(LABEL);
        let all = self
            .env
            .timeout(READ_TIMEOUT, self.maps.list(&params))
            .await
            .map_err(|_| {
                let text = format!(
                    "the server did not list the members within {READ_TIMEOUT:?}: check that it is \
                 reachable and that a majority of the servers is running. Its log names the others"
                );
                Error::message(ErrorKind::Request, text).with_op(op)
            })?;
        let all = all.map_err(failed(ErrorKind::Request, op))?.into_iter();
        Ok(all
            .filter_map(|map| Some((Member::of(&map)?, map)))
            .collect())
    }

    /// Returns the members with their ConfigMaps. Fails if there are none.
    pub(super) async fn require(
        &self,
        op: &'static str,
    ) -> Result<Vec<(Member, ConfigMap)>, Error> {
        let all = self.read(op).await?;
        if !all.is_empty() {
            return Ok(all);
        }
        let message =
            message!("this cluster has no member list: {CREATE_MEMBER_LIST} to create one");
        let error = Error::message(ErrorKind::Member, message);
        Err(error.with_op(op))
    }
}

fn find<'a>(
    all: &'a [(Member, ConfigMap)],
    id: MemberId,
    op: &'static str,
) -> Result<&'a ConfigMap, Error> {
    let found = all.iter().find(|(member, _)| member.id == id);
    found.map(|(_, map)| map).ok_or_else(|| {
        let message = message!("server {id} not found: see the IDs in {LIST_MEMBERS}");
        let error = Error::message(ErrorKind::Member, message);
        error.with_op(op)
    })
}

impl Member {
    fn of(map: &ConfigMap) -> Option<Self> {
        let (_, id) = map.metadata.name.as_ref()?.rsplit_once('-')?;
        let field = |key| map.data.as_ref()?.get(key).map(String::as_str);
        Some(Self {
            id: id.parse().ok()?,
            address: field("address").unwrap_or_default().to_owned(),
            votes: field("votes") == Some("true"),
            leads: field("leads") == Some("true"),
            name: field("name").unwrap_or_default().to_owned(),
            is_active: field("active").and_then(|text| text.parse().ok()),
            lag: field("lag").and_then(|text| text.parse().ok()),
        })
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:x}", self.0))
    }
}

impl FromStr for MemberId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}
