//! Prints jobs, their logs and their results.

use crate::Result;
use luthier_example_job_pool::{Job, LogRequest};
use luthier_orchestrator::fleet::{Client, State, Work};
use std::{
    io::{self, Write},
    process::ExitCode,
};

pub(crate) async fn list(client: &Client<Job>) -> Result {
    let jobs = client.list().await?;
    print_row(["JOB", "PRIORITY", "STATE", "AGENT", "ATTEMPTS", "RESULT"])?;
    for job in jobs {
        let state = match job.state {
            _ if job.is_deleting => "stopping".to_owned(),
            State::Pending => "waiting".to_owned(),
            State::Exited(0) => "done".to_owned(),
            State::Exited(code) => format!("failed ({code})"),
            _ => "running".to_owned(),
        };
        let result = job.detail.as_str().unwrap_or(&job.message);
        print_row([
            &job.name,
            &job.spec.priority.to_string(),
            &state,
            job.agent.as_deref().unwrap_or("-"),
            &job.runs.to_string(),
            result.lines().next().unwrap_or_default(),
        ])?;
    }
    Ok(())
}

/// Prints what the latest attempt has written so far.
pub(crate) async fn log(client: &Client<Job>, name: &str) -> Result {
    print_log(client, name, LogRequest { follow: false }).await
}

/// Prints the log of each attempt while it is written, until the job has ended.
pub(crate) async fn follow(client: &Client<Job>, name: &str) -> Result {
    let mut printed = 0;
    loop {
        let job = client.until(name, |job| {
            latest_logged_run(job) > printed || has_ended(job)
        });
        let run = latest_logged_run(&job.await?);
        if run <= printed {
            return Ok(());
        }
        print_log(client, name, LogRequest { follow: true }).await?;
        printed = run;
    }
}

/// Waits for a job, prints its result, and returns its exit code.
pub(crate) async fn result(client: &Client<Job>, name: &str) -> Result<ExitCode> {
    let job = client.until(name, has_ended).await?;
    if let Some(result) = job.detail.as_str() {
        writeln!(io::stdout(), "{result}")?;
    }
    if !job.message.is_empty() {
        eprintln!("{}", job.message);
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

/// Returns the number of the latest run, or 0 if there is no log to read yet.
fn latest_logged_run(job: &Work<Job>) -> u64 {
    match (&job.state, &job.last_exit) {
        (State::Running(_) | State::Exited(_), _) => job.runs,
        (State::Pending, Some(exit)) if exit.run == job.runs => job.runs,
        _ => 0,
    }
}

async fn print_log(client: &Client<Job>, name: &str, request: LogRequest) -> Result {
    let mut log = client.open(name, serde_json::to_value(request)?).await?;
    tokio::io::copy(&mut log, &mut tokio::io::stdout()).await?;
    Ok(())
}

fn print_row(cells: [&str; 6]) -> io::Result<()> {
    let row = cells.map(|cell| format!("{cell:<12}")).join(" ");
    writeln!(io::stdout(), "{}", row.trim_end())
}
