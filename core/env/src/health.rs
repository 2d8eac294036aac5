//! Named health checks, with rate-limited logging of persistent failures.

use crate::{Clock, MonotonicTime, sync::lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// Time for which failures must persist, with no success in between, before they are reported.
const DEFAULT_GRACE: Duration = Duration::from_secs(5);
/// Interval at which a persistent failure is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum warnings per check name in one `LOG_WINDOW`. Subjects of a name often fail together.
const MAX_LINES_PER_WINDOW: u32 = 5;
const LOG_WINDOW: Duration = Duration::from_secs(30);
const MAX_CAUSE_BYTES: usize = 1024;
const MAX_LISTED_CAUSES: usize = 128;

/// The aggregate health endpoints that a failing [`Check`] affects, in addition to its own.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Impact {
    /// Affects none. For failures confined to one object or peer.
    Advisory,
    /// Fails `/healthz`: the process cannot do some of its work.
    Unhealthy,
    /// Fails `/healthz` and `/readyz`: the process should receive no requests.
    Unready,
}

/// The health checks of one node, from [`Env::health`](crate::Env::health).
///
/// `MetricSet::with_health` of `luthier-core` exports their [`metrics`](Self::metrics).
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<Mutex<Registry>>);

/// The metrics of the checks that share a name.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckMetrics {
    /// Number of subjects that keep failing.
    pub failing: usize,
    /// Number of failures so far, including those within the grace period.
    pub failures: u64,
}

#[derive(Debug, Default)]
struct Registry {
    groups: BTreeMap<&'static str, Group>,
    /// The name of the check that each alias stands for.
    aliases: BTreeMap<&'static str, &'static str>,
    next_id: u64,
    /// By check name. Nodes may share it, so it is locked after a registry.
    log_windows: Arc<Mutex<BTreeMap<&'static str, LogWindow>>>,
}

/// The checks that share a name.
#[derive(Debug, Default)]
struct Group {
    failures: BTreeMap<u64, Failure>,
    total: u64,
}

/// The recent warnings of the checks that share a name.
#[derive(Debug, Default)]
struct LogWindow {
    start: MonotonicTime,
    lines: u32,
}

#[derive(Debug)]
struct Failure {
    since: MonotonicTime,
    /// The impact and the message, once the grace period is over.
    reported: Option<(Impact, String)>,
    logged_at: Option<MonotonicTime>,
}

/// A health check for one activity, such as a watch, a connection or the reconciles of a key.
///
/// # Guarantees
/// - Once failures have persisted for 5 s without a success, the check fails and the cause is
///   logged at `warn`, and again every 5 minutes. Recovery from a logged failure is logged at
///   `info`.
/// - Checks of one name log at most 5 warnings in 30 s.
/// - Dropping a check clears its failure.
///
/// ```
/// use luthier_env::{Env, Impact};
/// use std::time::Duration;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = Env::simulated(1);
/// let check = env.check("database", "db.example:5432", Impact::Unhealthy);
/// check.failed("connection refused");
/// assert!(env.health().failure("database").is_none());
/// env.sleep(Duration::from_secs(5)).await;
/// check.failed("connection refused");
/// assert_eq!(env.health().respond("/healthz", "", false).unwrap().0, 500);
/// check.passed();
/// assert!(env.health().failure("database").is_none());
/// # });
/// ```
#[derive(Debug)]
pub struct Check {
    health: Health,
    clock: Arc<dyn Clock>,
    id: u64,
    name: &'static str,
    subject: String,
    impact: Impact,
    grace: Duration,
    /// Lets [`passed`](Self::passed) skip the lock while the check is healthy.
    has_failed: AtomicBool,
}

impl Health {
    pub(crate) fn register(
        &self,
        clock: Arc<dyn Clock>,
        name: &'static str,
        subject: String,
        impact: Impact,
    ) -> Check {
        let mut registry = self.lock();
        registry.groups.entry(name).or_default();
        registry.next_id += 1;
        Check {
            health: self.clone(),
            clock,
            id: registry.next_id,
            name,
            subject,
            impact,
            grace: DEFAULT_GRACE,
            has_failed: AtomicBool::new(false),
        }
    }

    /// Makes [`respond`](Self::respond) list and serve the check `name` also as `alias`. Excluding
    /// either name excludes both. Logs and metrics have only `name`.
    pub fn add_alias(&self, name: &'static str, alias: &'static str) {
        self.lock().aliases.insert(alias, name);
    }

    /// Counts this node's warnings towards the limit of `other`, which must have the same clock.
    ///
    /// Use it for many nodes that write to one log, so that a cause which they have in common does
    /// not flood it. Their checks and metrics stay apart.
    pub fn share_log_limit(&self, other: &Self) {
        let windows = other.lock().log_windows.clone();
        self.lock().log_windows = windows;
    }

    /// Returns the subject and cause of the most severe failure of the check `name`, if any.
    pub fn failure(&self, name: &str) -> Option<String> {
        let registry = self.lock();
        let (_, message) = registry.groups.get(name)?.most_severe()?;
        Some(message.clone())
    }

    /// Returns the current metrics, by check name.
    pub fn metrics(&self) -> BTreeMap<&'static str, CheckMetrics> {
        let registry = self.lock();
        let groups = registry.groups.iter().map(|(name, group)| {
            let failing = group.reported().count();
            let failures = group.total;
            (*name, CheckMetrics { failing, failures })
        });
        groups.collect()
    }

    /// Returns the HTTP status and the text for a health endpoint, or `None` for any other path.
    ///
    /// The paths are `/livez`, `/readyz` and `/healthz`, and `/NAME` below each, in the format of
    /// Kubernetes. `/livez` has only the check `ping`. `query` may have `verbose` and
    /// `exclude=NAME`. Causes can name objects and addresses, so they appear only below `/NAME`,
    /// and only with `show_causes`. There `verbose` lists up to 128 of them: one for each first
    /// word of a subject, such as the name of a control loop.
    pub fn respond(&self, path: &str, query: &str, show_causes: bool) -> Option<(u16, String)> {
        let path = path.strip_prefix('/')?;
        let (endpoint, only) = match path.split_once('/') {
            Some((endpoint, name)) => (endpoint, Some(name)),
            None => (path, None),
        };
        let threshold = match endpoint {
            "livez" => None,
            "healthz" => Some(Impact::Unhealthy),
            "readyz" => Some(Impact::Unready),
            _ => return None,
        };
        let registry = self.lock();
        let groups = registry.listed().filter(|_| threshold.is_some());
        let groups = groups.map(|(name, group)| (name, group.most_severe()));
        let mut checks = [("ping", None)].into_iter().chain(groups);
        let parameters = || {
            let pairs = query.split('&');
            pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        };
        let is_verbose = parameters().any(|(key, _)| key == "verbose");

        if let Some(only) = only {
            return Some(match checks.find(|(name, _)| *name == only)?.1 {
                None => (200, "ok".to_owned()),
                Some(_) if show_causes && is_verbose => {
                    let causes = registry.groups.get(registry.resolve(only))?.samples();
                    let lines = causes.map(|cause| format!("{only} failed: {cause}\n"));
                    (500, lines.collect())
                }
                Some((_, cause)) if show_causes => (500, format!("{only} failed: {cause}\n")),
                Some(_) => (500, format!("{only} failed: reason withheld\n")),
            });
        }
        let is_excluded = |name: &str| {
            let mut excluded = parameters().filter(|(key, _)| *key == "exclude");
            excluded.any(|(_, other)| registry.resolve(other) == registry.resolve(name))
        };
        let mut text = String::new();
        let mut failed = false;
        for (name, failure) in checks {
            text += &match failure {
                _ if is_excluded(name) => {
                    format!("[+]{name} excluded: ok\n")
                }
                None => format!("[+]{name} ok\n"),
                Some((impact, _)) if Some(*impact) >= threshold => {
                    failed = true;
                    format!("[-]{name} failed: reason withheld\n")
                }
                Some(_) => format!("[-]{name} failed: reason withheld (ignored by {endpoint})\n"),
            };
        }
        Some(if failed {
            (500, format!("{text}{endpoint} check failed\n"))
        } else if is_verbose {
            (200, format!("{text}{endpoint} check passed\n"))
        } else {
            (200, "ok".to_owned())
        })
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        lock(&self.0)
    }
}

impl Registry {
    /// Returns each group under its name, and then under its aliases.
    fn listed(&self) -> impl Iterator<Item = (&'static str, &Group)> {
        let named = self.groups.iter().map(|(name, group)| (*name, group));
        let aliases = self.aliases.iter();
        named.chain(aliases.filter_map(|(alias, name)| Some((*alias, self.groups.get(name)?))))
    }

    fn resolve<'a>(&self, name: &'a str) -> &'a str {
        self.aliases.get(name).copied().unwrap_or(name)
    }
}

impl Group {
    fn reported(&self) -> impl Iterator<Item = &(Impact, String)> {
        self.failures.values().filter_map(|f| f.reported.as_ref())
    }

    /// Iterates over one message for each first word, so that many of a kind hide no other.
    fn samples(&self) -> impl Iterator<Item = &str> {
        let mut seen = BTreeSet::new();
        let messages = self.reported().map(|(_, message)| message.as_str());
        let distinct = messages.filter(move |&message| seen.insert(message.split(' ').next()));
        distinct.take(MAX_LISTED_CAUSES)
    }

    fn most_severe(&self) -> Option<&(Impact, String)> {
        self.reported().max_by_key(|(impact, _)| *impact)
    }
}

impl LogWindow {
    /// Counts a warning, unless the limit is reached.
    fn admits(&mut self, now: MonotonicTime) -> bool {
        if now - self.start >= LOG_WINDOW {
            (self.start, self.lines) = (now, 0);
        }
        let has_room = self.lines < MAX_LINES_PER_WINDOW;
        self.lines += u32::from(has_room);
        has_room
    }
}

impl Check {
    /// Sets the grace period for which failures must persist before they are reported. With zero,
    /// the first failure is reported.
    #[must_use]
    pub fn with_grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Records a failure. `cause` should hold the whole chain of errors; 1 KiB of it is kept.
    pub fn failed(&self, cause: impl Display) {
        let mut cause = cause.to_string();
        cause.truncate(cause.floor_char_boundary(MAX_CAUSE_BYTES));
        // A cause can quote an object, which must not forge log lines.
        let message = format!("{}: {cause}", self.subject).replace(char::is_control, " ");
        match self.record(&message) {
            Some(lasted) => {
                let seconds = lasted.as_secs();
                tracing::warn!(
                    check = self.name,
                    failing_for_seconds = seconds,
                    "{message}"
                );
            }
            None => tracing::debug!(check = self.name, "{message}"),
        }
    }

    /// Records a success, which ends the failure.
    pub fn passed(&self) {
        if self.clear_failure().is_some_and(|f| f.logged_at.is_some()) {
            tracing::info!(check = self.name, "{}: recovered", self.subject);
        }
    }

    /// Returns how long the failure has lasted, if a warning is due.
    fn record(&self, message: &str) -> Option<Duration> {
        let now = self.clock.now();
        let registry = &mut *self.health.lock();
        self.has_failed.store(true, Relaxed);
        let group = registry.groups.entry(self.name).or_default();
        group.total += 1;
        let failure = group.failures.entry(self.id).or_insert(Failure {
            since: now,
            reported: None,
            logged_at: None,
        });
        let lasted = now - failure.since;
        if lasted < self.grace {
            return None;
        }
        failure.reported = Some((self.impact, message.to_owned()));

        let is_recent = |at| now - at < REMINDER_INTERVAL;
        let mut windows = lock(&registry.log_windows);
        let window = windows.entry(self.name).or_default();
        if failure.logged_at.is_some_and(is_recent) || !window.admits(now) {
            return None;
        }
        failure.logged_at = Some(now);
        Some(lasted)
    }

    fn clear_failure(&self) -> Option<Failure> {
        if !self.has_failed.load(Relaxed) {
            return None;
        }
        let mut registry = self.health.lock();
        self.has_failed.store(false, Relaxed);
        let group = registry.groups.get_mut(self.name)?;
        group.failures.remove(&self.id)
    }
}

impl Drop for Check {
    fn drop(&mut self) {
        self.clear_failure();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Env;

    #[tokio::test(start_paused = true)]
    async fn impact_decides_which_endpoints_fail() {
        for (impact, expected) in [
            (Impact::Advisory, [200, 200, 200, 500]),
            (Impact::Unhealthy, [200, 200, 500, 500]),
            (Impact::Unready, [200, 500, 500, 500]),
        ] {
            let env = Env::simulated(1);
            let check = env.check("a", "subject", impact).with_grace(Duration::ZERO);
            check.failed("cause");
            let get = |path, query| env.health().respond(path, query, false).unwrap();
            let paths = ["/livez", "/readyz", "/healthz", "/readyz/a"];
            assert_eq!(paths.map(|path| get(path, "").0), expected, "{impact:?}");
            assert!(get("/readyz", "verbose").1.contains("[-]a failed"));
            assert!(!get("/readyz/a", "").1.contains("cause"));
            assert_eq!(get("/healthz", "exclude=a").0, 200);
            assert_eq!(env.health().respond("/readyz/unknown", "", true), None);
            drop(check);
            assert_eq!(paths.map(|path| get(path, "").0), [200; 4]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn alias_is_listed_served_and_excluded_with_its_check() {
        let env = Env::simulated(1);
        let get = |path, query| env.health().respond(path, query, true);
        env.health().add_alias("a", "b");
        assert_eq!(get("/readyz/b", ""), None);

        let check = env.check("a", "subject", Impact::Unready);
        let listed = "[+]ping ok\n[+]a ok\n[+]b ok\nreadyz check passed\n";
        assert_eq!(get("/readyz", "verbose").unwrap().1, listed);

        let check = check.with_grace(Duration::ZERO);
        check.failed("cause");
        assert_eq!(
            get("/readyz/b", "").unwrap().1,
            "b failed: subject: cause\n"
        );
        for query in ["exclude=a", "exclude=b"] {
            assert_eq!(get("/readyz", query).unwrap().0, 200, "{query}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn success_between_failures_restarts_the_grace_period() {
        let env = Env::simulated(1);
        let check = env.check("a", "subject", Impact::Unready);
        for _ in 0..3 {
            check.failed("cause");
            env.sleep(DEFAULT_GRACE).await;
            assert_eq!(env.health().failure("a"), None);
            check.passed();
        }
        let metrics = env.health().metrics()["a"];
        assert_eq!((metrics.failing, metrics.failures), (0, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn warnings_are_limited_for_each_name_and_each_subject() {
        let env = Env::simulated(1);
        let new = |_| {
            env.check("a", "", Impact::Advisory)
                .with_grace(Duration::ZERO)
        };
        let checks: Vec<_> = (0..7).map(new).collect();
        let warnings = || checks.iter().filter_map(|c| c.record("")).count();
        assert_eq!((warnings(), warnings()), (5, 0));
        env.sleep(LOG_WINDOW).await;
        assert_eq!(warnings(), 2);
        env.sleep(REMINDER_INTERVAL).await;
        assert_eq!(warnings(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_share_the_log_limit_keep_their_own_failures() {
        let env = Env::simulated(1);
        let mut warnings = 0;
        for name in ["a", "b", "c", "d", "e", "f", "g"] {
            let node = env.node(name, None);
            node.health().share_log_limit(env.health());
            let check = node.check("api", name, Impact::Advisory);
            let check = check.with_grace(Duration::ZERO);

            warnings += u32::from(check.record(name).is_some());
            assert_eq!(node.health().failure("api").as_deref(), Some(name));
            assert_eq!(env.health().failure("api"), None);
        }
        assert_eq!(warnings, 5);
    }
}
