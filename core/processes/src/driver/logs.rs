//! The logs of runs. They are apart from a run's directory, because they outlast it.

use super::writes::Writes;
use crate::run_dir::create_private;
use luthier_containers::logs::LogOptions;
use luthier_env::{Cancel, Env};
use luthier_orchestrator::fleet::Stream;
use nix::sys::{stat::futimens, time::TimeSpec};
use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::PathBuf,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Take};

const MAX_ENDED_LOGS: usize = 100;
const SCAN_BYTES: u64 = 32 << 10;

/// A directory with a file for each run.
#[derive(Clone, Debug)]
pub(super) struct Logs(PathBuf);

impl Logs {
    pub(super) fn new(directory: PathBuf) -> io::Result<Self> {
        create_private(&directory)?;
        Ok(Self(directory))
    }

    pub(super) fn create(&self, id: &str) -> io::Result<File> {
        File::create(self.0.join(id))
    }

    /// Returns a part of the log. It can be followed until `ended` is triggered, if there is a run.
    pub(super) fn stream(
        &self,
        env: &Env,
        id: &str,
        options: &LogOptions,
        ended: Option<Cancel>,
    ) -> io::Result<Stream> {
        refuse_unsupported(options)?;
        let path = self.0.join(id);
        let mut file = File::open(&path)?;
        if let Some(lines) = options.tail {
            file.seek(SeekFrom::Start(start_of_tail(&file, lines)?))?;
        }
        let mut log = tokio::fs::File::from_std(file).take(options.limit.unwrap_or(u64::MAX));
        let followed = match ended {
            Some(ended) if options.follow => Some((Writes::to(env, &path)?, ended)),
            _ => None,
        };

        // After an error the stream is dropped without a shutdown, which the client sees as one.
        let (stream, mut client) = Stream::pair();
        let send = async move {
            if let Some((writes, ended)) = followed {
                follow(writes, &mut log, &mut client, ended).await?;
            }
            tokio::io::copy(&mut log, &mut client).await?;
            client.shutdown().await
        };
        env.spawn(format!("log of {id}"), send).detach();
        Ok(Stream::new(tokio::io::join(stream, tokio::io::sink())))
    }

    /// Makes the log of a run that has long been silent the last to be pruned.
    pub(super) fn mark_ended(&self, id: &str) {
        // A run may have no log, and a failure only changes the order.
        if let Ok(log) = File::open(self.0.join(id)) {
            let _ = futimens(&log, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW);
        }
    }

    /// Removes the oldest logs of the runs that have ended.
    pub(super) fn prune(&self, is_in_use: impl Fn(&OsStr) -> bool) -> io::Result<()> {
        let ids = luthier_fstree::names(&self.0)?.into_iter();
        let mut ended = Vec::from_iter(ids.filter(|id| !is_in_use(id)).map(|id| self.0.join(id)));

        // The stop of another run may remove a file meanwhile, which then sorts first.
        ended.sort_by_cached_key(|path| path.metadata().and_then(|it| it.modified()).ok());
        ended
            .iter()
            .rev()
            .skip(MAX_ENDED_LOGS)
            .try_for_each(luthier_fstree::remove)
    }
}

fn refuse_unsupported(options: &LogOptions) -> io::Result<()> {
    let (option, reason) = if options.timestamps {
        ("timestamps", "has no times")
    } else if options.since.is_some() {
        ("since", "has no times")
    } else if options.stream.is_some() {
        ("stream", "does not separate stdout from stderr")
    } else {
        return Ok(());
    };
    let why = format!("the log of a process {reason}; leave out the option `{option}`");
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// Returns the offset of the last `lines` lines. The last one need not be complete.
fn start_of_tail(file: &File, lines: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    if lines == 0 {
        return Ok(length);
    }

    // A newline in the last byte starts no line.
    let mut end = length.saturating_sub(1);
    let mut found = 0;
    while end > 0 {
        let start = end.saturating_sub(SCAN_BYTES);
        let mut block = vec![0; (end - start) as usize];
        file.read_exact_at(&mut block, start)?;
        for (index, byte) in block.iter().enumerate().rev() {
            found += u64::from(*byte == b'\n');
            if found == lines {
                return Ok(start + index as u64 + 1);
            }
        }
        end = start;
    }
    Ok(0)
}

async fn follow(
    mut writes: Writes,
    log: &mut Take<tokio::fs::File>,
    client: &mut Stream,
    until: Cancel,
) -> io::Result<()> {
    loop {
        tokio::io::copy(log, client).await?;
        if log.limit() == 0 {
            return Ok(());
        }
        luthier_env::select! {
            () = until.cancelled() => return Ok(()),
            // The client's input is discarded, so this returns only when it has left.
            _ = client.read_u8() => return Ok(()),
            written = writes.next() => written?,
        }
    }
}
