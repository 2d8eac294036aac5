//! The command `apply`.

use super::{
    command::{Command, parse_duration},
    failure::{Failure, Result},
    manifest::Manifest,
    output::{note, progress, say},
    wait::{self, Condition},
};
use crate::{api_error::ApiError, objects::Kind, site::Site};
use futures::{StreamExt, TryStreamExt, stream};
use luthier_env::{decode_text, error_chain};
use luthier_orchestrator::fleet::{self, Client, ErrorKind, Spec};
use serde_json::Value;
use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

/// The works between two steps of the progress bar.
const BATCH_WORKS: usize = 500;
const CONCURRENT_READS: usize = 8;

#[derive(clap::Args)]
#[group(skip)]
struct Options {
    /// YAML or JSON files, or - for stdin. Each document has `name` and `spec`, and an object also
    /// `kind`.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Waits for the works, as `wait` does. Without a value, it waits until they are running.
    #[arg(long, value_name = "CONDITION", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "running")]
    wait: Option<Condition>,
    /// Gives up waiting after this time, such as 90s, with the exit code 124
    #[arg(long, requires = "wait", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

/// The outcome of each item so far. It is printed last, so that a closed pipe stops no write.
#[derive(Default)]
struct Report {
    applied: Vec<String>,
    refused: Vec<String>,
}

pub(super) fn command<W: Spec>() -> Command<W> {
    let about = "Creates or updates the work and the objects that files describe";
    Command::on_site("apply", about, run)
}

async fn run<W: Spec>(site: &Site<W>, client: &Client<W>, options: Options) -> Result<ExitCode> {
    let mut manifest = Manifest::<W>::new(&site.kinds);
    for path in &options.files {
        let (name, text) = read(path)?;
        manifest.read(&name, &text);
    }
    if manifest.mistake_count > 0 {
        manifest.mistakes.iter().for_each(note);
        return Err(Failure::Mistakes(manifest.mistake_count).into());
    }

    let mut report = Report::default();
    let written = write(client, &manifest, &mut report).await;
    let printed = report.applied.iter().try_for_each(say);
    report.refused.iter().for_each(note);
    written?;
    if !report.refused.is_empty() {
        return Err(Failure::Refusals(report.refused.len()).into());
    }
    printed?;

    let Some(condition) = options.wait else {
        return Ok(ExitCode::SUCCESS);
    };
    let names = Vec::from_iter(manifest.works.into_iter().map(|(name, _)| name));
    wait::until_all(client, &names, condition, options.timeout).await
}

/// Returns the name of a file for messages, and its text.
fn read(path: &Path) -> Result<(String, String)> {
    let (name, bytes) = if path == Path::new("-") {
        let mut bytes = vec![];
        let read = io::stdin().read_to_end(&mut bytes);
        (Path::new("stdin"), read.map(|_| bytes))
    } else {
        (path, fs::read(path))
    };
    let text = bytes.and_then(|bytes| decode_text(&bytes));
    let text = text.map_err(Failure::file("read", name))?;
    Ok((name.display().to_string(), text))
}

async fn write<W: Spec>(
    client: &Client<W>,
    manifest: &Manifest<'_, W>,
    report: &mut Report,
) -> Result {
    let bar = progress("applying", manifest.objects.len() + manifest.works.len());

    // Work may refer to objects.
    for (kind, name, spec) in &manifest.objects {
        let reference = format!("{}/{name}", kind.plural);
        match put_object(client, kind, name, spec).await {
            Ok(outcome) => report.applied.push(format!("{reference} {outcome}")),
            Err(error) if error.status() == 503 => return Err(error.into()),
            Err(error) => report.refused.push(format!("{reference}: {error}")),
        }
        bar.inc(1);
    }

    for batch in manifest.works.chunks(BATCH_WORKS) {
        // A creation also succeeds if the work exists with the same spec.
        let reads = stream::iter(batch).map(|(name, _)| exists(client, name));
        let earlier: Vec<_> = reads.buffered(CONCURRENT_READS).try_collect().await?;
        let created = client.create_all(batch).await;

        let mut outage = None;
        for (((name, spec), earlier), created) in batch.iter().zip(earlier).zip(created) {
            let outcome = match created {
                Ok(()) if earlier => Ok("unchanged"),
                Ok(()) => Ok("created"),
                Err(error) if *error.kind() == ErrorKind::Exists && outage.is_none() => {
                    update(client, name, spec).await
                }
                Err(error) => Err(error),
            };
            match outcome {
                Ok(outcome) => report.applied.push(format!("{name} {outcome}")),
                Err(error) if *error.kind() == ErrorKind::Unavailable => outage = Some(error),
                Err(error) => report.refused.push(error_chain(&error)),
            }
            bar.inc(1);
        }
        // Each further item would take as long to fail.
        outage.map_or(Ok(()), Err)?;
    }
    Ok(())
}

async fn exists<W: Spec>(client: &Client<W>, name: &str) -> fleet::Result<bool> {
    match client.get(name).await {
        // The write meets the same mistake, and refuses only this work.
        Err(error) if *error.kind() == ErrorKind::Invalid => Ok(true),
        found => Ok(found?.is_some()),
    }
}

async fn update<W: Spec>(client: &Client<W>, name: &str, spec: &W) -> fleet::Result<&'static str> {
    // The status changes the revision too, which is no reason to fail.
    loop {
        let Some(seen) = client.get(name).await? else {
            return client.create(name, spec).await.map(|()| "created");
        };
        match client.update(&seen, spec).await {
            Err(error) if *error.kind() == ErrorKind::Conflict => {}
            result => return result.map(|_| "updated"),
        }
    }
}

async fn put_object<W: Spec>(
    client: &Client<W>,
    kind: &Kind,
    name: &str,
    spec: &Value,
) -> Result<&'static str, ApiError> {
    let store = client.store();
    if kind
        .put(&*store, name, spec.clone(), Some(0))
        .await?
        .is_some()
    {
        return Ok("created");
    }
    // An object that does not decode differs too. The write meets any other failure again.
    let stored = kind.get(&*store, name).await;
    if stored.is_ok_and(|object| (kind.is_same)(&object.spec, spec)) {
        return Ok("unchanged");
    }
    kind.put(&*store, name, spec.clone(), None).await?;
    Ok("updated")
}
