//! Keeps a client with one cluster, and with one history of it.

use crate::wording::Wording;
use http::{HeaderValue, Request, Response, StatusCode};
use kube::{Client, client::Body, core::Status};
use luthier_env::{Check, Env, Impact};
use std::{
    fmt, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tower::service_fn;

/// The header that carries a [`Position`] in both directions.
const HEADER: &str = "luthier-position";
/// The name of the file that keeps the position for the next start.
pub(crate) const POSITION_FILE: &str = "position";
const FILE_HEADER: &str = "luthier-position 1\n";
/// The size up to which a write survives a power cut whole or not at all.
const SECTOR_BYTES: usize = 512;
/// The pause after a save, in which further changes are collected.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// A client's memory of its cluster's identity, and of the newest state that it has seen.
///
/// A server that has the cluster's CA may still have lost the cluster's data. A node that believed
/// it would stop its pods. [`connect`](crate::connect), [`Failover`](crate::Failover) and workers
/// have a guard already; use this type for another transport, as in a simulation. Clones share the
/// memory, so one that outlives a simulated node stands for that node's disk.
///
/// # Guarantees
/// A request fails, as if the server were unreachable, if the server belongs to another cluster or
/// went back in time without a restore.
///
/// # Assumptions
/// The servers record timelines: they have a data directory, or `apiserver::timelines::begin` is
/// called before each one starts. With other servers, such as kube-apiserver, nothing is checked.
#[derive(Clone, Debug)]
pub struct ClusterGuard(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    file: Option<PositionFile>,
}

#[derive(Debug, Default)]
struct State {
    seen: Option<Position>,
    saver: Saver,
    wording: Wording,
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

#[derive(Debug)]
struct PositionFile {
    env: Env,
    path: PathBuf,
    /// The lock is held during a write.
    check: Mutex<Check>,
}

/// A point in a cluster's history, as `CLUSTER;RESTORE;REVISION;TIMELINE`.
#[derive(Clone, Debug)]
struct Position {
    text: HeaderValue,
    cluster: String,
    /// The time of the last restore, and the revision.
    order: (u64, u64),
    timeline: String,
}

impl Default for ClusterGuard {
    fn default() -> Self {
        Self::new()
    }
}

impl ClusterGuard {
    /// Creates a guard that adopts the cluster of the first response.
    pub fn new() -> Self {
        Self(Arc::new(Shared {
            state: Mutex::default(),
            file: None,
        }))
    }

    /// Passes the remedy for a refusal through `reword`, also in the clones of this guard.
    #[doc(hidden)]
    pub fn with_wording(self, reword: fn(String) -> String) -> Self {
        self.lock().wording = Wording(reword);
        self
    }

    /// Returns a client that sends its requests through `inner`, under this guard.
    pub fn client(&self, inner: Client) -> Client {
        let namespace = inner.default_namespace().to_owned();
        let guard = self.clone();
        let send = service_fn(move |request| guard.clone().send(inner.clone(), request));
        Client::new(send, namespace)
    }

    /// Fails if the position in `dir` has a newer format, which a guard would overwrite.
    pub(crate) fn check_saved_version(dir: &Path) -> io::Result<()> {
        luthier_env::refuse_newer_format(&dir.join(POSITION_FILE), FILE_HEADER)
    }

    /// Creates a guard whose memory is kept in the directory `dir`.
    pub(crate) fn saved_in(env: &Env, dir: &Path) -> Self {
        let path = dir.join(POSITION_FILE);
        let state = State {
            seen: Position::load(&path),
            ..State::default()
        };
        let subject = format!("saving {}", path.display());
        let file = PositionFile {
            check: Mutex::new(env.check("cluster-position", subject, Impact::Advisory)),
            env: env.clone(),
            path,
        };
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            file: Some(file),
        }))
    }

    /// Returns the newest position that was seen.
    #[cfg(feature = "server")]
    pub(crate) fn position(&self) -> Option<String> {
        let state = self.lock();
        Some(state.seen.as_ref()?.text.to_str().ok()?.to_owned())
    }

    async fn send(self, inner: Client, mut request: Request<Body>) -> kube::Result<Response<Body>> {
        let path = request.uri().path();
        // A pod writes such a response, and not every server replaces the header in it.
        let is_proxied = path.split('/').skip(5).any(|segment| segment == "proxy");
        // A node reports each pod that it takes on. Its heartbeats are not worth a write to disk.
        let is_report = !request.method().is_safe() && !path.contains("/leases");

        let seen = self.lock().seen.as_ref().map(|seen| seen.text.clone());
        let seen = seen.unwrap_or(HeaderValue::from_static("unknown"));
        request.headers_mut().insert(HEADER, seen);
        let response = inner.send(request).await?;
        if is_proxied {
            return Ok(response);
        }
        if response.status() == StatusCode::MISDIRECTED_REQUEST {
            return self.explain(response).await;
        }

        let text = response.headers().get(HEADER).and_then(|v| v.to_str().ok());
        if let Some(position) = text.and_then(Position::parse) {
            self.advance(position, is_report)?;
        }
        Ok(response)
    }

    /// Converts a server's refusal to an error. Another response with its code is passed on.
    async fn explain(&self, response: Response<Body>) -> kube::Result<Response<Body>> {
        let (head, body) = response.into_parts();
        let body = body.collect_bytes().await?;
        if let Ok(status) = serde_json::from_slice::<Status>(&body) {
            if status.reason == "OtherCluster" {
                return Err(self.refusal(Fault::OtherCluster, status.message));
            }
            if status.reason == "WentBack" {
                return Err(self.refusal(Fault::WentBack, status.message));
            }
        }
        Ok(Response::from_parts(head, body.into()))
    }

    fn advance(&self, new: Position, is_report: bool) -> kube::Result<()> {
        let mut state = self.lock();
        let mut must_save = is_report;
        match &state.seen {
            // The first requests may have gone to several servers at once.
            Some(old) if old.cluster != new.cluster => {
                let cause = format!("the server belongs to another cluster than {}", old.cluster);
                return Err(kube::Error::Service(cause.into()));
            }
            Some(old) if old.order >= new.order => {}
            old => {
                must_save |= old.as_ref().is_none_or(|old| old.timeline != new.timeline);
                state.seen = Some(new);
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

    async fn keep_saved(self, env: Env) {
        while self.take_change() {
            let guard = self.clone();
            if let Err(error) = env.blocking(move || guard.save()).await {
                debug!("the position was not saved: {error}");
            }
            env.sleep(MIN_SAVE_INTERVAL).await;
        }
    }

    fn take_change(&self) -> bool {
        let mut state = self.lock();
        let is_behind = state.saver == Saver::Behind;
        state.saver = if is_behind {
            Saver::Running
        } else {
            Saver::Idle
        };
        is_behind
    }

    /// Writes the file, unless it is current. A failure is reported by the health check. Blocks.
    pub(crate) fn save(&self) {
        let Some(file) = &self.0.file else { return };
        let check = file.check.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(seen) = self.lock().seen.clone() else {
            return;
        };

        let content = [FILE_HEADER.as_bytes(), seen.text.as_bytes(), b"\n"].concat();
        match write_position(&file.path, &content) {
            Ok(()) => check.passed(),
            Err(error) => check.failed(error),
        }
    }

    fn refusal(&self, fault: Fault, cause: String) -> kube::Error {
        let file = self.0.file.as_ref().map(|file| file.path.clone());
        let wording = self.lock().wording;
        kube::Error::Service(Box::new(Refusal {
            fault,
            cause,
            file,
            wording,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives a file `content` durably, unless it has it.
fn write_position(path: &Path, content: &[u8]) -> io::Result<()> {
    // A file that cannot be read is replaced.
    let current = fs::read(path).unwrap_or_default();
    if current == content {
        return Ok(());
    }

    #[cfg(any(feature = "server", feature = "worker"))]
    if !current.starts_with(FILE_HEADER.as_bytes()) {
        crate::data_dir::check_replaceable(path).map_err(io::Error::other)?;
    }

    // An idle node saves after each status report. Replacing the file would also write its
    // directory and the file system's bitmaps, and one sector needs no rename to be atomic.
    if current.len() == content.len()
        && content.len() <= SECTOR_BYTES
        && let Ok(mut file) = fs::OpenOptions::new().write(true).open(path)
    {
        file.write_all(content)?;
        return file.sync_data();
    }
    luthier_env::replace_file(path, content)
}

impl Position {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(';');
        Some(Self {
            text: HeaderValue::from_str(text).ok()?,
            cluster: fields.next()?.to_owned(),
            order: (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?),
            timeline: fields.next()?.to_owned(),
        })
    }

    fn load(path: &Path) -> Option<Self> {
        let cause = match fs::read_to_string(path) {
            Ok(text) => {
                let line = text
                    .strip_prefix(FILE_HEADER)
                    .and_then(|l| l.strip_suffix('\n'));
                if let Some(position) = line.and_then(Self::parse) {
                    return Some(position);
                }
                "it is damaged".to_owned()
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => error.to_string(),
        };
        warn!(
            "cannot read {}: {cause}. It is written anew from the first server that responds",
            path.display()
        );
        None
    }
}

/// The error of a request that a server has rejected because of the client's position.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) fault: Fault,
    pub(crate) cause: String,
    file: Option<PathBuf>,
    wording: Wording,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    OtherCluster,
    WentBack,
}

impl Refusal {
    pub(crate) fn of(error: &kube::Error) -> Option<&Self> {
        match error {
            kube::Error::Service(error) => error.downcast_ref(),
            _ => None,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, so it is not used. Join it to the cluster again, or restore a snapshot there. To \
             accept its data, which stops the pods that it lacks, ",
            self.cause
        )?;
        match (self.fault, &self.file) {
            (Fault::WentBack, _) => {
                let remedy = "start it once with `with_changed_setting(Setting::History)`";
                f.write_str(&self.wording.apply(remedy.to_owned()))
            }
            (Fault::OtherCluster, None) => f.write_str("restart this process"),
            (Fault::OtherCluster, Some(file)) => {
                write!(f, "remove {} and restart this process", file.display())
            }
        }
    }
}

impl std::error::Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_names_the_method_unless_the_program_rewords_it() {
        let guard = ClusterGuard::new();
        let refusal = || {
            let error = guard.refusal(Fault::WentBack, "it went back".to_owned());
            Refusal::of(&error).unwrap().to_string()
        };
        assert!(refusal().ends_with("with `with_changed_setting(Setting::History)`"));

        guard.clone().with_wording(|_| "ask the owner".to_owned());
        assert!(refusal().starts_with("it went back"));
        assert!(refusal().ends_with("that it lacks, ask the owner"));
    }

    #[test]
    fn position_of_the_same_length_is_written_in_place_and_another_replaces_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(POSITION_FILE);
        let link = dir.path().join("link");
        write_position(&path, b"c;0;98;t").unwrap();
        fs::hard_link(&path, &link).unwrap();

        write_position(&path, b"c;0;99;t").unwrap();
        assert_eq!(fs::read(&link).unwrap(), b"c;0;99;t");

        write_position(&path, b"c;0;100;t").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"c;0;100;t");
        assert_eq!(fs::read(&link).unwrap(), b"c;0;99;t");
    }
}
