//! One disturbance at one place, and the line of text that names it.

use super::{
    Disturbance,
    timing::{LAG_OF_ALL_EVENTS, LAG_OF_ONE_EVENT, WATCH_GAP},
};
use crate::{CrashPoint, Fault, Faults, Result, pace::Pace, process::Moment};
use serde_json::Value;
use std::fmt;

/// The one status that no operator may take for an answer. An injected 404 or 409 would claim
/// something about the cluster that is not true.
const FAILURE_STATUS: u16 = 500;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The name of a process, or the resource and name of an object.
    pub(super) subject: String,
    pub(super) action: Action,
}

/// A `number` counts from 1: among a process's writes, or among the events of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Crash {
        moment: Moment,
        number: usize,
    },
    Fail {
        request: NthRequest,
        times: usize,
    },
    Lose {
        request: NthRequest,
    },
    Lag {
        resource: String,
        number: usize,
    },
    LagAll {
        resource: String,
    },
    Miss {
        resource: String,
        number: usize,
    },
    /// Another actor writes just before a request of a process.
    Before {
        request: NthRequest,
        intrusion: Intrusion,
    },
    Start(Start),
    /// A child is changed after the scenario, or in place of the scenario's write number `cut`.
    Drift {
        drift: Drift,
        cut: Option<usize>,
    },
    /// The processes restart, and list an owner as it was after that write of the scenario to it.
    RestartStale {
        number: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Intrusion {
    /// The request's object gets a new version.
    Touch,
    Add(Mark),
    DeleteOwner(String),
    /// The deletion waits until the reconcile has ended. Such a run serves as a reference.
    DeleteOwnerAtRest(String),
}

/// An addition of another controller to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Finalizer,
    Fields,
}

/// The way in which an object of the scenario comes to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Spec(Edit),
    Finalizer,
    /// It is created, deleted and created again, perhaps while no watch delivers events.
    Twice {
        is_unseen: bool,
    },
    /// It is left out. Such a run serves as a reference.
    Never,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Drift {
    Delete,
    Set(Edit),
    AddFields,
}

/// A request, by its position among those of a process with the same verb and resource. Names
/// would not do, since some are random.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NthRequest {
    pub(super) verb: String,
    pub(super) resource: String,
    pub(super) number: usize,
}

/// A new value for one field of an object, or its removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Edit {
    pub(super) pointer: String,
    pub(super) value: Option<Value>,
}

impl Step {
    pub(super) fn new(subject: &str, action: Action) -> Self {
        Self {
            subject: subject.to_owned(),
            action,
        }
    }

    /// Parses the text that `Display` writes.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (subject, action) = line.split_once(": ")?;
        Some(Self::new(subject, Action::parse(action)?))
    }

    pub(super) fn disturbance(&self) -> Disturbance {
        match self.action {
            Action::Crash { .. } => Disturbance::Crash,
            Action::Fail { .. } => Disturbance::FailedRequest,
            Action::Lose { .. } => Disturbance::LostResponse,
            Action::Lag { .. } | Action::LagAll { .. } => Disturbance::StaleCache,
            Action::Miss { .. } => Disturbance::MissedEvent,
            Action::Before { ref intrusion, .. } => match intrusion {
                Intrusion::Touch => Disturbance::Conflict,
                Intrusion::Add(Mark::Finalizer) => Disturbance::ForeignFinalizer,
                Intrusion::Add(Mark::Fields) => Disturbance::ForeignFields,
                Intrusion::DeleteOwner(_) | Intrusion::DeleteOwnerAtRest(_) => {
                    Disturbance::DeletedOwner
                }
            },
            Action::Start(Start::Spec(_)) => Disturbance::SpecChange,
            Action::Start(Start::Finalizer) => Disturbance::ForeignFinalizer,
            Action::Start(Start::Twice { .. }) => Disturbance::RecreatedOwner,
            Action::Start(Start::Never) => Disturbance::DeletedOwner,
            Action::Drift { ref drift, .. } => match drift {
                Drift::Delete => Disturbance::DeletedChild,
                Drift::Set(_) => Disturbance::EditedChild,
                Drift::AddFields => Disturbance::ForeignFields,
            },
            Action::RestartStale { .. } => Disturbance::StaleRestart,
        }
    }

    /// Returns the number of the scenario's write at which this step ends the scenario.
    pub(super) fn cut(&self) -> Option<usize> {
        match self.action {
            Action::Drift { cut, .. } => cut,
            _ => None,
        }
    }

    /// For the deletion of an owner, returns the steps that leave it out, and that delete it at rest.
    pub(super) fn references(&self) -> Option<[Self; 2]> {
        let Action::Before {
            request,
            intrusion: Intrusion::DeleteOwner(owner),
        } = &self.action
        else {
            return None;
        };
        let at_rest = Action::Before {
            request: request.clone(),
            intrusion: Intrusion::DeleteOwnerAtRest(owner.clone()),
        };
        Some([
            Self::new(owner, Action::Start(Start::Never)),
            Self::new(&self.subject, at_rest),
        ])
    }

    /// Returns the number of times that the step may make a correct operator wait and retry.
    pub(super) fn setbacks(&self) -> usize {
        match self.action {
            Action::Fail { times, .. } => times,
            _ => 1,
        }
    }

    /// Returns the milder forms of this step, the mildest first.
    pub(super) fn milder(&self) -> Vec<Self> {
        if self.is_unseen_recreation() {
            return vec![Self::new(
                &self.subject,
                Action::Start(Start::Twice { is_unseen: false }),
            )];
        }
        let Action::Fail { request, times } = &self.action else {
            return vec![];
        };
        let fewer = (1..*times).map(|times| Action::Fail {
            request: request.clone(),
            times,
        });
        fewer.map(|fail| Self::new(&self.subject, fail)).collect()
    }

    pub(super) fn is_unseen_recreation(&self) -> bool {
        self.action == Action::Start(Start::Twice { is_unseen: true })
    }

    pub(super) fn crash_point(&self) -> Option<CrashPoint> {
        match self.action {
            Action::Crash { moment, number } => Some(CrashPoint::at(&self.subject, moment, number)),
            _ => None,
        }
    }

    /// Adds the rule that causes this step, if it is a fault of the API.
    pub(super) fn arm(&self, faults: &Faults, pace: Pace) -> Result<Option<Fault>> {
        let on = |verb: &str, resource: &str| faults.planned(&self.subject, verb, resource);
        let fault = match &self.action {
            Action::Crash { .. }
            | Action::Before { .. }
            | Action::Start(_)
            | Action::Drift { .. }
            | Action::RestartStale { .. } => return Ok(None),
            Action::Fail { request, times } => on(&request.verb, &request.resource)?
                .fail(FAILURE_STATUS)
                .after(request.number - 1)
                .times(*times),
            Action::Lose { request } => on(&request.verb, &request.resource)?
                .lose_response()
                .after(request.number - 1)
                .times(1),
            Action::Lag { resource, number } => on("watch", resource)?
                .lag_watch(pace.shorten(LAG_OF_ONE_EVENT))
                .after(number - 1)
                .times(1),
            Action::LagAll { resource } => {
                on("watch", resource)?.lag_watch(pace.shorten(LAG_OF_ALL_EVENTS))
            }
            Action::Miss { resource, number } => on("watch", resource)?
                .miss_events(pace.shorten(WATCH_GAP))
                .after(number - 1)
                .times(1),
        };
        Ok(Some(fault))
    }
}

impl Action {
    fn parse(text: &str) -> Option<Self> {
        if let Some(pointer) = text.strip_prefix("start without ") {
            return Some(Self::Start(Start::Spec(Edit::new(pointer, None))));
        }
        if let Some(edit) = text.strip_prefix("start with ").and_then(Edit::parse) {
            return Some(Self::Start(Start::Spec(edit)));
        }

        let count = |word: &str| word.parse::<usize>().ok().filter(|count| *count > 0);
        let position = |word: &str| count(word.strip_prefix('#')?);
        let request = |verb: &str, resource: &str, number: &str| {
            Some(NthRequest {
                verb: verb.to_owned(),
                resource: resource.to_owned(),
                number: position(number)?,
            })
        };
        let words: Vec<_> = text.split(' ').collect();
        Some(match words[..] {
            ["crash", "before", "write", number] => Self::Crash {
                moment: Moment::Before,
                number: count(number)?,
            },
            ["crash", "after", "write", number] => Self::Crash {
                moment: Moment::After,
                number: count(number)?,
            },
            ["fail", verb, resource, number] => Self::Fail {
                request: request(verb, resource, number)?,
                times: 1,
            },
            ["fail", verb, resource, number, "for", times, "attempts"] => Self::Fail {
                request: request(verb, resource, number)?,
                times: count(times)?,
            },
            ["lose", "response", "to", verb, resource, number] => Self::Lose {
                request: request(verb, resource, number)?,
            },
            ["lag", "all", "events", "of", resource] => Self::LagAll {
                resource: resource.to_owned(),
            },
            ["lag", "event", number, "of", resource] => Self::Lag {
                resource: resource.to_owned(),
                number: position(number)?,
            },
            ["miss", "event", number, "of", resource] => Self::Miss {
                resource: resource.to_owned(),
                number: position(number)?,
            },
            ["start", "with", "a", "foreign", "finalizer"] => Self::Start(Start::Finalizer),
            ["delete", "and", "create", "again"] => Self::Start(Start::Twice { is_unseen: false }),
            ["delete", "and", "create", "again", "unseen"] => {
                Self::Start(Start::Twice { is_unseen: true })
            }
            ["list", "state", number, "after", "a", "restart"] => Self::RestartStale {
                number: position(number)?,
            },
            ["at", "the", "end,", ref drift @ ..] => Self::Drift {
                drift: Drift::parse(&drift.join(" "))?,
                cut: None,
            },
            ["at", "scenario", "write", number, ref drift @ ..] => Self::Drift {
                drift: Drift::parse(&drift.join(" "))?,
                cut: Some(count(number.strip_suffix(',')?)?),
            },
            [ref intrusion @ .., verb, resource, number] => Self::Before {
                request: request(verb, resource, number)?,
                intrusion: Intrusion::parse(intrusion)?,
            },
            _ => return None,
        })
    }
}

impl Intrusion {
    fn parse(words: &[&str]) -> Option<Self> {
        Some(match words {
            ["conflict", "with"] => Self::Touch,
            ["add", "a", "foreign", "finalizer", "before"] => Self::Add(Mark::Finalizer),
            ["add", "foreign", "fields", "before"] => Self::Add(Mark::Fields),
            ["delete", resource, path, "before"] => Self::DeleteOwner(format!("{resource} {path}")),
            _ => return None,
        })
    }
}

impl Drift {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "delete it" => Some(Self::Delete),
            "add foreign fields" => Some(Self::AddFields),
            _ => Edit::parse(text.strip_prefix("set ")?).map(Self::Set),
        }
    }
}

impl Edit {
    fn parse(assignment: &str) -> Option<Self> {
        let (pointer, value) = assignment.split_once(" = ")?;
        Some(Self::new(pointer, Some(serde_json::from_str(value).ok()?)))
    }

    pub(super) fn new(pointer: &str, value: Option<Value>) -> Self {
        Self {
            pointer: pointer.to_owned(),
            value,
        }
    }

    /// Changes `object`. Returns `None` if it lacks the field's parent, or the field to remove.
    pub(super) fn apply(&self, object: &mut Value) -> Option<()> {
        let (parent, key) = self.pointer.rsplit_once('/')?;
        let key = key.replace("~1", "/").replace("~0", "~");
        match (object.pointer_mut(parent)?, self.value.clone()) {
            (Value::Object(fields), Some(value)) => drop(fields.insert(key, value)),
            (Value::Object(fields), None) => drop(fields.remove(&key)?),
            (Value::Array(items), Some(value)) if key == "-" => items.push(value),
            (Value::Array(items), value) => {
                let index = key.parse::<usize>().ok().filter(|i| *i < items.len())?;
                match value {
                    Some(value) => items[index] = value,
                    None => drop(items.remove(index)),
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.subject)?;
        match &self.action {
            Action::Crash { moment, number } => match moment {
                Moment::Before => write!(f, "crash before write {number}"),
                Moment::After => write!(f, "crash after write {number}"),
            },
            Action::Fail { request, times: 1 } => write!(f, "fail {request}"),
            Action::Fail { request, times } => write!(f, "fail {request} for {times} attempts"),
            Action::Lose { request } => write!(f, "lose response to {request}"),
            Action::Lag { resource, number } => write!(f, "lag event #{number} of {resource}"),
            Action::LagAll { resource } => write!(f, "lag all events of {resource}"),
            Action::Miss { resource, number } => write!(f, "miss event #{number} of {resource}"),
            Action::Before { request, intrusion } => match intrusion {
                Intrusion::Touch => write!(f, "conflict with {request}"),
                Intrusion::Add(mark) => write!(f, "add {mark} before {request}"),
                Intrusion::DeleteOwner(owner) => write!(f, "delete {owner} before {request}"),
                Intrusion::DeleteOwnerAtRest(owner) => write!(f, "delete {owner} after {request}"),
            },
            Action::Drift { drift, cut } => match cut {
                Some(number) => write!(f, "at scenario write {number}, {drift}"),
                None => write!(f, "at the end, {drift}"),
            },
            Action::RestartStale { number } => write!(f, "list state #{number} after a restart"),
            Action::Start(Start::Finalizer) => write!(f, "start with {}", Mark::Finalizer),
            Action::Start(Start::Twice { is_unseen: false }) => {
                write!(f, "delete and create again")
            }
            Action::Start(Start::Twice { is_unseen: true }) => {
                write!(f, "delete and create again unseen")
            }
            Action::Start(Start::Never) => write!(f, "leave out"),
            Action::Start(Start::Spec(Edit { pointer, value })) => match value {
                Some(value) => write!(f, "start with {pointer} = {value}"),
                None => write!(f, "start without {pointer}"),
            },
        }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Finalizer => "a foreign finalizer",
            Self::Fields => "foreign fields",
        })
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delete => write!(f, "delete it"),
            Self::AddFields => write!(f, "add {}", Mark::Fields),
            Self::Set(edit) => write!(
                f,
                "set {} = {}",
                edit.pointer,
                edit.value.as_ref().unwrap_or(&Value::Null)
            ),
        }
    }
}

impl fmt::Display for NthRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} #{}", self.verb, self.resource, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_read_back_from_its_line() {
        for line in [
            "op: crash before write 1",
            "my op: crash after write 8",
            "op: fail patch sites.example.com/status #2",
            "op: fail get pods #2 for 3 attempts",
            "op: lose response to create pods #1",
            "op: lag event #3 of pods",
            "op: lag all events of pods",
            "op: miss event #3 of pods",
            "op: conflict with update pods #2",
            "op: add a foreign finalizer before patch pods #1",
            "op: add foreign fields before patch pods #1",
            "op: delete sites.example.com default/shop before create pods #1",
            "sites.example.com default/shop: start with a foreign finalizer",
            "sites.example.com default/shop: delete and create again",
            "sites.example.com default/shop: delete and create again unseen",
            "sites.example.com default/shop: list state #2 after a restart",
            "pods default/web-*: at the end, delete it",
            "pods default/web: at the end, add foreign fields",
            r#"configmaps default/a: at scenario write 3, set /data/a = "b  c""#,
            r#"sites.example.com default/shop: start with /spec/env = {"a":"b: c = d"}"#,
            "sites.example.com default/shop: start without /spec/hosts/0",
        ] {
            assert_eq!(Step::parse(line).unwrap().to_string(), line);
        }
        for line in [
            "",
            "op: crash",
            "op: fail get pods #0",
            "a: start with /b = c",
        ] {
            assert_eq!(Step::parse(line), None, "{line}");
        }
    }
}
