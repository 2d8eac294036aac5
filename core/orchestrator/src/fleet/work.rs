//! Work as its author describes it, and as a client sees it.

use super::{names::RunId, policy::Policy, service::Service};
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::net::IpAddr;

pub(super) const MAX_MESSAGE_BYTES: usize = 1024;

/// The description of one unit of work, such as a container or a virtual machine.
///
/// It is stored as JSON, so a later version of the type must still decode the earlier ones. An
/// earlier version leaves the JSON unchanged, but acts only on the fields that it knows.
///
/// Servers call its methods often, so they must return quickly and must not block.
pub trait Spec: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Adds the work's requests, priority and constraints to `pod`, which has its name.
    ///
    /// Under the default scheduler, each requirement is in force, or the work waits with the reason
    /// in its [`message`](Work::message). Every agent has its name as the label
    /// `kubernetes.io/hostname`, and the empty namespace is the same as `default`.
    fn describe(&self, pod: PodInfo) -> PodInfo;

    /// Returns the service that the work is a member of while it is ready. By default there is none.
    fn service(&self) -> Option<Service> {
        None
    }

    /// Returns whether two runs of the work must never overlap. The default is `false`.
    ///
    /// Other work starts elsewhere as soon as its agent is lost. Exclusive work waits until that
    /// agent has returned, or is [removed](super::Client::remove_agent), unless it has a
    /// [lease](Policy::with_lease).
    fn is_exclusive(&self) -> bool {
        false
    }

    /// Returns the rules for the work's restarts, deadline and expiry. By default there are none.
    ///
    /// They are stored with the work. A later version of this method can add settings to existing
    /// work when a run begins or exits, but only an [update](super::Client::update) changes one.
    /// A kept place, a lease, a gang and a queue only apply to work that is created with them.
    fn policy(&self) -> Policy {
        Policy::new()
    }
}

/// The state of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum State {
    /// The run does not exist yet.
    #[default]
    Pending,
    /// The run is being set up. The agent repeats [`start`](super::Driver::start) in this state.
    Starting,
    /// The run is alive, and has these addresses.
    Running(Vec<IpAddr>),
    /// The run has ended with this exit code.
    Exited(i32),
}

/// The state of a work in one word, as metrics, tables and the HTTP API name it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It has no run yet.
    Pending,
    /// Its run is being set up.
    Starting,
    /// Its run is alive.
    Running,
    /// It has ended with the exit code 0.
    Succeeded,
    /// It has ended with another exit code.
    Failed,
    /// It was deleted, and a run has yet to stop.
    Deleting,
}

impl Phase {
    /// All phases, in the order of their declaration.
    pub const ALL: [Self; 6] = [
        Self::Pending,
        Self::Starting,
        Self::Running,
        Self::Succeeded,
        Self::Failed,
        Self::Deleting,
    ];

    /// Returns the phase of `work`.
    pub fn of<W>(work: &Work<W>) -> Self {
        Self::new(&work.state, work.is_deleting)
    }

    pub(super) fn new(state: &State, is_deleting: bool) -> Self {
        match state {
            _ if is_deleting => Self::Deleting,
            State::Pending => Self::Pending,
            State::Starting => Self::Starting,
            State::Running(_) => Self::Running,
            State::Exited(0) => Self::Succeeded,
            State::Exited(_) => Self::Failed,
        }
    }

    /// Returns its name in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Deleting => "deleting",
        }
    }
}

/// A unit of work with its status.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Work<W> {
    /// The name, which is unique in the fleet.
    pub name: String,
    /// The number that distinguishes it from earlier work of the same name.
    pub uid: u64,
    /// The store's revision of the last change of its spec or its status. It is 0 from a server of
    /// a release without updates.
    #[serde(default)]
    pub revision: u64,
    /// The description that it was created or last [updated](super::Client::update) with.
    pub spec: W,
    /// The agent that it is bound to.
    pub agent: Option<String>,
    /// The last reported state of its run on that agent.
    pub state: State,
    /// The reason why it does not run yet, has ended or cannot be stopped, or an empty string.
    pub message: String,
    /// The driver's [account](super::Driver::detail) of the current run, such as its readiness or its
    /// result. It is null unless the run is running or has exited.
    #[serde(default, skip_serializing_if = "serde_json::Value::is_null")]
    pub detail: serde_json::Value,
    /// The number of runs that agents were allowed to start.
    pub runs: u64,
    /// The number in the ID of the latest run, if a restore has made it differ from `runs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) run_number: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) fence: u64,
    /// The number of its kept place, while it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) place: Option<u64>,
    /// The agents that have yet to [stop](super::Driver::stop) a run that has exited or was given up,
    /// or to [release](super::Driver::release) a place.
    pub unconfirmed: Vec<String>,
    /// Whether it was deleted. It disappears once no run is unconfirmed.
    pub is_deleting: bool,
    /// Whether the state and the detail are those of a run that has not applied the latest spec.
    /// After a restore it is also set until the agent has reported on the run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// The number of [restarts](Policy::with_restart) since the spec last changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restarts: u32,
    /// The last exit after which it was restarted, or that was blamed on its agent. A final exit is
    /// its state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<Exit>,
}

/// An exit after which the work was queued again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Exit {
    /// The exit code.
    pub code: i32,
    /// The driver's [reason](super::Driver::exit_message), or an empty string.
    pub message: String,
    /// The agent that had the run.
    pub agent: String,
    /// The number at the end of the run's ID.
    pub run: u64,
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl<W> Work<W> {
    /// Returns the ID that its latest run has in the agent's driver, or `None` before the first. The
    /// ID lacks the [scope](super::Grant) of the token that has read the work, as the name does.
    pub fn run_id(&self) -> Option<String> {
        let id = RunId {
            name: &self.name,
            uid: self.uid,
            run: self.run_number.unwrap_or(self.runs),
        };
        (self.runs > 0).then(|| id.to_string())
    }

    /// Returns the fence of its latest run, which its driver has as [`Run::fence`](super::Run::fence).
    ///
    /// It is above the fence of every run that had begun when this one got its agent, and of every
    /// earlier run under its name, also before a [restore](super::Server::restore). So storage that
    /// refuses a lower fence than the highest that it has seen refuses a replaced run.
    ///
    /// On a [store of your own](super::ServerBuilder::with_store), that assumes that a server notices
    /// each restore, so keep the directory of the last one that ran.
    ///
    /// It is 0 before the first run, and for a run that a server of a release without fences has
    /// recorded.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns whether it holds a [kept place](Policy::with_kept_place), as it does from its first run.
    pub fn has_kept_place(&self) -> bool {
        self.place.is_some()
    }

    /// Returns whether it is running, and its [`detail`](Self::detail) has `"ready": true`, as
    /// [`Containers`](super::Containers) reports while the probes pass.
    ///
    /// While its agent is [lost](super::AgentStatus::is_live), the servers show `"ready": false`.
    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Running(_)) && self.detail["ready"] == true
    }
}

/// Returns as much of `text` as a work's message holds.
pub(super) fn bounded_message(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned()
}
