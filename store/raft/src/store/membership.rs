//! How a store finds its cluster, and how operators change the members.

use super::{RaftStore, closed, new_number, source};
use crate::{
    Inbox, Network, Peer, PeerMessage, SnapshotMetadata,
    directory::New,
    member::{Ask, Change, REMOVED},
    place::refused,
};
use async_trait::async_trait;
use luthier_env::Env;
use luthier_store::{
    ClusterStatus, Error, ErrorKind, MemberRefusal, MemberStatus, Membership, Result, Sequencer,
};
use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};
use tokio::sync::{mpsc, oneshot};

/// How long to wait for the cluster to answer before asking again.
const ASK: Duration = Duration::from_millis(500);

#[async_trait]
impl Membership for RaftStore {
    fn term(&self) -> u64 {
        self.store.sequencer().term()
    }

    async fn cluster_status(&self) -> Result<ClusterStatus> {
        let (answer, told) = oneshot::channel();
        self.ask(Ask::Status(answer), "list members").await?;
        told.await.map_err(|_| closed("list members"))
    }

    async fn add_member(&self, address: &str, learner: bool) -> Result<u64> {
        self.needs_network()?;
        // a simulated Env gives one number for one name
        let index = self.cluster_status().await?.applied;
        let id = new_number(&self.env, &format!("member {address} {index}"));
        let peer = Peer {
            id,
            address: address.to_owned(),
            stays_learner: learner,
            unstarted: true,
            ..Peer::default()
        };
        self.change(Change::Add(peer)).await?;
        Ok(id)
    }

    async fn remove_member(&self, id: u64) -> Result<()> {
        self.find(id).await?;
        match self.change(Change::Remove(id)).await {
            // it may hear that it is out before it hears that its proposal was taken
            Err(e) if id == self.member && source(&e).is_some_and(|s| *s.kind() == REMOVED) => {
                Ok(())
            }
            done => done,
        }
    }

    async fn update_member(&self, id: u64, address: &str) -> Result<()> {
        self.needs_network()?;
        self.find(id).await?;
        self.change(Change::Update(id, address.to_owned())).await
    }

    async fn promote_member(&self, id: u64) -> Result<()> {
        if self.find(id).await?.votes {
            return Err(refused(id, MemberRefusal::NotLearner));
        }
        self.change(Change::Promote(id)).await
    }

    async fn move_leader(&self, id: u64) -> Result<()> {
        self.change(Change::MoveLeader(id)).await
    }
}

impl RaftStore {
    /// Gives a store that was [opened](Self::open) alone a network, while it goes on serving. Others can join when this returns.
    /// Leases begin their time anew.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if it has a network already, or if this one names members to join: a store that is open is a
    /// cluster of its own. [`Unavailable`](ErrorKind::Unavailable) once it has stopped.
    pub async fn connect(&self, network: Network) -> Result<()> {
        let invalid = |what| Err(Error::new(ErrorKind::Invalid, "connect").with_subject(what));
        if !network.join.is_empty() {
            return invalid("a store that is open, to another cluster");
        }
        let ordered = self.store.sequencer();
        // nothing is awaited between the changes below, so a call that is dropped makes all or none
        let queue = ordered.asks.reserve().await;
        let queue = queue.map_err(|_| closed("connect"))?;
        if ordered.connected.swap(true, Ordering::AcqRel) {
            return invalid("a store that has a network already");
        }
        self.store.expect_others();
        network.transport.open(Inbox(ordered.letters.downgrade()));
        let (answer, told) = oneshot::channel();
        queue.send(Ask::Connect(Box::new(network), answer));
        told.await.map_err(|_| closed("connect"))?
    }

    /// A member as of now, whatever was changed through others.
    async fn find(&self, id: u64) -> Result<MemberStatus> {
        self.store.sequencer().barrier().await?;
        let found = self.cluster_status().await?.get(id).cloned();
        found.ok_or_else(|| refused(id, MemberRefusal::NotFound))
    }

    fn needs_network(&self) -> Result<()> {
        if self.store.sequencer().leads().is_none() {
            let error = Error::new(ErrorKind::Unsupported, "change members");
            return Err(error.with_subject("without listening for peers"));
        }
        Ok(())
    }

    async fn change(&self, change: Change) -> Result<()> {
        let (answer, told) = oneshot::channel();
        self.ask(Ask::Change(change, answer), "change members")
            .await?;
        let unknown = || Error::new(ErrorKind::Indeterminate, "change members");
        told.await.unwrap_or_else(|_| Err(unknown()))
    }
}

/// Finds out which cluster a new member joins. `None`: there is none yet, and this member is to begin it.
pub(super) async fn join(
    env: &Env,
    network: &Network,
    post: &mut mpsc::Receiver<Box<PeerMessage>>,
) -> Result<Option<New>> {
    let me = network.describe(Peer {
        id: new_number(env, "member"),
        stays_learner: network.learns,
        ..Peer::default()
    });
    let question = PeerMessage {
        join: Some(me.clone().into()),
        ..PeerMessage::new(me.id, 0)
    };
    let begins = network.bootstrap && network.join.iter().all(|a| *a >= me.address);
    let mut may_have_data: BTreeSet<_> = network.join.iter().cloned().collect();
    may_have_data.remove(&me.address);
    let subject = format!("joining the store at {}", network.join.join(", "));
    let check = env.check("store-quorum", subject, luthier_env::Impact::Unready);
    loop {
        network.knock(&question, &[]);
        let answer = async {
            while !(begins && may_have_data.is_empty()) {
                let letter = post.recv().await.ok_or_else(|| closed("open"))?;
                if let Some(welcome) = letter.welcome.filter(|_| letter.to == me.id) {
                    return Ok(Some(welcomed(letter.cluster, welcome.peers, &me)));
                }
                if let Some(new) = letter.join.filter(|_| letter.cluster == 0) {
                    may_have_data.remove(&new.address);
                }
            }
            Ok(None)
        };
        match env.timeout(ASK, answer).await {
            Ok(found) => return found,
            Err(_) => check.failed("no member with a leader answers yet"),
        }
    }
}

/// A member that was announced takes the id that it was given then.
fn welcomed(cluster: u64, mut peers: Vec<Peer>, me: &Peer) -> New {
    let announced = peers
        .iter()
        .find(|p| p.unstarted && p.address == me.address);
    let member = announced.map_or(me.id, |p| p.id);
    if member == me.id {
        peers.push(me.clone());
    }
    let place = SnapshotMetadata {
        peers,
        ..SnapshotMetadata::default()
    };
    New {
        cluster,
        member,
        place,
    }
}
