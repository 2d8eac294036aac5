//! One disturbance at one place, and the line of text that names it.

use super::Disturbance;
use crate::{CrashPoint, Fault, Faults, Result, process::Moment};
use serde_json::Value;
use std::{fmt, time::Duration};

/// The one status that no operator may take for an answer. An injected 404 or 409 would claim
/// something about the cluster that is not true.
const FAILURE_STATUS: u16 = 500;
/// These are well below the minute for which `settle` waits.
const LAG_OF_ONE_EVENT: Duration = Duration::from_secs(10);
const LAG_OF_ALL_EVENTS: Duration = Duration::from_secs(3);
const WATCH_GAP: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The name of a process, or for an edit the resource and name of an object.
    pub(super) subject: String,
    pub(super) action: Action,
}

/// A `number` counts from 1: among a process's writes, or among the events of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Crash { moment: Moment, number: usize },
    Fail { request: NthRequest, times: usize },
    Lose { request: NthRequest },
    Lag { resource: String, number: usize },
    LagAll { resource: String },
    Miss { resource: String, number: usize },
    Edit(Edit),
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
            Action::Edit(_) => Disturbance::SpecChange,
        }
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
        let Action::Fail { request, times } = &self.action else {
            return vec![];
        };
        let fewer = (1..*times).map(|times| Action::Fail {
            request: request.clone(),
            times,
        });
        fewer.map(|fail| Self::new(&self.subject, fail)).collect()
    }

    pub(super) fn crash_point(&self) -> Option<CrashPoint> {
        match self.action {
            Action::Crash { moment, number } => Some(CrashPoint::at(&self.subject, moment, number)),
            _ => None,
        }
    }

    /// Adds the rule that causes this step, if it is a fault of the API.
    pub(super) fn arm(&self, faults: &Faults) -> Result<Option<Fault>> {
        let on = |verb: &str, resource: &str| faults.planned(&self.subject, verb, resource);
        let fault = match &self.action {
            Action::Crash { .. } | Action::Edit(_) => return Ok(None),
            Action::Fail { request, times } => on(&request.verb, &request.resource)?
                .fail(FAILURE_STATUS)
                .after(request.number - 1)
                .times(*times),
            Action::Lose { request } => on(&request.verb, &request.resource)?
                .lose_response()
                .after(request.number - 1)
                .times(1),
            Action::Lag { resource, number } => on("watch", resource)?
                .lag_watch(LAG_OF_ONE_EVENT)
                .after(number - 1)
                .times(1),
            Action::LagAll { resource } => on("watch", resource)?.lag_watch(LAG_OF_ALL_EVENTS),
            Action::Miss { resource, number } => on("watch", resource)?
                .miss_events(WATCH_GAP)
                .after(number - 1)
                .times(1),
        };
        Ok(Some(fault))
    }
}

impl Action {
    fn parse(text: &str) -> Option<Self> {
        if let Some(pointer) = text.strip_prefix("start without ") {
            return Some(Self::Edit(Edit::new(pointer, None)));
        }
        if let Some(assignment) = text.strip_prefix("start with ") {
            let (pointer, value) = assignment.split_once(" = ")?;
            let value = serde_json::from_str(value).ok()?;
            return Some(Self::Edit(Edit::new(pointer, Some(value))));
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
            _ => return None,
        })
    }
}

impl Edit {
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
            Action::Edit(Edit { pointer, value }) => match value {
                Some(value) => write!(f, "start with {pointer} = {value}"),
                None => write!(f, "start without {pointer}"),
            },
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
