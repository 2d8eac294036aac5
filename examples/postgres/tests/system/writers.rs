//! Clients that insert rows, and the checks of what the database has acknowledged to them.

use crate::site::{HOSTS, PASSWORD, PSQL, Site, until};
use luthier_lab::Network;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

const STEADY_INTERVAL: Duration = Duration::from_millis(100);
const AIMED_INTERVAL: Duration = Duration::from_millis(500);
/// Each promotion starts a timeline, whose number begins the names of its WAL files.
const WRITER_OF_ROW: &str = "inet_server_addr(), left(pg_walfile_name(pg_current_wal_lsn()), 8)";

/// A steady writer with the database's URL, and on each machine one that knows only its member.
pub(crate) struct Writers {
    url: String,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    last_row: AtomicU64,
    commits: Mutex<Vec<Commit>>,
    is_stopped: AtomicBool,
}

#[derive(Clone, Debug)]
struct Commit {
    row: u64,
    is_steady: bool,
    server: Ipv4Addr,
    timeline: u32,
    sent: Instant,
    acknowledged: Instant,
}

impl Writers {
    pub(crate) fn start(site: &Site, url: &str) -> Self {
        psql(url, "CREATE TABLE rows (id bigint PRIMARY KEY)").unwrap();
        let shared = Arc::new(Shared::default());
        let spawn = |url: String, is_steady| {
            let shared = shared.clone();
            thread::spawn(move || shared.write(&url, is_steady))
        };

        let mut threads = vec![spawn(url.to_owned(), true)];
        for host in 0..HOSTS {
            let own = format!("postgresql://postgres@{}:5440", Network::address(host));
            threads.push(site.network.within(host, || spawn(own, false)).unwrap());
        }
        Self {
            url: url.to_owned(),
            shared,
            threads,
        }
    }

    /// Waits until the steady writer has committed a row that it sent after this call.
    pub(crate) fn wait_for_commit(&self) {
        let start = Instant::now();
        until("a commit", || {
            let commits = self.commits();
            commits.iter().any(|it| it.is_steady && it.sent > start)
        });
    }

    /// Returns the number of rows that were sent after `start`, and that a machine has committed.
    pub(crate) fn commits_on(&self, host: usize, start: Instant) -> usize {
        let mut commits = self.commits();
        commits.retain(|it| it.server == Network::address(host) && it.sent > start);
        commits.len()
    }

    /// Returns the longest time between two commits of the steady writer that ended after `start`.
    pub(crate) fn longest_pause_since(&self, start: Instant) -> Duration {
        let mut commits = self.commits();
        commits.retain(|it| it.is_steady);
        let pairs = commits.windows(2).filter(|it| it[1].acknowledged > start);
        let pauses = pairs.map(|it| it[1].acknowledged - it[0].acknowledged);
        pauses.max().unwrap()
    }

    pub(crate) fn stop_and_verify(mut self) {
        self.shared.is_stopped.store(true, Relaxed);
        for writer in self.threads.drain(..) {
            writer.join().unwrap();
        }
        let commits = self.commits();
        assert!(commits.iter().any(|it| !it.is_steady));

        let rows = psql(&self.url, "SELECT id FROM rows").unwrap();
        let rows = BTreeSet::from_iter(rows.lines().map(|it| it.parse::<u64>().unwrap()));
        let lost = Vec::from_iter(commits.iter().filter(|it| !rows.contains(&it.row)));
        assert!(lost.is_empty(), "lost rows: {lost:?}");

        // A timeline has one server, which accepts nothing once a later timeline has a commit.
        let mut firsts = BTreeMap::new();
        for commit in &commits {
            let first = *firsts.entry(commit.timeline).or_insert(commit);
            assert_eq!(first.server, commit.server, "{first:?} and {commit:?}");
            for (_, later) in firsts.range(commit.timeline + 1..) {
                assert!(commit.sent < later.acknowledged, "{commit:?} and {later:?}");
            }
        }
        println!("{} commits on {} timelines", commits.len(), firsts.len());
    }

    fn commits(&self) -> Vec<Commit> {
        self.shared.commits.lock().unwrap().clone()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Relaxed);
    }
}

impl Shared {
    fn write(&self, url: &str, is_steady: bool) {
        while !self.is_stopped.load(Relaxed) {
            let row = self.last_row.fetch_add(1, Relaxed);
            let insert = format!("INSERT INTO rows VALUES ({row}) RETURNING {WRITER_OF_ROW}");
            let sent = Instant::now();
            if let Ok(answer) = psql(url, &insert) {
                let (server, timeline) = answer.trim().split_once('|').unwrap();
                let mut commits = self.commits.lock().unwrap();
                commits.push(Commit {
                    row,
                    is_steady,
                    server: server.parse().unwrap(),
                    timeline: u32::from_str_radix(timeline, 16).unwrap(),
                    sent,
                    acknowledged: Instant::now(),
                });
            }

            thread::sleep(if is_steady {
                STEADY_INTERVAL
            } else {
                AIMED_INTERVAL
            });
        }
    }
}

/// Runs one statement in the calling thread's network namespace.
pub(crate) fn psql(url: &str, statement: &str) -> Result<String, String> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", PSQL, "-XAtq", url, "-c", statement]);
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.env("PGPASSWORD", PASSWORD);
    luthier_lab::output(&mut command).map_err(|error| error.to_string())
}
