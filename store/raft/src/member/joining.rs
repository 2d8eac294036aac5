//! How members come to know each other.

use super::Member;
use crate::{Input, Network, Peer, PeerMessage, letter::Welcome};
use luthier_store::Result;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a member that wants to join, or has another address than before, waits before it says so again.
const WORD: Duration = Duration::from_secs(1);

impl Member {
    /// See [`Ask::Connect`](super::Ask::Connect).
    pub(super) fn connect(
        &mut self,
        network: Network,
        answer: oneshot::Sender<Result<()>>,
    ) -> Option<Input> {
        self.network = Some(network);
        let change = self.introduce();
        match &change {
            Some(Input::Add(ticket, _)) => drop(self.changes.insert(*ticket, answer)),
            _ => drop(answer.send(Ok(()))),
        }
        change
    }

    /// Asks to become a member, as long as this is none; tells the others its name and addresses, if they know other ones.
    pub(super) fn introduce(&mut self) -> Option<Input> {
        self.next_word = self.env.now() + WORD;
        let (id, place) = (self.node.id(), self.node.place());
        let network = self.network.as_ref()?;
        let peers = place.peers.iter().map(|p| (p.id, p.clone()));
        self.strangers.extend(peers);
        let known = place.peer(id).cloned().unwrap_or_default();
        if place.voters.is_empty() {
            let peers: Vec<_> = self.strangers.values().cloned().collect();
            let request = PeerMessage {
                join: Some(known.into()),
                welcome: Some(Welcome {
                    peers: peers.clone(),
                }),
                ..self.letter(0)
            };
            network.knock(&request, &peers);
            return None;
        }
        let peer = network.describe(Peer {
            id,
            ..known.clone()
        });
        if peer == known || !place.has(id) {
            return None;
        }
        Some(Input::Add(self.ticket(), peer))
    }

    /// Answers one who wants to know the cluster, or to be a member of it, and has heard of the members in `known`.
    pub(super) fn welcome(
        &mut self,
        cluster: u64,
        peer: Peer,
        known: &[Peer],
        inputs: &mut Vec<Input>,
    ) {
        if peer.id == self.node.id() {
            return; // its own question, which was passed on to the leader so late that it is the leader
        }
        let place = self.node.place();
        if !place.has(self.node.id()) || ![0, self.files.cluster].contains(&cluster) {
            return;
        }
        if cluster == 0 && !self.node.leads() {
            // a follower may be behind on whether this one was announced, and has started before
            let leader = self.node.leader().and_then(|id| place.peer(id));
            if let (Some(network), Some(leader)) = (&self.network, leader) {
                let mut question = PeerMessage::new(peer.id, 0);
                question.join = Some(peer.into());
                network.transport.send(leader, question);
            }
            return;
        }
        let mut answer = self.addresses(peer.id);
        if place.removed.contains(&peer.id) {
            answer.removed = Some(self.node.term()); // before its first state came
        } else if cluster != 0 && !place.has(peer.id) {
            // whoever was found at its address before has lost all it had
            let same = |p: &&Peer| place.has(p.id) && p.address == peer.address;
            match place.peers.iter().find(same).map(|old| old.id) {
                // a late letter must not remove the successor of its sender; one who still runs learns from the answer
                Some(old) if !known.iter().any(|p| p.id == old) => {}
                Some(old) => inputs.push(Input::Remove(self.ticket(), old)),
                None => inputs.push(Input::Add(self.ticket(), peer.clone())),
            }
        }
        if let Some(network) = &self.network {
            network.transport.send(&peer, answer);
        }
    }

    /// Tells those who do not answer where the members are: one that was away when this member joined has no address to answer to.
    pub(super) fn remind(&self) {
        if self.node.leader().is_some() && !self.node.leads() {
            return; // followers do not hear each other
        }
        let place = self.node.place();
        let members = place.voters.iter().chain(&place.learners);
        let silent = members.filter(|id| !self.node.answers(**id));
        self.post(silent.map(|id| self.addresses(*id)).collect());
    }

    pub(super) fn learn_addresses(&mut self, from: u64, peers: Vec<Peer>) {
        self.claims.remove(&from);
        if let Some(claim) = peers.iter().find(|p| p.id == from)
            && let Some(known) = self.node.place().peer(from)
            && known.address != claim.address
        {
            self.claims
                .insert(from, (known.address.clone(), claim.clone()));
        }
        self.strangers.extend(peers.into_iter().map(|p| (p.id, p)));
    }

    /// A learner that was away at its removal sends raft nothing, and so would never hear of it.
    pub(super) fn dismiss_if_removed(&self, id: u64) {
        if self.node.place().removed.contains(&id) {
            let removed = Some(self.node.term());
            self.post(vec![PeerMessage {
                removed,
                ..self.letter(id)
            }]);
        }
    }

    fn addresses(&self, to: u64) -> PeerMessage {
        let peers = self.node.place().peers.clone();
        PeerMessage {
            welcome: Some(Welcome { peers }),
            ..self.letter(to)
        }
    }

    /// A member with the address that an operator gives it.
    pub(super) fn moved(&self, id: u64, address: String) -> Peer {
        let mut peer = self.node.place().peer(id).cloned().unwrap_or_default();
        let before = std::mem::replace(&mut peer.address, address);
        if peer.former_address.is_empty() {
            peer.former_address = before;
        }
        Peer { id, ..peer }
    }
}
