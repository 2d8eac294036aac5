use luthier_store::{Error, ErrorKind, MemberRefusal, MemberStatus, Result};
use prost::Message;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};

/// Where a state stands in the raft log, and what has to be known with it: it goes where the state goes, into checkpoints and
/// to members that fell behind.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotMetadata {
    /// The last entry that is in the state.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term of that entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The members that vote.
    #[prost(uint64, repeated, tag = "3")]
    pub voters: Vec<u64>,
    /// The members that do not vote yet.
    #[prost(uint64, repeated, tag = "4")]
    pub learners: Vec<u64>,
    /// Where the members are found, and those that were removed: they have to be told.
    #[prost(message, repeated, tag = "5")]
    pub peers: Vec<Peer>,
    /// The last proposal of each member that was taken.
    #[prost(message, repeated, tag = "6")]
    pub turns: Vec<ProposalId>,
    /// Those that were members, and never are again.
    #[prost(uint64, repeated, tag = "7")]
    pub removed: Vec<u64>,
}

/// A member, as the others know it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Peer {
    /// Its number, which no other member ever has.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Where its transport finds it.
    #[prost(string, tag = "2")]
    pub address: String,
    /// It is not to vote, however much it knows.
    #[prost(bool, tag = "3")]
    pub stays_learner: bool,
    /// Its name.
    #[prost(string, tag = "4")]
    pub name: String,
    /// Where clients reach it.
    #[prost(string, repeated, tag = "5")]
    pub client_urls: Vec<String>,
    /// It was announced, and has not introduced itself yet. Whoever starts at its address takes its id.
    #[prost(bool, tag = "6")]
    pub unstarted: bool,
    /// The address that an operator replaced, or empty. The member does not undo that while it still runs there.
    #[prost(string, tag = "7")]
    pub former_address: String,
}

/// Names a proposal: what a member sent twice is applied once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ProposalId {
    /// Whose it is. 0: nobody's, and always taken.
    #[prost(uint64, tag = "1")]
    pub member: u64,
    /// How often that member had started.
    #[prost(uint64, tag = "2")]
    pub life: u64,
    /// Which one in that life. They grow.
    #[prost(uint64, tag = "3")]
    pub number: u64,
}

impl ProposalId {
    pub(crate) fn encode(self) -> Vec<u8> {
        if self.member == 0 {
            return vec![];
        }
        [self.member, self.life, self.number]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// What [`encode`](Self::encode) wrote; `None`: something else did.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let (words, []) = bytes.as_chunks::<8>() else {
            return None;
        };
        let [member, life, number] = words else {
            return None;
        };
        let [member, life, number] = [member, life, number].map(|w| u64::from_le_bytes(*w));
        (member != 0).then_some(Self {
            member,
            life,
            number,
        })
    }
}

/// A change of the members. The raft library reads the same bytes as its `ConfChangeV2`: hence the numbers of the fields.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    #[prost(message, repeated, tag = "2")]
    steps: Vec<Step>,
    #[prost(message, optional, tag = "3")]
    peer: Option<Peer>,
    /// Set by the leader, who alone knows which members answer. The change does nothing then, and its proposer learns why.
    #[prost(bool, tag = "4")]
    pub(crate) vetoed: bool,
}

/// The error for a change of member `id`.
pub(crate) fn refused(id: u64, why: MemberRefusal) -> Error {
    Error::new(ErrorKind::Member(why), "change member").with_subject(format!("{id:x}"))
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Step {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(uint64, tag = "2")]
    member: u64,
}

const VOTE: u32 = ConfChangeType::AddNode as u32;
const REMOVE: u32 = ConfChangeType::RemoveNode as u32;
const LEARN: u32 = ConfChangeType::AddLearnerNode as u32;

impl Change {
    fn new(kind: u32, member: u64, peer: Option<Peer>) -> Self {
        let steps = vec![Step { kind, member }];
        Self {
            steps,
            peer,
            vetoed: false,
        }
    }

    /// A new member, which learns first; or what is known of a member is another now.
    pub(crate) fn add(peer: Peer) -> Self {
        Self::new(LEARN, peer.id, Some(peer))
    }

    /// A learner votes from now on.
    pub(crate) fn promote(member: u64) -> Self {
        Self::new(VOTE, member, None)
    }

    /// A member is none any more.
    pub(crate) fn remove(member: u64) -> Self {
        Self::new(REMOVE, member, None)
    }

    /// Checks bytes from a disk or a peer.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self> {
        let change = Self::decode(bytes)
            .map_err(|e| Error::new(ErrorKind::Corrupt, "decode").with_source(e))?;
        let good = match (&change.steps[..], &change.peer) {
            ([s], Some(p)) => s.kind == LEARN && p.id == s.member && s.member != 0,
            ([s], None) => [VOTE, REMOVE].contains(&s.kind) && s.member != 0,
            _ => false,
        };
        good.then_some(change)
            .ok_or_else(|| Error::new(ErrorKind::Corrupt, "decode").with_subject("member change"))
    }

    /// The learner that is to vote, if one is.
    pub(crate) fn promotes(&self) -> Option<u64> {
        self.steps.iter().find(|s| s.kind == VOTE).map(|s| s.member)
    }

    /// The member that is to go, if one is.
    pub(crate) fn removes(&self) -> Option<u64> {
        let gone = self.steps.iter().find(|s| s.kind == REMOVE);
        gone.map(|s| s.member)
    }
}

impl SnapshotMetadata {
    /// The first entry of a cluster in which `id` is alone.
    pub(crate) fn first(id: u64) -> Self {
        Self {
            index: 1,
            term: 1,
            voters: vec![id],
            ..Self::default()
        }
    }

    /// The members, as the raft library wants them.
    pub(crate) fn conf(&self) -> ConfState {
        ConfState {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            ..ConfState::default()
        }
    }

    /// Whether `id` is a member.
    pub fn has(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// Member `id` is none from now on, and cannot become one again.
    pub(crate) fn expel(&mut self, id: u64) {
        self.voters.retain(|other| *other != id);
        self.learners.retain(|other| *other != id);
        self.turns.retain(|t| t.member != id);
        self.peers.retain(|p| p.id != id || !p.unstarted);
        self.removed.push(id);
    }

    /// What is known of `id`.
    pub fn peer(&self, id: u64) -> Option<&Peer> {
        self.peers.iter().find(|p| p.id == id)
    }

    /// The members, voters first.
    pub(crate) fn members(&self, leader: Option<u64>) -> Vec<MemberStatus> {
        let status = |id: &u64| {
            let peer = self.peer(*id).cloned().unwrap_or_default();
            let mut member = MemberStatus::default();
            member.id = *id;
            member.name = peer.name;
            member.address = peer.address;
            member.client_urls = peer.client_urls;
            member.votes = self.voters.contains(id);
            member.leads = leader == Some(*id);
            member
        };
        self.voters
            .iter()
            .chain(&self.learners)
            .map(status)
            .collect()
    }

    /// Whether a proposal is to be applied: it is the first time that it is met, and its proposer is a member.
    ///
    /// Invariant: once a later one of the same member was taken, an earlier one never is. So a proposer that sees a later one
    /// pass knows that the earlier one is lost, and can propose it again under a new number.
    pub(crate) fn take(&mut self, turn: ProposalId) -> bool {
        if turn.member == 0 {
            return true;
        }
        if !self.has(turn.member) || self.has_passed(turn) {
            return false;
        }
        match self.turns.iter_mut().find(|t| t.member == turn.member) {
            Some(last) => *last = turn,
            None => self.turns.push(turn),
        }
        true
    }

    /// Whether that proposal was taken, or a later one of its member.
    pub(crate) fn has_passed(&self, turn: ProposalId) -> bool {
        let mut own = self.turns.iter().filter(|t| t.member == turn.member);
        own.any(|last| (last.life, last.number) >= (turn.life, turn.number))
    }

    /// Takes note of a change, which all members do in the same way; what the raft library is to do, if it is to do something.
    pub(crate) fn change(&mut self, change: &Change) -> Result<Option<ConfChangeV2>> {
        let Some(step) = change.steps.first().copied() else {
            return Ok(None);
        };
        let id = step.member;
        let refused = |why| Err(refused(id, why));
        if change.vetoed {
            return refused(match step.kind {
                VOTE => MemberRefusal::LearnerBehind,
                _ => MemberRefusal::QuorumAtRisk,
            });
        }
        if let Some(peer) = &change.peer {
            if self.removed.contains(&id) {
                return refused(MemberRefusal::NotFound); // a late request to join, or a late update
            }
            let same = |p: &Peer| p.address == peer.address && !p.address.is_empty();
            let mut others = self.peers.iter().filter(|p| p.id != id && same(p));
            if others.any(|p| self.has(p.id)) {
                return refused(MemberRefusal::AddressTaken);
            }
            self.peers.retain(|p| p.id != id && !same(p));
            self.peers.push(peer.clone());
        }
        let needed = match step.kind {
            LEARN => !self.has(id),
            VOTE => self.learners.contains(&id),
            _ if self.voters == [id] => return refused(MemberRefusal::QuorumAtRisk),
            _ => self.has(id),
        };
        if !needed {
            return Ok(None);
        }
        if step.kind == REMOVE {
            self.expel(id);
        }
        let kind = match step.kind {
            VOTE => ConfChangeType::AddNode,
            REMOVE => ConfChangeType::RemoveNode,
            _ => ConfChangeType::AddLearnerNode,
        };
        let single = ConfChangeSingle {
            node_id: id,
            change_type: kind,
            ..ConfChangeSingle::default()
        };
        Ok(Some(ConfChangeV2 {
            changes: vec![single].into(),
            ..ConfChangeV2::default()
        }))
    }

    /// Checks what came from a disk or a peer: the raft library would panic at what makes no sense.
    pub(crate) fn check(&self) -> Result<()> {
        let mut all: Vec<_> = self.voters.iter().chain(&self.learners).collect();
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        let good = all.len() == count
            && all.first() != Some(&&0)
            && (self.index == 0) == self.voters.is_empty()
            && self.index < crate::letter::FAR
            && self.term < crate::letter::FAR;
        good.then_some(())
            .ok_or_else(|| Error::new(ErrorKind::Corrupt, "decode").with_subject("members"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(life: u64, number: u64) -> ProposalId {
        ProposalId {
            member: 1,
            life,
            number,
        }
    }

    #[test]
    fn a_proposal_is_taken_once_and_none_after_a_later_one() {
        let mut place = SnapshotMetadata::first(1);
        assert!(place.take(turn(1, 2)));
        assert!(!place.take(turn(1, 2)), "sent twice");
        assert!(!place.take(turn(1, 1)), "overtaken");
        assert!(place.take(turn(2, 1)), "a new life");
        assert!(!place.take(turn(1, 9)), "from before the restart");
        assert!(place.take(ProposalId::default()) && place.take(ProposalId::default()));
        let stranger = ProposalId {
            member: 7,
            ..turn(1, 1)
        };
        assert!(!place.take(stranger));
    }

    #[test]
    fn a_member_that_was_removed_stays_out() {
        let add = |id| {
            Change::add(Peer {
                id,
                address: "a".into(),
                ..Peer::default()
            })
        };
        let mut place = SnapshotMetadata::first(2);
        place.change(&add(1)).expect("new");
        place.learners.push(1);
        place.change(&Change::remove(1)).expect("there");
        assert!(!place.take(turn(1, 6)), "no member");
        place.change(&add(1)).expect_err("a late request to join");
        place.change(&add(3)).expect("its address is free");
        let late = place
            .change(&add(1))
            .expect_err("after its address was taken");
        assert_eq!(late.kind(), &ErrorKind::Member(MemberRefusal::NotFound));
    }

    #[test]
    fn members_learn_vote_and_go() {
        let mut place = SnapshotMetadata::first(1);
        let peer = |id, address: &str| Peer {
            id,
            address: address.into(),
            ..Peer::default()
        };
        let raft = |place: &mut SnapshotMetadata, change: &Change| {
            let read = Change::read(&change.encode_to_vec()).expect("its own");
            place.change(&read)
        };
        let new = Change::add(peer(2, "b"));
        assert!(raft(&mut place, &new).expect("new").is_some());
        place.learners.push(2);
        assert!(raft(&mut place, &new).expect("known").is_none());
        let same = Change::add(peer(3, "b"));
        assert!(raft(&mut place, &same).is_err(), "one address, two members");
        assert!(
            raft(&mut place, &Change::promote(2))
                .expect("learns")
                .is_some()
        );
        assert!(
            raft(&mut place, &Change::remove(1)).is_err(),
            "the last voter"
        );
        assert!(
            raft(&mut place, &Change::remove(2))
                .expect("there")
                .is_some()
        );
        assert!(place.peer(2).is_some(), "it has to be told");
        assert!(raft(&mut place, &same).expect("free again").is_some());
        assert_eq!(place.peers, [peer(3, "b")]);
    }
}
