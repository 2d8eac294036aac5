//! The messages between a server and its callers.
//!
//! A message is JSON after its length, as four big-endian bytes. A connection starts with a
//! [`Greeting`] and goes on with [`Request`]s. Each gets one [`Response`] before the next is read.
//! Every request is idempotent, apart from a write to the user's keys.

pub(super) mod store;

mod dispatch;
mod health;
mod pace;
mod servers;
mod summary;
mod unknown_request;
mod update;

pub(super) use dispatch::{
    Assignments, Extent, Invitation, MAX_BATCH_REPORTS, Observation, Outcome, Report, Terms,
    Verdict,
};
pub(super) use health::{Probation, agent_health};
pub(super) use pace::Pace;
pub use servers::ServerStatus;
pub(super) use summary::MAX_SUMMARY_ITEMS;
pub use summary::{Summary, Usage};
pub(super) use unknown_request::has_unknown_name;
pub(super) use update::{Effect, Update, placement};

use super::{
    error::{Error, ErrorKind, Result},
    grant::Grant,
    network::{Advertisement, Cursor},
    policy::Policy,
    spec::Json,
    work::{Phase, Work},
};
use crate::Host;
pub(super) use luthier_membership::Process;
use luthier_membership::Role;
use luthier_sched::{NodeInfo, Resources};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const VERSION: u32 = 1;
pub(super) const MAX_GREETING_BYTES: usize = 1 << 10;
pub(super) const MAX_REQUEST_BYTES: usize = 128 << 10;
pub(super) const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The longest time for which a server holds a heartbeat while the agent's runs stay the same.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time without progress after which a server closes a connection.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const MAX_BATCH_CREATIONS: usize = 128;

const MAX_SPEC_BYTES: usize = 64 << 10;
const MAX_WORK_PER_AGENT: i64 = 1024;
const MAX_LABELS: usize = 64;
/// The usual size of a stored work without its spec.
const STATUS_BYTES: u64 = 512;

#[derive(Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) version: u32,
    /// The secret of a token. An agent that has joined shows its certificate instead.
    pub(super) bearer: Option<String>,
    /// The newest position that the caller has received.
    pub(super) position: Option<String>,
    /// Whether the server may confirm the parts of a large request with empty messages.
    #[serde(default)]
    pub(super) takes_receipts: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Request {
    Create {
        name: String,
        spec: Json,
    },
    /// A server of an earlier release rejects this, whereas it would ignore the policy of a `Create`.
    CreateWithPolicy {
        name: String,
        spec: Json,
        /// The client's version of the type may know settings that the server's does not.
        policy: Box<Policy>,
    },
    /// A server of a release without kept places, leases, gangs and queues rejects this, whereas it
    /// would ignore them in a `CreateWithPolicy`. The port turns it into one.
    CreateWithFixedSettings(Creation),
    /// Returns the outcome of each, and fails if one is worth repeating.
    CreateAll(Vec<Creation>),
    Get {
        name: String,
    },
    /// Returns a page of work. An empty one is the last.
    List {
        after: String,
    },
    Delete {
        name: String,
        uid: u64,
    },
    /// A server of an earlier release rejects this, whereas it would ignore a field of `Delete`.
    DeleteUnchanged {
        name: String,
        uid: u64,
        revision: u64,
    },
    /// Ends the kept place of this number, unless it has ended.
    Relocate {
        name: String,
        uid: u64,
        place: u64,
    },
    /// Returns the work.
    Update {
        name: String,
        update: Box<Update>,
    },
    /// Returns a [`Sighting`], after a wait if the work is at the revision `seen`.
    Wait {
        name: String,
        seen: Option<u64>,
    },
    /// Returns a [`Page`], after a wait if nothing has changed.
    Watch {
        topic: Topic,
        bookmark: Option<Bookmark>,
    },
    Agents,
    RemoveAgent {
        name: String,
    },
    ReleaseAgent {
        name: String,
    },
    SetAvailability {
        name: String,
        availability: Availability,
    },
    /// Returns a [`ServerStatus`] for each server.
    Servers,
    RemoveServer {
        address: String,
    },
    MoveServer {
        from: String,
        to: String,
    },
    ConfirmRestore,
    Leader,
    Metrics,
    /// Returns a [`Summary`], from the server's cache.
    Summary {
        phase: Option<Phase>,
        after: String,
    },
    /// Returns the [`Usage`] of each agent, from the server's cache.
    Usage {
        agents: Vec<String>,
    },
    /// Returns the caller's [`Grant`].
    Rights,
    /// Returns the token.
    IssueToken {
        role: Role,
        grant: Option<Grant>,
        ttl: Duration,
    },
    RevokeToken {
        /// The whole token, or its ID.
        token: String,
    },
    Tokens,
    /// Returns the server's address and the backup's name, or `None` after a wait for its end.
    BackUp {
        /// A random number that distinguishes a repeated request from a new one.
        nonce: u64,
    },
    /// Returns the ID of the work's latest run once its agent has answered. The connection then
    /// carries a stream.
    Open {
        name: String,
        /// The ID that the latest run must have.
        run_id: Option<String>,
    },
    /// Accepts an invitation, and goes on as `Open` does.
    Answer {
        process: Process,
        ticket: u64,
    },
    /// Returns the fleet's secrets.
    JoinServer,
    /// Returns them to a server of a release with policies and updates.
    JoinServerV2,
    /// Returns them to a server on the user's store.
    JoinPluggedServer,
    Store(store::Operation),
    /// Returns an admission for a certificate request in PEM.
    JoinAgent {
        request: String,
        /// Whether the agent renews its certificate, which may then expire.
        #[serde(default)]
        renews: bool,
        /// The last certificate for the key of the request.
        former: Option<String>,
    },
    /// Returns an admission for an agent's new key.
    Renew {
        process: Process,
        request: String,
    },
    /// Renews the agent's lease. Returns its [`Assignments`], unless they have the digest `known`.
    Heartbeat {
        process: Process,
        offer: Offer,
        known: Vec<u8>,
        #[serde(default)]
        takes_deltas: bool,
    },
    /// Renews the leases of the agent's runs, from the time at which it was sent.
    RenewLeases {
        process: Process,
    },
    /// Gives the agent a range, and stores its advertisement. Returns the network's changes, if any.
    Network {
        process: Process,
        advertisement: Option<Advertisement>,
        /// The range that the agent has used so far, which a restored store may not know.
        held: Option<ipnet::IpNet>,
        cursor: Option<Cursor>,
    },
    /// Returns a verdict.
    Report {
        process: Process,
        #[serde(flatten)]
        report: Report,
    },
    /// Returns an [`Outcome`] for each report. A server of an earlier release rejects this.
    Reports {
        process: Process,
        reports: Vec<Report>,
        /// Whether the outcomes may end with a page. The agent then sends the other reports again.
        #[serde(default)]
        takes_pages: bool,
    },
}

/// One work of a [`Request::CreateAll`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Creation {
    pub(super) name: String,
    pub(super) spec: Json,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) policy: Option<Box<Policy>>,
}

impl From<Creation> for Request {
    fn from(Creation { name, spec, policy }: Creation) -> Self {
        match policy {
            Some(policy) => Self::CreateWithPolicy { name, spec, policy },
            None => Self::Create { name, spec },
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Response {
    /// The addresses of all servers, so that a caller can fail over to ones that it was not given.
    pub(super) servers: Vec<SocketAddr>,
    /// The `HOST:PORT` of those that advertise a name. Earlier callers could not decode one above.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) names: Vec<String>,
    pub(super) result: Result<Json, (ErrorKind, String)>,
    /// The server's position in the fleet's history, if the request has succeeded.
    pub(super) position: Option<String>,
    /// Whether a refused request is one that the server's release does not know. Earlier releases
    /// send nothing here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) is_unknown_request: Option<bool>,
}

impl Response {
    pub(super) fn into_result(self) -> Result<Json, Refusal> {
        self.result.map_err(|(kind, cause)| Refusal {
            is_unknown_request: self
                .is_unknown_request
                .unwrap_or_else(|| unknown_request::is_unknown_to_earlier_release(kind, &cause)),
            kind,
            cause,
        })
    }
}

/// The failure of a request, as its caller sees it.
pub(super) struct Refusal {
    pub(super) kind: ErrorKind,
    pub(super) cause: String,
    pub(super) is_unknown_request: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Sighting {
    /// The work, and the revision of its last change.
    Changed(u64, Box<Work<Json>>),
    Unchanged,
    Missing,
}

#[derive(Copy, Clone, Serialize, Deserialize)]
pub(super) enum Topic {
    Work,
    Agents,
    /// The names of the work that changes, without values. Its list is empty.
    Names,
}

impl Topic {
    pub(super) fn subject(self) -> &'static str {
        match self {
            Self::Work | Self::Names => "the work",
            Self::Agents => "the agents",
        }
    }
}

/// The point up to which a caller has read a topic.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Bookmark {
    /// The time of the store's last restore. Revisions from before it mean nothing.
    pub(super) restored_at: u64,
    pub(super) revision: u64,
    /// The last name, while the list at `revision` is incomplete.
    pub(super) listing_after: Option<String>,
}

/// A part of a list, or of the changes after it.
#[derive(Serialize, Deserialize)]
pub(super) struct Page {
    /// Whether it begins a list, which replaces all that the caller knows.
    pub(super) is_first: bool,
    /// Each item after its name, or `None` if it was removed.
    pub(super) items: Vec<(String, Option<Json>)>,
    /// The revision of each item, if they are changes of work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) revisions: Vec<u64>,
    pub(super) bookmark: Bookmark,
}

/// The capacity and labels of an agent. They are stored under its lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offer {
    cpu: i64,
    memory: i64,
    storage: i64,
    pub(super) work: i64,
    others: BTreeMap<String, i64>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) is_failing: bool,
    /// Whether the agent answers invitations. A server that cannot pass them on drops this field.
    #[serde(default)]
    pub(super) has_streams: bool,
    /// Whether the agent knows kept places, leases and gangs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    takes_terms: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) address: Option<std::net::IpAddr>,
    /// The revision of the last restore whose lost runs it has stopped. Earlier agents send none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) swept: Option<u64>,
    /// The servers' copy of the agent's availability, for the loops that read only offers.
    #[serde(default, skip_serializing_if = "Availability::is_active")]
    pub(super) availability: Availability,
}

/// Whether an agent takes new work and keeps its runs. A client [sets](super::Client::set_availability) it.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Availability {
    /// It takes new work.
    #[default]
    Active,
    /// It keeps its work, and takes no more.
    Cordoned,
    /// It takes no work, and stops all its runs at once. Their work starts elsewhere, or waits for room.
    Draining,
}

impl Availability {
    fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

impl Request {
    /// Returns whether it may be sent again after it got no response.
    pub(super) fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Store(operation) if operation.writes())
    }

    /// Estimates the bytes that a client adds to the store with it.
    pub(super) fn growth(&self) -> u64 {
        match self {
            Self::Create { spec, .. } | Self::CreateWithPolicy { spec, .. } => {
                spec.get().len() as u64 + STATUS_BYTES
            }
            Self::Update { update, .. } => update.spec.get().len() as u64 + STATUS_BYTES,
            Self::Store(store::Operation::Txn(txn)) => {
                luthier_store::Command::Txn(txn.0.clone()).growth()
            }
            _ => 0,
        }
    }

    /// Returns whether it is a client's wait for a change, which does not count as in flight.
    pub(super) fn is_held(&self) -> bool {
        matches!(
            self,
            Self::Wait { seen: Some(_), .. }
                | Self::Store(store::Operation::Follow { .. })
                | Self::Watch {
                    bookmark: Some(_),
                    ..
                }
        )
    }

    /// Returns the operation and its object, for an error.
    pub(super) fn describe(&self) -> (&'static str, &str) {
        match self {
            Self::Create { name, .. } | Self::CreateWithPolicy { name, .. } => ("create", name),
            Self::CreateWithFixedSettings(creation) => ("create", &creation.name),
            Self::Relocate { name, .. } => ("relocate", name),
            Self::Get { name } | Self::Wait { name, .. } => ("get", name),
            Self::CreateAll(_) => ("create", "the work"),
            Self::List { .. } | Self::Summary { .. } => ("list", "the work"),
            Self::Update { name, .. } => ("update", name),
            Self::Delete { name, .. } | Self::DeleteUnchanged { name, .. } => ("delete", name),
            Self::Watch {
                topic,
                bookmark: None,
            } => ("list", topic.subject()),
            Self::Watch { topic, .. } => ("watch", topic.subject()),
            Self::Agents | Self::Usage { .. } => ("list", "the agents"),
            Self::RemoveAgent { name } => ("remove", name),
            Self::ReleaseAgent { name } => ("release", name),
            Self::SetAvailability { name, .. } => ("set the availability of", name),
            Self::Servers => ("list", "the servers"),
            Self::RemoveServer { address } => ("remove", address),
            Self::MoveServer { from, .. } => ("move", from),
            Self::ConfirmRestore => ("confirm", "the restore"),
            Self::Leader => ("get", "the leader"),
            Self::Metrics => ("get", "the metrics"),
            Self::Rights => ("use", "the token"),
            Self::IssueToken { .. } => ("issue", "a token"),
            Self::RevokeToken { .. } => ("revoke", "a token"),
            Self::Tokens => ("list", "the tokens"),
            Self::BackUp { .. } => ("back up", "the fleet"),
            Self::Store(_) => ("use", "the store"),
            Self::JoinServer
            | Self::JoinServerV2
            | Self::JoinPluggedServer
            | Self::JoinAgent { .. } => ("join", "the fleet"),
            Self::Open { name, .. } => ("open a stream to", name),
            Self::Answer { .. } => ("answer", "an invitation"),
            Self::Renew { .. } => ("renew", "the certificate"),
            Self::Heartbeat { .. } => ("send", "a heartbeat"),
            Self::RenewLeases { .. } => ("renew", "the leases"),
            Self::Network { .. } => ("follow", "the network"),
            Self::Report { report, .. } => ("report on", &report.run),
            Self::Reports { .. } => ("report on", "the runs"),
        }
    }

    /// Returns an error of this request.
    pub(super) fn error(
        &self,
        kind: ErrorKind,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        let (op, subject) = self.describe();
        Error::new(kind, op, subject, source)
    }
}

impl Offer {
    pub(super) fn new(capacity: &Resources) -> Self {
        let others = capacity.others.iter();
        Self {
            cpu: capacity.cpu,
            memory: capacity.memory,
            storage: capacity.ephemeral_storage,
            work: capacity.pods,
            others: others.map(|(name, n)| (name.to_string(), *n)).collect(),
            takes_terms: true,
            ..Self::default()
        }
    }

    pub(super) fn capacity(&self) -> Resources {
        let mut capacity = Resources::new(self.cpu, self.memory)
            .with_ephemeral_storage(self.storage)
            .with_pods(self.work);
        for (name, amount) in &self.others {
            capacity = capacity.with(name.as_str(), *amount);
        }
        capacity
    }

    pub(super) fn check(&self) -> Result<()> {
        let amounts = [self.cpu, self.memory, self.storage, self.work];
        let texts = self.labels.iter().flat_map(|(key, value)| [key, value]);
        let fault = if amounts.iter().chain(self.others.values()).any(|n| *n < 0) {
            "an amount is negative".to_owned()
        } else if self.work > MAX_WORK_PER_AGENT {
            format!("an agent can take at most {MAX_WORK_PER_AGENT} units of work")
        } else if self.labels.len() + self.others.len() > MAX_LABELS {
            format!("there are more than {MAX_LABELS} labels and extended resources")
        } else if texts.chain(self.others.keys()).any(|text| text.len() > 255) {
            "a label or the name of a resource exceeds 255 bytes".to_owned()
        } else {
            return Ok(());
        };
        let subject = "the agent's capacity and labels";
        Err(Error::new(ErrorKind::Invalid, "offer", subject, fault))
    }
}

impl Host for Offer {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        let is_closed = !self.is_healthy() || !self.availability.is_active();
        // The contract of a scheduler covers room, and not the flag `unschedulable`.
        let slots = if is_closed { 0 } else { self.work };
        let mut node = node.with_allocatable(self.capacity().with_pods(slots));
        node.labels
            .insert(crate::scheduling::HOSTNAME, node.name.clone());
        if !self.takes_terms {
            node = node.with_label(crate::scheduling::EARLIER_RELEASE, "");
        }
        for (key, value) in &self.labels {
            node = node.with_label(key.as_str(), value.as_str());
        }
        node.with_unschedulable(is_closed)
    }
}

pub(super) fn check_spec(op: &'static str, name: &str, spec: &Json) -> Result<()> {
    let bytes = spec.get().len();
    if bytes <= MAX_SPEC_BYTES {
        return Ok(());
    }
    let why = format!("the spec has {bytes} bytes of JSON, and the limit is {MAX_SPEC_BYTES}");
    Err(Error::new(ErrorKind::Invalid, op, name, why))
}

pub(super) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    stream.write_all(&encode(message)?).await?;
    stream.flush().await
}

/// Reads a message of at most `limit` bytes. Memory is allocated as they arrive.
pub(super) async fn receive(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    let mut json = buffer(length, limit)?;
    if stream.take(length as u64).read_to_end(&mut json).await? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(json)
}

fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(512);
    frame.extend([0; 4]);
    serde_json::to_writer(&mut frame, message)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    Ok(frame)
}

/// Returns an empty buffer for a message of `length` bytes, unless that exceeds `limit`.
fn buffer(length: usize, limit: usize) -> io::Result<Vec<u8>> {
    if length > limit {
        let why = format!("a message has {length} bytes, and the limit is {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(Vec::with_capacity(length.min(MAX_GREETING_BYTES)))
}
