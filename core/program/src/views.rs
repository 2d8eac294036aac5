//! The JSON of work, machines and objects, in the HTTP API and in the output of commands.
//!
//! It has no enums with data, which generators of clients handle badly. The comments on the fields
//! are their descriptions in the OpenAPI document.

use crate::api_error::ErrorView;
use luthier_env::error_chain;
use luthier_orchestrator::fleet::{
    AgentStatus, Availability, MachineHealth, MachineState, ServerStatus, State, Work,
    kit::{Phase, check_name},
};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;
use std::collections::BTreeMap;

/// A unit of work with its status.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Work")]
pub(crate) struct WorkView<W> {
    name: String,
    /// The number that distinguishes it from earlier work of the same name.
    uid: u64,
    /// The revision of the last change of its spec or its status, for `If-Match`.
    revision: u64,
    spec: W,
    #[schemars(with = "PhaseSchema")]
    state: Phase,
    /// The reason why it does not run yet, has ended or cannot be stopped, or an empty string.
    message: String,
    /// The agent that it is bound to.
    agent: Option<String>,
    /// The addresses of its run, while that is running.
    addresses: Vec<String>,
    /// Whether it is running, and its detail has `"ready": true`.
    ready: bool,
    /// Whether its run has yet to apply the latest spec.
    outdated: bool,
    /// Its exit code, once it has ended for good.
    exit_code: Option<i32>,
    /// The driver's account of the run, such as its port or its result.
    detail: Value,
    /// The number of runs that agents were allowed to start.
    runs: u64,
    /// The fence of its latest run, which is above that of every earlier run, or 0 before the first.
    fence: u64,
    /// The number of restarts since the spec last changed.
    restarts: u32,
    /// The last exit after which it was restarted.
    last_exit: Option<ExitView>,
    /// The agents that have yet to stop an earlier run, or to release a place.
    unconfirmed: Vec<String>,
}

#[derive(JsonSchema)]
#[schemars(rename = "WorkState", rename_all = "lowercase")]
#[expect(dead_code, reason = "it only describes `Phase`")]
enum PhaseSchema {
    Pending,
    Starting,
    Running,
    Succeeded,
    Failed,
    Deleting,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "WorkExit")]
struct ExitView {
    code: i32,
    message: String,
    agent: String,
}

/// An agent that has joined.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Agent")]
pub(crate) struct AgentView {
    name: String,
    /// Whether it sends heartbeats.
    live: bool,
    /// `healthy`, `suspect`, `quarantined` or `lost`.
    state: &'static str,
    /// Its state, with the reason if it is not healthy.
    health: String,
    availability: AvailabilityView,
    /// The address of its machine, if it is live and has one.
    address: Option<String>,
    labels: BTreeMap<String, String>,
    /// The CPU that it offers, in thousandths of a core.
    cpu_millis: i64,
    /// The memory that it offers.
    memory_bytes: i64,
}

/// Whether an agent takes new work, only keeps its own, or moves that to others.
#[derive(Copy, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "AgentAvailability")]
pub(crate) enum AvailabilityView {
    Active,
    Cordoned,
    Draining,
}

/// A server of the fleet.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Server")]
pub(crate) struct ServerView {
    address: String,
    /// `healthy`, `suspect`, `quarantined`, `lost` or `unknown`.
    state: &'static str,
    /// Its state, with the reason if it is not healthy.
    health: String,
    /// Whether it is a voter of Raft.
    votes: bool,
    /// Whether it is the leader of Raft.
    leads: bool,
    /// Whether it schedules the work, and runs the control loops.
    schedules: bool,
}

/// An object with its name.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Object")]
pub(crate) struct ObjectView<T> {
    pub(crate) name: String,
    /// The revision of its last change, for `If-Match`.
    pub(crate) revision: u64,
    pub(crate) spec: T,
}

/// One page of a list.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}List")]
pub(crate) struct Listing<T> {
    /// The items, sorted by name.
    pub(crate) items: Vec<T>,
    /// The position of the whole list, from which a watch can start with `since`.
    pub(crate) cursor: String,
    /// The value of `after` for the next page. It is null on the last.
    pub(crate) next: Option<String>,
}

/// One line of a watch.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Event")]
pub(crate) struct Event<T> {
    #[serde(rename = "type")]
    pub(crate) kind: EventKind,
    /// The name of the item that has changed or was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The item that has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) object: Option<T>,
    /// The value of `since` with which a later watch misses nothing after this event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cursor: Option<String>,
    /// The cause of the end of the watch, or the reason why a changed item has no `object`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<ErrorView>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
#[schemars(rename = "WatchEventType")]
pub(crate) enum EventKind {
    Changed,
    Deleted,
    Bookmark,
    Error,
}

/// An item to create.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "New{T}")]
pub(crate) struct NewItem<T> {
    /// 1 to 63 lowercase letters, digits and inner hyphens.
    #[schemars(pattern(NAME_PATTERN))]
    #[serde(deserialize_with = "checked_name")]
    pub(crate) name: String,
    pub(crate) spec: T,
}

/// The next spec of an item.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "{T}Update")]
pub(crate) struct Update<T> {
    pub(crate) spec: T,
}

pub(crate) const NAME_PATTERN: &str = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";

fn checked_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    check_name(&name).map_err(|error| de::Error::custom(error_chain(&error)))?;
    Ok(name)
}

/// A function that adds a type's schema to the document, and returns a reference to it.
pub(crate) type Describe = fn(&mut SchemaGenerator) -> Schema;

/// The schemas of the bodies of one collection.
#[derive(Copy, Clone)]
pub(crate) struct Schemas {
    pub(crate) item: Describe,
    pub(crate) list: Describe,
    pub(crate) event: Describe,
    pub(crate) new: Describe,
    pub(crate) update: Describe,
}

impl Schemas {
    pub(crate) fn of<Spec: JsonSchema, Item: JsonSchema>() -> Self {
        Self {
            item: SchemaGenerator::subschema_for::<Item>,
            list: SchemaGenerator::subschema_for::<Listing<Item>>,
            event: SchemaGenerator::subschema_for::<Event<Item>>,
            new: SchemaGenerator::subschema_for::<NewItem<Spec>>,
            update: SchemaGenerator::subschema_for::<Update<Spec>>,
        }
    }
}

impl<W> From<Work<W>> for WorkView<W> {
    fn from(work: Work<W>) -> Self {
        Self {
            state: Phase::of(&work),
            ready: work.is_ready(),
            fence: work.fence(),
            addresses: match &work.state {
                State::Running(all) => all.iter().map(ToString::to_string).collect(),
                _ => vec![],
            },
            exit_code: match work.state {
                State::Exited(code) => Some(code),
                _ => None,
            },
            last_exit: work.last_exit.map(|exit| ExitView {
                code: exit.code,
                message: exit.message,
                agent: exit.agent,
            }),
            name: work.name,
            uid: work.uid,
            revision: work.revision,
            spec: work.spec,
            message: work.message,
            agent: work.agent,
            outdated: work.is_outdated,
            detail: work.detail,
            runs: work.runs,
            restarts: work.restarts,
            unconfirmed: work.unconfirmed,
        }
    }
}

impl From<AgentStatus> for AgentView {
    fn from(agent: AgentStatus) -> Self {
        let capacity = agent.capacity();
        Self {
            state: state_name(Some(agent.health())),
            health: agent.health().to_string(),
            availability: agent.availability.into(),
            address: agent.address.map(|it| it.to_string()),
            cpu_millis: capacity.cpu,
            memory_bytes: capacity.memory,
            live: agent.is_live,
            name: agent.name,
            labels: agent.labels,
        }
    }
}

impl From<Availability> for AvailabilityView {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Active => Self::Active,
            Availability::Draining => Self::Draining,
            _ => Self::Cordoned,
        }
    }
}

impl From<AvailabilityView> for Availability {
    fn from(view: AvailabilityView) -> Self {
        match view {
            AvailabilityView::Active => Self::Active,
            AvailabilityView::Cordoned => Self::Cordoned,
            AvailabilityView::Draining => Self::Draining,
        }
    }
}

impl ServerView {
    /// Describes `server`, in a fleet whose leader has the address `scheduler`.
    pub(crate) fn new(server: ServerStatus, scheduler: Option<&str>) -> Self {
        Self {
            state: state_name(server.health),
            health: (server.health).map_or("unknown".to_owned(), |it| it.to_string()),
            votes: server.votes,
            leads: server.leads,
            schedules: scheduler == Some(&server.address),
            address: server.address,
        }
    }
}

fn state_name(health: Option<MachineHealth>) -> &'static str {
    match health.map(|it| it.state) {
        Some(MachineState::Healthy) => "healthy",
        Some(MachineState::Suspect) => "suspect",
        Some(MachineState::Quarantined) => "quarantined",
        Some(MachineState::Lost) => "lost",
        _ => "unknown",
    }
}
