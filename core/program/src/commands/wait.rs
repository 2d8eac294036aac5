//! The command `wait`, and the waits of other commands.

use super::{
    command::{Command, parse_duration},
    failure::{Failure, Result},
    output::{note, progress, say},
};
use crate::escapes::printable;
use futures::{StreamExt, future::try_join_all};
use indicatif::ProgressBar;
use luthier_core::{Cache, Delta};
use luthier_orchestrator::fleet::{Client, ErrorKind, Spec, State, Work, kit::Phase};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::Duration,
};

/// The exit code of `timeout`.
const TIMED_OUT: u8 = 124;
/// For more names, one watch of all work is cheaper than a connection for each.
const MAX_SINGLE_WAITS: usize = 32;
/// The works whose state a timeout reports.
const MAX_EXPLAINED_WORKS: usize = 20;
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
#[group(skip)]
struct Options {
    /// The names of works
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// The condition to wait for
    #[arg(long = "for", default_value = "ended")]
    condition: Condition,
    /// Gives up after this time, such as 90s, with the exit code 124
    #[arg(long, value_parser = parse_duration)]
    timeout: Option<Duration>,
}

#[derive(Copy, Clone, PartialEq, clap::ValueEnum)]
pub(super) enum Condition {
    /// It runs with its latest spec, or has ended
    Running,
    /// It also reports that it is ready. An end counts as a failure.
    Ready,
    /// It has ended for good
    Ended,
    /// It no longer exists
    Deleted,
}

/// The end of the wait for one work.
pub(super) struct Outcome {
    name: String,
    state: String,
    exit_code: u8,
}

pub(super) fn command<W: Spec>() -> Command<W> {
    let about = "Waits for work, and exits with the code of the first that has failed";
    Command::remote(
        "wait",
        about,
        async |client: &Client<W>, options: Options| {
            until_all(client, &options.names, options.condition, options.timeout).await
        },
    )
}

/// Waits for the works, prints the state of each, and returns the command's exit code.
pub(super) async fn until_all<W: Spec>(
    client: &Client<W>,
    names: &[String],
    condition: Condition,
    timeout: Option<Duration>,
) -> Result<ExitCode> {
    let mut outcomes = vec![];
    let works = names.iter().map(|name| (name.clone(), None)).collect();
    let reached = reach_all(client, works, condition, &mut outcomes);
    let is_in_time = match timeout {
        Some(limit) => client
            .env()
            .timeout(limit, reached)
            .await
            .ok()
            .transpose()?,
        None => Some(reached.await?),
    }
    .is_some();

    outcomes.sort_by(|a, b| a.name.cmp(&b.name));
    for outcome in &outcomes {
        say(format_args!("{} {}", outcome.name, outcome.state))?;
    }
    if is_in_time {
        let mut codes = outcomes.iter().map(|outcome| outcome.exit_code);
        return Ok(codes.find(|code| *code != 0).unwrap_or(0).into());
    }

    let done = BTreeSet::from_iter(outcomes.iter().map(|outcome| &outcome.name));
    let left = Vec::from_iter(names.iter().filter(|name| !done.contains(name)));
    note(format_args!(
        "error: timed out waiting for {} of the works",
        left.len()
    ));
    let explain = async {
        for name in left.into_iter().take(MAX_EXPLAINED_WORKS) {
            if let Ok(Some(work)) = client.get(name).await {
                note(format_args!("{name} {}", state_of(&work)));
            }
        }
    };
    // The servers' silence may be what has used up the time.
    let _ = client.env().timeout(EXPLANATION_TIMEOUT, explain).await;
    Ok(TIMED_OUT.into())
}

/// Adds the outcome of each work as soon as it has one. A work has its UID if that is known.
pub(super) async fn reach_all<W: Spec>(
    client: &Client<W>,
    works: BTreeMap<String, Option<u64>>,
    condition: Condition,
    outcomes: &mut Vec<Outcome>,
) -> Result {
    let names = Vec::from_iter(works.keys().cloned());
    let waiting = RefCell::new(Waiting {
        bar: progress("waiting", works.len()),
        works,
        condition,
        outcomes,
    });
    if names.len() > MAX_SINGLE_WAITS {
        return follow_all(client, &names, &waiting).await;
    }

    let waiting = &waiting;
    let waits = names.iter().map(|name| async move {
        match client
            .until(name, |work| waiting.borrow_mut().see(work))
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if *error.kind() == ErrorKind::NotFound => waiting.borrow_mut().miss(name),
            Err(error) => Err(error.into()),
        }
    });
    try_join_all(waits).await.map(drop)
}

async fn follow_all<W: Spec>(
    client: &Client<W>,
    names: &[String],
    waiting: &RefCell<Waiting<'_>>,
) -> Result {
    let works = client.watch();
    // It starts before the first list, so that it has the last state of work that then expires.
    let mut changes = works.subscribe();
    while !waiting.borrow().works.is_empty() {
        let change = luthier_env::select! {
            error = works.ended() => return Err(error.into()),
            change = changes.next() => change,
        };
        let mut waiting = waiting.borrow_mut();
        match change {
            Some(Delta::Upsert { new, .. }) => drop(waiting.see(&new)),
            Some(Delta::Delete(old)) => waiting.miss(&old.name)?,
            Some(Delta::Synced) => {
                let mut unseen = names.iter().filter(|it| works.get(it).is_none());
                unseen.try_for_each(|name| waiting.miss(name))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// The state of the waits of one command.
struct Waiting<'a> {
    /// The works without an outcome, each with its UID once that is known.
    works: BTreeMap<String, Option<u64>>,
    condition: Condition,
    outcomes: &'a mut Vec<Outcome>,
    bar: ProgressBar,
}

impl Waiting<'_> {
    /// Returns whether the wait for `work` is over.
    fn see<W>(&mut self, work: &Work<W>) -> bool {
        let Some(uid) = self.works.get_mut(&work.name) else {
            return true;
        };
        // A loop may have used the name again.
        if *uid.get_or_insert(work.uid) != work.uid && self.condition == Condition::Deleted {
            self.conclude(&work.name, "deleted".to_owned(), 0);
            return true;
        }

        let state = state_of(work);
        self.bar
            .set_message(printable(&format!("{} {state}", work.name)));
        let is_over = self.condition.ends_wait(work);
        if is_over {
            self.conclude(&work.name, state, self.condition.exit_code(work));
        }
        is_over
    }

    /// Notes that there is no work of this name.
    fn miss(&mut self, name: &str) -> Result {
        if !self.works.contains_key(name) {
            return Ok(());
        }
        if self.condition != Condition::Deleted {
            return Err(Failure::NoSuchWork(name.to_owned()).into());
        }
        self.conclude(name, "deleted".to_owned(), 0);
        Ok(())
    }

    fn conclude(&mut self, name: &str, state: String, exit_code: u8) {
        self.works.remove(name);
        self.bar.inc(1);
        self.outcomes.push(Outcome {
            name: name.to_owned(),
            state,
            exit_code,
        });
    }
}

impl Condition {
    fn ends_wait<W>(self, work: &Work<W>) -> bool {
        let has_ended = matches!(work.state, State::Exited(_));
        let is_current = Phase::of(work) == Phase::Running && !work.is_outdated;
        match self {
            Self::Running => has_ended || is_current,
            Self::Ready => has_ended || is_current && work.is_ready(),
            Self::Ended => has_ended,
            Self::Deleted => false,
        }
    }

    fn exit_code<W>(self, work: &Work<W>) -> u8 {
        match work.state {
            State::Exited(0) => u8::from(self == Self::Ready),
            State::Exited(code) => as_exit_code(code),
            _ => 0,
        }
    }
}

/// Returns a run's exit code as a process's. One that does not fit must not wrap around to 0.
pub(super) fn as_exit_code(code: i32) -> u8 {
    u8::try_from(code).unwrap_or(u8::MAX)
}

fn state_of<W>(work: &Work<W>) -> String {
    let state = match work.state {
        State::Exited(code) if code != 0 => format!("failed with the exit code {code}"),
        _ => Phase::of(work).as_str().to_owned(),
    };
    if work.message.is_empty() {
        return state;
    }
    format!("{state}: {}", work.message)
}
