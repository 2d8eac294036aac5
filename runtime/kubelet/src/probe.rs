//! Probes: what each is for, when it runs, and when its word changes.

use crate::{
    actions::Probed,
    agent::Agent,
    check::{self, Refused, refused},
    members::Member,
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use luthier_env::Mono;
use luthier_runtime::{ContainerId, ErrorKind};
use std::{fmt, time::Duration};

/// The three questions.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Question {
    /// Has it started? The others wait for it.
    Startup,
    /// Is it alive? If not, it is replaced.
    Liveness,
    /// Can it serve? If not, services leave it out.
    Readiness,
}

impl Question {
    pub(crate) const ALL: [Self; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    pub(crate) fn of(self, c: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => c.startup_probe.as_ref(),
            Self::Liveness => c.liveness_probe.as_ref(),
            Self::Readiness => c.readiness_probe.as_ref(),
        }
    }

    pub(crate) fn answer(self, probed: &mut Probed) -> &mut Option<bool> {
        match self {
            Self::Startup => &mut probed.startup,
            Self::Liveness => &mut probed.liveness,
            Self::Readiness => &mut probed.readiness,
        }
    }

    /// Whether it is to be asked now. A failed startup or liveness probe rests: the container is about to be replaced.
    pub(crate) fn is_asked(self, c: &Container, mut probed: Probed, ending: bool) -> bool {
        let started = c.startup_probe.is_none() || probed.startup == Some(true);
        let answer = *self.answer(&mut probed);
        self.of(c).is_some()
            && match self {
                Self::Startup => answer.is_none() && !ending,
                Self::Liveness => started && answer != Some(false) && !ending,
                Self::Readiness => started,
            }
    }
}

impl fmt::Display for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Where a probe of one container stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Asking {
    /// When it is asked next.
    pub(crate) next: Mono,
    /// The last answer, and how often it came in a row.
    run: (bool, u32),
}

impl Asking {
    /// The first question comes after the initial delay, counted from the container's start.
    pub(crate) fn new(probe: &Probe, started: Mono) -> Self {
        Self {
            next: started + seconds(probe.initial_delay_seconds, 0),
            run: (false, 0),
        }
    }

    /// Takes an answer in; `Some` when the probe's word becomes this, after enough equal answers.
    pub(crate) fn answered(&mut self, probe: &Probe, ok: bool, now: Mono) -> Option<bool> {
        self.next = now + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
        self.run = match self.run {
            (same, n) if same == ok => (ok, n.saturating_add(1)),
            _ => (ok, 1),
        };
        let enough = if ok {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        (self.run.1 >= enough.max(1) as u32).then_some(ok)
    }

    /// Nothing was learned: ask again after the period.
    pub(crate) fn unanswered(&mut self, probe: &Probe, now: Mono) {
        self.next = now + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
    }
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.map_or(default, |v| v.max(0) as u64))
}

/// Asks once. `None` when the question could not be put, which says nothing about the container.
pub(crate) async fn ask(
    agent: &Agent,
    pod: &Pod,
    member: &Member<'_>,
    id: &ContainerId,
    probe: &Probe,
) -> Option<Result<(), Refused>> {
    let limit = seconds(probe.timeout_seconds, 1).max(Duration::from_secs(1));
    if let Some(exec) = &probe.exec {
        let command = exec.command.clone().unwrap_or_default();
        return match agent.runtime.exec_sync(id, &command, limit).await {
            Ok(out) if out.code == 0 => Some(Ok(())),
            Ok(out) => {
                let said = [out.stdout, out.stderr].concat();
                let said = String::from_utf8_lossy(&said[..said.len().min(1024)]).into_owned();
                Some(Err(refused(said)))
            }
            Err(e) if e.kind == ErrorKind::Timeout => {
                Some(Err(refused(format!("command timed out after {limit:?}"))))
            }
            Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => Some(Err(refused(e))),
            Err(_) => None,
        };
    }
    let c = &member.container;
    let origin = check::Origin::of(agent, pod).await.ok()?;
    if let Some(get) = &probe.http_get {
        let status = check::http(&origin, c, get, check::Purpose::Probe, limit).await;
        return Some(status.and_then(|status| match status {
            200..300 => Ok(()),
            300..400 => {
                let note = format!("Probe terminated redirects with statuscode: {status}");
                agent.say_of(pod, member, true, "ProbeWarning", note);
                Ok(())
            }
            _ => Err(refused(format!(
                "HTTP probe failed with statuscode: {status}"
            ))),
        }));
    }
    if let Some(at) = &probe.tcp_socket {
        return Some(check::tcp(&origin, c, at, limit).await);
    }
    if let Some(at) = &probe.grpc {
        return Some(check::grpc(&origin, at, limit).await);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn at(s: u64) -> Mono {
        Mono(Duration::from_secs(s))
    }

    #[test]
    fn a_word_changes_after_enough_equal_answers() {
        let probe: Probe = from_value(json!({
            "initialDelaySeconds": 5, "periodSeconds": 2, "failureThreshold": 3, "successThreshold": 2
        }))
        .unwrap();
        let mut asking = Asking::new(&probe, at(10));
        assert_eq!(asking.next, at(15));
        let answers = "-++--+---+-++";
        let words: String = answers
            .chars()
            .map(|c| match asking.answered(&probe, c == '+', at(20)) {
                Some(true) => '+',
                Some(false) => '-',
                None => '.',
            })
            .collect();
        assert_eq!(words, "..+.....-...+");
        assert_eq!(asking.next, at(22));
    }

    #[test]
    fn who_is_asked_depends_on_the_others() {
        let c: Container = from_value(json!({
            "name": "c", "startupProbe": {}, "livenessProbe": {}, "readinessProbe": {}
        }))
        .unwrap();
        let asked = |startup, liveness, readiness, ending| {
            let probed = Probed {
                startup,
                liveness,
                readiness,
            };
            let all = Question::ALL.into_iter();
            all.filter(|q| q.is_asked(&c, probed, ending))
                .map(|q| q.to_string().remove(0))
                .collect::<String>()
        };
        let (yes, no) = (Some(true), Some(false));
        assert_eq!(asked(None, None, None, false), "S");
        assert_eq!(asked(no, None, None, false), "");
        assert_eq!(asked(yes, None, None, false), "LR");
        assert_eq!(asked(yes, no, yes, false), "R");
        assert_eq!(asked(yes, yes, yes, true), "R");
    }
}
