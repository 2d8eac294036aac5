//! Prints jobs, their logs and their results.

use crate::Result;
use luthier::fleet::{
    Client, ErrorKind, State, Stream, Work,
    program::{Table, printable},
};
use luthier_example_job_pool::{Job, LogRequest};
use std::{
    io::{self, Write},
    process::ExitCode,
};

pub(crate) async fn list(client: &Client<Job>) -> Result {
    let jobs = client.list().await?;
    let mut table = Table::new(["JOB", "PRIORITY", "STATE", "AGENT", "ATTEMPTS", "RESULT"]);
    for job in jobs {
        let state = match job.state {
            _ if job.is_deleting => "stopping".to_owned(),
            State::Pending => "waiting".to_owned(),
            State::Exited(0) => "done".to_owned(),
            State::Exited(code) => format!("failed ({code})"),
            _ => "running".to_owned(),
        };
        let result = job.detail.as_str().unwrap_or(&job.message);
        table.push([
            job.name.as_str(),
            &job.spec.priority.to_string(),
            &state,
            job.agent.as_deref().unwrap_or("-"),
            &job.runs.to_string(),
            result.lines().next().unwrap_or_default(),
        ]);
    }
    Ok(table.print()?)
}

/// Prints what the latest attempt has written so far.
pub(crate) async fn log(client: &Client<Job>, name: &str) -> Result {
    let request = serde_json::to_value(LogRequest { follow: false })?;
    print_log(client.open(name, request).await?).await
}

/// Prints the log of each attempt while it is written, until the job has ended.
///
/// Only the latest attempt can be opened, so one that is overtaken before that is named as missed.
pub(crate) async fn follow(client: &Client<Job>, name: &str) -> Result {
    let request = serde_json::to_value(LogRequest { follow: true })?;
    let mut job = client.until(name, |_| true).await?;
    let uid = job.uid;
    let mut next_attempt = job.runs.max(1);
    let mut printed: Option<String> = None;
    loop {
        let is_new = |job: &Work<Job>| has_log(job) && job.run_id() != printed;
        job = client
            .until(name, |job| job.uid != uid || is_new(job) || has_ended(job))
            .await?;
        if job.uid != uid {
            return Err(format!("the job {name} was deleted").into());
        }
        if !is_new(&job) {
            return Ok(());
        }

        (next_attempt..job.runs).for_each(report_missed);
        match client.open_run(&job, request.clone()).await {
            Ok(log) => print_log(log).await?,
            Err(error) if *error.kind() == ErrorKind::NotFound => report_missed(job.runs),
            Err(error) => return Err(error.into()),
        }
        next_attempt = job.runs + 1;
        printed = job.run_id();
    }
}

/// Waits for a job, prints its result, and returns its exit code.
pub(crate) async fn result(client: &Client<Job>, name: &str) -> Result<ExitCode> {
    let job = client.until(name, has_ended).await?;
    if let Some(result) = job.detail.as_str() {
        writeln!(io::stdout(), "{result}")?;
    }
    if !job.message.is_empty() {
        eprintln!("{}", printable(&job.message));
    }
    match job.state {
        State::Exited(code) => Ok(u8::try_from(code)?.into()),
        _ => Ok(ExitCode::FAILURE),
    }
}

/// Returns whether a job has ended for good. One that will be retried is never shown as exited.
pub(crate) fn has_ended(job: &Work<Job>) -> bool {
    matches!(job.state, State::Exited(_))
}

/// Returns whether the latest run has got far enough to have a log.
fn has_log(job: &Work<Job>) -> bool {
    job.run_id()
        .is_some_and(|id| match (&job.state, &job.last_exit) {
            (State::Running(_) | State::Exited(_), _) => true,
            (State::Pending, Some(exit)) => id.ends_with(&format!("-{}", exit.run)),
            _ => false,
        })
}

fn report_missed(attempt: u64) {
    eprintln!("[the log of attempt {attempt} is no longer available]");
}

async fn print_log(mut log: Stream) -> Result {
    tokio::io::copy(&mut log, &mut tokio::io::stdout()).await?;
    Ok(())
}
