//! A client's memory of its cluster's history.

use crate::{Mismatch, Position};
use luthier_env::{Check, Env, Impact, lock};
use luthier_store::Revision;
use std::{
    fmt, io,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The pause after a save, in which further changes are collected.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// The newest [`Position`] that a client has received. Clones share it.
///
/// # Expected flow
/// Send [`position`](Self::position) to each server, which refuses the client unless its history
/// [continues](crate::History::continues) it. Pass the position of each response to
/// [`advance`](Self::advance). The default witness has no file.
#[derive(Clone, Default)]
pub struct Witness(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    file: Option<PositionFile>,
}

#[derive(Default)]
struct State {
    /// The text as it was received, because a later release may add fields.
    seen: Option<String>,
    saver: Saver,
}

/// The state of the task that writes the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Saver {
    #[default]
    Idle,
    Running,
    /// It is running, and the position has changed since it read it.
    Behind,
}

struct PositionFile {
    env: Env,
    write: Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>,
    /// The lock is held during a write.
    check: Mutex<Check>,
}

impl Witness {
    /// The first line of a witness's file, which has the version of its format.
    pub const FILE_HEADER: &str = "luthier-position 1\n";

    /// Creates a witness whose memory is the file `name`, from the result of reading it.
    ///
    /// A damaged file is logged and replaced. `write` must replace the content durably, and may
    /// block. Its failures fail the advisory health check `cluster-position`.
    pub fn with_file(
        env: &Env,
        name: &str,
        content: io::Result<String>,
        write: impl Fn(&[u8]) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let state = State {
            seen: load(name, content),
            ..State::default()
        };
        let subject = format!("saving {name}");
        let file = PositionFile {
            env: env.clone(),
            write: Box::new(write),
            check: Mutex::new(env.check("cluster-position", subject, Impact::Advisory)),
        };
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            file: Some(file),
        }))
    }

    /// Returns the text of the newest position.
    pub fn position(&self) -> Option<String> {
        lock(&self.0.state).seen.clone()
    }

    /// Returns the revision of the newest position, or 0. A restored store must continue above it.
    pub fn revision(&self) -> Revision {
        let text = self.position().unwrap_or_default();
        Revision(Position::parse(&text).map_or(0, |seen| seen.revision))
    }

    /// Takes note of the position `text`, unless it is malformed. The file is written in the
    /// background if the timeline is new, or if the caller `must_save` because it acts on the
    /// response.
    ///
    /// # Errors
    /// The position is of another cluster, or from before a restore that this witness has seen.
    pub fn advance(&self, text: &str, mut must_save: bool) -> Result<(), Mismatch> {
        let Some(new) = Position::parse(text) else {
            return Ok(());
        };
        let mut state = lock(&self.0.state);
        match state.seen.as_deref().and_then(Position::parse) {
            // The first requests may have gone to several servers at once.
            Some(old) if old.cluster != new.cluster => return Err(Mismatch::OtherCluster),
            Some(old) if old.restored_at > new.restored_at => return Err(Mismatch::WentBack),
            Some(old) if old.restored_at == new.restored_at && old.revision >= new.revision => {}
            old => {
                must_save |= old.is_none_or(|old| old.timeline != new.timeline);
                state.seen = Some(text.to_owned());
            }
        }

        if let Some(file) = self.0.file.as_ref().filter(|_| must_save)
            && std::mem::replace(&mut state.saver, Saver::Behind) == Saver::Idle
        {
            let saving = self.clone().keep_saved(file.env.clone());
            file.env.spawn("position", saving).detach();
        }
        Ok(())
    }

    /// Writes the file now. Blocks.
    pub fn save(&self) {
        let Some(file) = &self.0.file else { return };
        let check = lock(&file.check);
        let Some(seen) = self.position() else { return };

        let content = format!("{}{seen}\n", Self::FILE_HEADER);
        match (file.write)(content.as_bytes()) {
            Ok(()) => check.passed(),
            Err(error) => check.failed(error),
        }
    }

    async fn keep_saved(self, env: Env) {
        while self.take_change() {
            let witness = self.clone();
            if let Err(error) = env.blocking(move || witness.save()).await {
                tracing::debug!("the position was not saved: {error}");
            }
            env.sleep(MIN_SAVE_INTERVAL).await;
        }
    }

    fn take_change(&self) -> bool {
        let mut state = lock(&self.0.state);
        let is_behind = state.saver == Saver::Behind;
        state.saver = if is_behind {
            Saver::Running
        } else {
            Saver::Idle
        };
        is_behind
    }
}

fn load(name: &str, content: io::Result<String>) -> Option<String> {
    let cause = match content {
        Ok(text) => {
            if let Some(rest) = text.strip_prefix(Witness::FILE_HEADER)
                && let Some(line) = rest.strip_suffix('\n')
                && !line.contains(char::is_control)
                && Position::parse(line).is_some()
            {
                return Some(line.to_owned());
            }
            "it is damaged".to_owned()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        "cannot read {name}: {cause}. It is written anew from the first server that responds"
    );
    None
}

impl fmt::Debug for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Witness").field(&self.position()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_keeps_the_newest_position_of_one_cluster_since_its_last_restore() {
        let witness = Witness::default();
        for (received, result, kept) in [
            ("c;0;9;t;more", Ok(()), "c;0;9;t;more"),
            ("c;0;8;t", Ok(()), "c;0;9;t;more"),
            ("c;5;2;u", Ok(()), "c;5;2;u"),
            ("c;0;99;t", Err(Mismatch::WentBack), "c;5;2;u"),
            ("d;6;99;t", Err(Mismatch::OtherCluster), "c;5;2;u"),
            ("nonsense", Ok(()), "c;5;2;u"),
        ] {
            assert_eq!(witness.advance(received, false), result);
            assert_eq!(witness.position().unwrap(), kept);
        }
    }
}
