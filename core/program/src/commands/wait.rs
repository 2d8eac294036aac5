//! The command `wait`, and the waits of other commands.

use super::{
    command::{Command, parse_duration},
    failure::Result,
    output::{note, printable, progress, say},
};
use futures::{StreamExt, stream};
use luthier_orchestrator::fleet::{Client, ErrorKind, Spec, State, Work, kit::Phase};
use std::{collections::BTreeSet, process::ExitCode, time::Duration};

/// The exit code of `timeout`.
const TIMED_OUT: u8 = 124;
/// With more, the client would follow the names of all work.
const CONCURRENT_WAITS: usize = 32;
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
    let reached = reach_all(client, names, condition, &mut outcomes);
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

/// Adds the outcome of each work as soon as it has one.
pub(super) async fn reach_all<W: Spec>(
    client: &Client<W>,
    names: &[String],
    condition: Condition,
    outcomes: &mut Vec<Outcome>,
) -> Result {
    let bar = progress("waiting", names.len());
    let holds = |work: &Work<W>| {
        bar.set_message(printable(&format!("{} {}", work.name, state_of(work))));
        condition.ends_wait(work)
    };
    let waits =
        stream::iter(names).map(|name| async move { (name, client.until(name, holds).await) });
    let mut waits = waits.buffer_unordered(CONCURRENT_WAITS);

    while let Some((name, result)) = waits.next().await {
        let (state, exit_code) = match result {
            Ok(work) => (state_of(&work), condition.exit_code(&work)),
            Err(error)
                if *error.kind() == ErrorKind::NotFound && condition == Condition::Deleted =>
            {
                ("deleted".to_owned(), 0)
            }
            Err(error) => return Err(error.into()),
        };
        outcomes.push(Outcome {
            name: name.clone(),
            state,
            exit_code,
        });
        bar.inc(1);
    }
    Ok(())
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
