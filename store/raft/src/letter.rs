//! What members send each other. The types are ours, as those of the raft library cannot be decoded safely, and all that makes no
//! sense is refused before that library sees it: it would panic.

use crate::{
    entries::LogEntry,
    place::{Peer, ProposalId, SnapshotMetadata},
};
use bytes::Bytes;
use luthier_store::{Error, ErrorKind, Result};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

/// What one member sends another.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerMessage {
    /// Who sends it.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// For whom it is. 0: for whoever is found at the address.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// A message of raft's.
    #[prost(message, optional, tag = "3")]
    pub(crate) raft: Option<Raft>,
    /// Proposals for the leader.
    #[prost(message, optional, tag = "4")]
    pub(crate) forward: Option<Forward>,
    /// A part of a state.
    #[prost(message, optional, boxed, tag = "5")]
    pub(crate) piece: Option<Box<Piece>>,
    /// How far a state has come in.
    #[prost(message, optional, tag = "6")]
    pub(crate) received: Option<Received>,
    /// You are no member any more, as of this term. The leader answers raft messages so, and any member other letters.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) removed: Option<u64>,
    /// The sender's cluster. 0: it wants to know which one it has found.
    #[prost(uint64, tag = "8")]
    pub cluster: u64,
    /// The sender wants to be a member.
    #[prost(message, optional, boxed, tag = "9")]
    pub(crate) join: Option<Box<Peer>>,
    /// The members, for one who asked.
    #[prost(message, optional, tag = "10")]
    pub(crate) welcome: Option<Welcome>,
}

/// Who the members are, for one who may become one.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Welcome {
    #[prost(message, repeated, tag = "1")]
    pub(crate) peers: Vec<Peer>,
}

/// The part of the raft library's message that travels.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Raft {
    #[prost(uint32, tag = "1")]
    pub(crate) kind: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) log_term: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) index: u64,
    #[prost(message, repeated, tag = "5")]
    pub(crate) entries: Vec<LogEntry>,
    #[prost(uint64, tag = "6")]
    pub(crate) commit: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) commit_term: u64,
    #[prost(bool, tag = "8")]
    pub(crate) reject: bool,
    #[prost(uint64, tag = "9")]
    pub(crate) reject_hint: u64,
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) context: Bytes,
}

/// Proposals of a follower, in the order of their numbers.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Forward {
    #[prost(uint64, tag = "1")]
    pub(crate) life: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) proposals: Vec<Proposal>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Proposal {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    /// As in a [`LogEntry`].
    #[prost(uint32, tag = "2")]
    pub(crate) kind: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) data: Bytes,
}

/// A part of a state on its way to a member that fell behind.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Piece {
    /// The leader's term: with the index of the state, the name of this sending.
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    /// Where the state stands. Said with each piece: it is small, and any may be the first that arrives.
    #[prost(message, optional, tag = "2")]
    pub(crate) place: Option<SnapshotMetadata>,
    /// From 0.
    #[prost(uint64, tag = "3")]
    pub(crate) number: u64,
    /// Empty: that was all.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
}

/// The answer to a [`Piece`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Received {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    /// The number of the next piece that is wanted.
    #[prost(uint64, tag = "3")]
    pub(crate) next: u64,
    /// The state is in use, or superfluous.
    #[prost(bool, tag = "4")]
    pub(crate) done: bool,
}

/// No index or term comes so far. Beyond, the raft library's sums could overflow.
pub(crate) const FAR: u64 = 1 << 62;
/// The longest context that anybody sends.
const CONTEXT: usize = 64;

/// What raft's members say to each other over a network. All else stays within one, or has a form of our own.
const KINDS: [MessageType; 11] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

fn refused(what: &str) -> Error {
    Error::new(ErrorKind::Corrupt, "receive").with_subject(what)
}

impl PeerMessage {
    /// As bytes, for a transport.
    pub fn encode(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// What [`encode`](Self::encode) made of one.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt)
    pub fn decode(bytes: Bytes) -> Result<Self> {
        let letter = <Self as prost::Message>::decode(bytes);
        let letter = letter.map_err(|e| refused("a letter").with_source(e))?;
        if letter.from == 0 || letter.from == letter.to {
            return Err(refused("a letter from nobody"));
        }
        if let Some(raft) = &letter.raft {
            raft.check()?;
        }
        if let Some(place) = letter.piece.as_ref().map(|p| &p.place) {
            place
                .as_ref()
                .ok_or_else(|| refused("a state"))
                .and_then(SnapshotMetadata::check)?;
        }
        if letter.cluster == 0 && letter.join.is_none() {
            return Err(refused("a letter from no cluster"));
        }
        if letter.join.as_ref().is_some_and(|p| p.id != letter.from) {
            return Err(refused("a letter for another"));
        }
        for p in letter.forward.iter().flat_map(|f| &f.proposals) {
            LogEntry::check_kind(p.kind, &p.data)?;
        }
        Ok(letter)
    }

    /// With nothing in it.
    pub(crate) fn new(from: u64, to: u64) -> Self {
        Self {
            from,
            to,
            ..Self::default()
        }
    }

    /// Whether the sender votes for the receiver.
    #[cfg(feature = "testing")]
    pub(crate) fn is_vote(&self) -> bool {
        let votes = MessageType::MsgRequestVoteResponse;
        self.raft
            .as_ref()
            .is_some_and(|r| r.kind() == Some(votes) && !r.reject)
    }

    pub(crate) fn of_raft(m: Message) -> Self {
        let raft = Raft {
            kind: m.msg_type as u32,
            term: m.term,
            log_term: m.log_term,
            index: m.index,
            entries: m.entries.into_iter().map(LogEntry::from).collect(),
            commit: m.commit,
            commit_term: m.commit_term,
            reject: m.reject,
            reject_hint: m.reject_hint,
            context: m.context,
        };
        Self {
            raft: Some(raft),
            ..Self::new(m.from, m.to)
        }
    }
}

impl Raft {
    pub(crate) fn kind(&self) -> Option<MessageType> {
        KINDS.into_iter().find(|k| *k as u32 == self.kind)
    }

    /// Refuses what no state of the receiver could make sense of. What depends on it, the node checks.
    fn check(&self) -> Result<()> {
        let kind = self.kind().ok_or_else(|| refused("a kind of message"))?;
        let figures = [
            self.term,
            self.log_term,
            self.index,
            self.commit,
            self.commit_term,
            self.reject_hint,
        ];
        if figures.iter().any(|f| *f >= FAR) || self.context.len() > CONTEXT {
            return Err(refused("a figure out of range"));
        }
        let reads = matches!(
            kind,
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp
        );
        if reads {
            let [question] = &self.entries[..] else {
                return Err(refused("a read"));
            };
            let asks = kind == MessageType::MsgReadIndex;
            if question.data.len() > CONTEXT || (self.term == 0) != asks {
                return Err(refused("a read"));
            }
            return Ok(());
        }
        if self.term == 0 || kind != MessageType::MsgAppend && !self.entries.is_empty() {
            return Err(refused("a message"));
        }
        let mut before = (self.index, self.log_term);
        for e in &self.entries {
            if e.index != before.0 + 1 || e.term < before.1 || e.term > self.term {
                return Err(refused("entries that do not follow each other"));
            }
            e.check()?;
            before = (e.index, e.term);
        }
        Ok(())
    }

    /// The raft library's message. Call it on what was checked.
    pub(crate) fn into_message(self, from: u64, to: u64) -> Option<Message> {
        let kind = self.kind()?;
        let entries: Vec<_> = self.entries.into_iter().map(LogEntry::into_entry).collect();
        Some(Message {
            msg_type: kind,
            from,
            to,
            term: self.term,
            log_term: self.log_term,
            index: self.index,
            entries: entries.into(),
            commit: self.commit,
            commit_term: self.commit_term,
            reject: self.reject,
            reject_hint: self.reject_hint,
            context: self.context,
            ..Message::default()
        })
    }
}

impl Proposal {
    pub(crate) fn turn(&self, member: u64, life: u64) -> ProposalId {
        ProposalId {
            member,
            life,
            number: self.number,
        }
    }
}
