use crate::{letter::PeerMessage, place::Peer};
use std::{fmt::Debug, sync::Arc};
use tokio::sync::mpsc;

/// Carries letters between the members of a cluster.
///
/// # What it has to give
/// A letter arrives as it was sent, or not at all. It may be late, come twice, and be overtaken by others. Only members of the
/// cluster can bring one in: whoever can is believed.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Gives what arrives to `inbox`, until that is [closed](Inbox::is_closed).
    fn open(&self, inbox: Inbox);
    /// Sends a letter, if that can be done without waiting.
    fn send(&self, to: &Peer, letter: PeerMessage);
}

/// Where a member's letters go.
#[derive(Clone, Debug)]
pub struct Inbox(pub(crate) mpsc::WeakSender<Box<PeerMessage>>);

impl Inbox {
    /// Hands over a letter; whether it was taken. One who does not keep up loses some, which raft is made for.
    pub fn deliver(&self, letter: PeerMessage) -> bool {
        let inbox = self.0.upgrade();
        inbox.is_some_and(|inbox| inbox.try_send(letter.into()).is_ok())
    }

    /// Whether the member is gone.
    pub fn is_closed(&self) -> bool {
        self.0.upgrade().is_none_or(|inbox| inbox.is_closed())
    }
}

/// How a member finds the others.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Network {
    /// What carries the letters.
    pub transport: Arc<dyn Transport>,
    /// Where the others reach this member.
    pub address: String,
    /// Addresses of members to ask when this one is none yet. Without any, a new directory is a new cluster.
    pub join: Vec<String>,
    /// A new member is to learn only, until it is [promoted](luthier_store::Membership::promote_member).
    pub learns: bool,
    /// See [`with_initial_cluster`](Self::with_initial_cluster).
    pub bootstrap: bool,
    /// This member's name in lists of members.
    pub name: String,
    /// Where clients reach this member, for lists of members.
    pub client_urls: Vec<String>,
}

impl Network {
    /// This member is reached at `address`.
    pub fn new(transport: Arc<dyn Transport>, address: impl Into<String>) -> Self {
        Self {
            transport,
            address: address.into(),
            join: vec![],
            learns: false,
            bootstrap: false,
            name: String::new(),
            client_urls: vec![],
        }
    }

    /// Keeps a new member from voting until it is [promoted](luthier_store::Membership::promote_member).
    pub fn as_learner(mut self) -> Self {
        self.learns = true;
        self
    }

    /// Becomes a member of the cluster that has one at one of these addresses.
    pub fn with_join(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.join = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Forms a new cluster with the members at these addresses, which are all given the same list, or joins the one they have.
    ///
    /// The member with the least address begins it, once all others have said that they are new too: so one that lost its disk
    /// never begins a second cluster.
    pub fn with_initial_cluster(
        mut self,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.bootstrap = true;
        self.with_join(addresses)
    }

    /// Sets this member's name.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets where clients reach this member.
    pub fn with_client_urls(mut self, urls: impl IntoIterator<Item = String>) -> Self {
        self.client_urls = urls.into_iter().collect();
        self
    }

    /// What the others should know of this member, given what they know.
    pub(crate) fn describe(&self, mut known: Peer) -> Peer {
        if known.former_address != self.address {
            known.address.clone_from(&self.address);
            known.former_address.clear();
        }
        Peer {
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
            unstarted: false,
            ..known
        }
    }

    /// Sends a letter to whoever is at each address of [`join`](Self::join), and at those of `known`.
    pub(crate) fn knock(&self, letter: &PeerMessage, known: &[Peer]) {
        let known = known
            .iter()
            .map(|p| &p.address)
            .filter(|a| !self.join.contains(a));
        for address in self
            .join
            .iter()
            .chain(known)
            .filter(|a| **a != self.address)
        {
            let at = Peer {
                address: address.clone(),
                ..Peer::default()
            };
            self.transport.send(&at, letter.clone());
        }
    }
}

#[cfg(test)]
mod tests;
