//! The demonstration: running and waiting jobs survive the death of the leader.

use crate::{Result, local_pool::LocalPool, output};
use luthier::fleet::{Env, State};
use luthier_example_job_pool::Job;
use std::io::{self, Write};
use tokio::signal::unix::{SignalKind, signal};

// Each script gets the pool's directory as `$0`.

/// Counts until the leader is dead, and then some more.
const COUNT: &str = r#"
    step() { n=$((n + 1)); echo "step $n"; sleep 1; }
    while [ -e "$0/leader-lives" ]; do step; done
    step; step; step
    echo "counted to $n" >"$JOB_RESULT""#;
const TELL_TIME: &str = r#"date '+started at %T' >"$JOB_RESULT"; sleep 1"#;
const FAIL_ONCE: &str = r#"
    if mkdir "$0/tried" 2>/dev/null; then echo "first attempt: failing"; exit 1; fi
    echo "second attempt: fine"; echo 42 >"$JOB_RESULT""#;

pub(crate) async fn run(env: &Env) -> Result {
    // The handlers must exist before anything that needs cleaning up.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;

    let mut pool = LocalPool::new()?;
    let result = luthier::env::select! {
        _ = interrupt.recv() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
        _ = hangup.recv() => Err("the terminal was closed".into()),
        result = show(env, &mut pool) => result,
    };
    pool.remove(env).await?;
    result
}

async fn show(env: &Env, pool: &mut LocalPool) -> Result {
    let directory = pool.directory().display().to_string();
    let script = |text: &str| {
        let mut job = Job::shell(text);
        job.command.push(directory.clone());
        job
    };
    let leader_lives = pool.directory().join("leader-lives");
    std::fs::write(&leader_lives, "")?;

    announce(&format!(
        "Starting three servers and two agents, with their logs in {directory}"
    ))?;
    let client = pool.start(env).await?;

    announce("Two jobs fill the pool, and three more wait")?;
    for name in ["count-1", "count-2"] {
        client.create(name, &script(COUNT)).await?;
        client
            .until(name, |job| {
                !matches!(job.state, State::Pending | State::Starting)
            })
            .await?;
    }
    for (name, priority) in [("routine-1", 0), ("routine-2", 0), ("urgent", 9)] {
        let job = Job {
            priority,
            ..script(TELL_TIME)
        };
        client.create(name, &job).await?;
    }
    output::list(&client).await?;

    let leader = client.leader().await?.ok_or("no server leads")?;
    announce(&format!(
        "Killing the leader, {leader}, and following count-1"
    ))?;
    pool.kill_server(&leader).await?;
    std::fs::remove_file(leader_lives)?;
    output::follow(&client, "count-1").await?;

    announce("Following a new job, which needs a new leader and a retry")?;
    let flaky = Job {
        retries: 2,
        ..script(FAIL_ONCE)
    };
    client.create("flaky", &flaky).await?;
    output::follow(&client, "flaky").await?;

    for job in client.list().await? {
        client.until(&job.name, output::has_ended).await?;
    }
    announce("All jobs have ended")?;
    output::list(&client).await
}

/// Prints a heading. On a closed pipe, `println!` would panic and skip the cleanup.
fn announce(text: &str) -> io::Result<()> {
    writeln!(io::stdout(), "\n== {text}")
}
