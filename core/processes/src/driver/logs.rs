//! The logs of runs. They are apart from a run's directory, because they outlast it.

use super::writes::Writes;
use crate::run_dir::create_private;
use luthier_containers::logs::LogOptions;
use luthier_env::{Cancel, Env, lock};
use luthier_orchestrator::fleet::Stream;
use nix::sys::{stat::futimens, time::TimeSpec};
use std::{
    collections::VecDeque,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{Arc, Mutex},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Take};

const MAX_ENDED_LOGS: usize = 100;
const SCAN_BYTES: u64 = 32 << 10;

/// A directory with a file for each run.
#[derive(Clone, Debug)]
pub(super) struct Logs {
    directory: PathBuf,
    /// The runs that have ended and still have a log, the oldest first.
    ended: Arc<Mutex<VecDeque<OsString>>>,
}

impl Logs {
    /// Opens the directory. A log that `is_in_use` rejects is one of a run that has ended.
    pub(super) fn new(directory: PathBuf, is_in_use: impl Fn(&OsStr) -> bool) -> io::Result<Self> {
        create_private(&directory)?;
        let mut ended = Vec::from_iter(luthier_fstree::names(&directory)?);
        ended.retain(|id| !is_in_use(id));
        ended.sort_by_cached_key(|id| {
            directory
                .join(id)
                .metadata()
                .and_then(|it| it.modified())
                .ok()
        });
        Ok(Self {
            directory,
            ended: Arc::new(Mutex::new(ended.into())),
        })
    }

    pub(super) fn create(&self, id: &str) -> io::Result<File> {
        // A start that has failed is repeated under the same ID.
        lock(&self.ended).retain(|other| other != id);
        File::create(self.directory.join(id))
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
        let path = self.directory.join(id);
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

    /// Records that a run has ended, and removes the oldest logs of such runs.
    pub(super) fn retire(&self, id: &str) -> io::Result<()> {
        // The next start of the agent takes the order from this time. A failure only changes that.
        match File::open(self.directory.join(id)) {
            Ok(log) => _ = futimens(&log, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(_) => {}
        }

        let mut ended = lock(&self.ended);
        ended.retain(|other| other != id);
        ended.push_back(id.into());
        while ended.len() > MAX_ENDED_LOGS
            && let Some(oldest) = ended.pop_front()
        {
            luthier_fstree::remove(self.directory.join(oldest))?;
        }
        Ok(())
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
