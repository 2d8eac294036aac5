//! Debian's PostgreSQL and PgBouncer, in temporary folders and on loopback.

mod bouncer;
mod proxy;

pub use bouncer::PgBouncer;
pub use proxy::Proxy;

use crate::{Daemon, is_root, output, require, tools_dir};
use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU8, Ordering},
};

/// The password of the user `app`, who owns the database `app` and has no other rights.
pub const PASSWORD: &str = "hunter2";

const PROGRAMS: &str = "usr/lib/postgresql/15/bin";
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;
const ACCESS: &str = "local all all trust
local replication all trust
host all app 127.0.0.0/8 scram-sha-256
";

/// A server of PostgreSQL, which is stopped and removed when dropped. Its methods block, and panic
/// if they fail.
#[derive(Debug)]
pub struct Postgres {
    daemon: Option<Daemon>,
    address: SocketAddr,
    programs: PathBuf,
    folder: Folder,
}

impl Postgres {
    /// Starts a new server with an empty database.
    pub fn start() -> Self {
        let mut server = Self::without_data();
        let mut initdb = server.command("initdb");
        initdb.args(["--no-sync", "--username=postgres", "--locale=C", "-EUTF8"]);
        succeed(initdb.arg(server.data()));
        server.write("data/pg_hba.conf", ACCESS);

        server.resume();
        let role = format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'");
        server.sql_in("postgres", &role);
        server.sql_in("postgres", "CREATE DATABASE app OWNER app");
        server
    }

    /// Starts a standby of this server, and makes all commits wait for it.
    pub fn start_synchronous_standby(&self) -> Self {
        let mut standby = self.back_up(&["--write-recovery-conf"]);
        standby.resume_as_standby();
        self.configure("synchronous_standby_names", "*");
        standby
    }

    /// Returns a stopped server at another address, with a copy of this one's files as they are now.
    pub fn copy(&self) -> Self {
        self.back_up(&[])
    }

    /// Replaces the files of this server, which must be stopped, with those of a [copy](Self::copy).
    pub fn restore(&self, copy: &Self) {
        luthier_fstree::remove(self.data()).expect("the data should be removable");
        succeed(
            Command::new("cp")
                .arg("-a")
                .arg(copy.data())
                .arg(self.data()),
        );
    }

    /// Turns a standby into a primary without standbys.
    pub fn promote(&self) {
        self.sql("SELECT pg_promote()");
    }

    /// Returns the server's address, which stays the same across restarts.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of the database `app`, with its password.
    pub fn url(&self) -> String {
        url_of(&[self.address])
    }

    /// Returns the path of a file in the server's folder, which also holds its Unix socket.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.0.join(name)
    }

    /// Writes a file in the server's folder that only the server's user can read.
    pub fn write(&self, name: &str, content: &str) -> PathBuf {
        self.folder.write(name, content)
    }

    /// Runs SQL in the database `app` as the superuser, and returns the rows.
    pub fn sql(&self, sql: &str) -> String {
        self.sql_in("app", sql)
    }

    /// Changes a setting, and returns once new sessions have it.
    pub fn configure(&self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.sql("SELECT pg_reload_conf()");
        let what = format!("PostgreSQL has {name} = {value}");
        crate::wait::blocking(&what, || self.sql(&format!("SHOW {name}")) == value);
    }

    /// Returns a command for one of PostgreSQL's programs, which connects as the superuser.
    pub fn command(&self, program: &str) -> Command {
        let own = self.programs.join(program);
        let client = Path::new("/").join(PROGRAMS).join(program);
        let mut command = unprivileged(if own.exists() { &own } else { &client });
        command.current_dir(&self.folder.0);
        command.env("PGHOST", &self.folder.0);
        command.env("PGPORT", self.address.port().to_string());
        command.env("PGUSER", "postgres").env("PGDATABASE", "app");
        command
    }

    /// Kills all processes of the server, as `kill -9` does.
    pub fn kill(&mut self) {
        let Some(daemon) = self.daemon.take() else {
            return;
        };
        daemon.signal("STOP");
        crate::process::kill_children(daemon.id());
        drop(daemon);

        // The last but one line has the key and the ID of a segment, which outlives its processes.
        let lock = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        let segment = lock
            .lines()
            .nth(6)
            .and_then(|it| it.split_whitespace().nth(1));
        if let Some(id) = segment {
            succeed(Command::new("ipcrm").args(["-m", id]));
        }
    }

    /// Starts the stopped server, and returns once it accepts writes.
    pub fn resume(&mut self) {
        self.start_daemon("ready to accept connections");
    }

    /// Starts the stopped standby, and returns once it accepts reads.
    pub fn resume_as_standby(&mut self) {
        self.start_daemon("ready to accept read-only connections");
    }

    fn without_data() -> Self {
        let folder = Folder::create();
        let mut programs = Path::new("/").join(PROGRAMS);
        if !programs.join("postgres").exists() {
            let unpacked = tools_dir().join("postgresql-15");
            require::program(&unpacked.join(PROGRAMS).join("postgres").to_string_lossy());
            // The server's user may have no way to the checkout.
            let copy = folder.0.join("programs");
            succeed(Command::new("cp").arg("-a").arg(unpacked).arg(&copy));
            programs = copy.join(PROGRAMS);
        }
        Self {
            daemon: None,
            address: unused_address(),
            programs,
            folder,
        }
    }

    fn back_up(&self, flags: &[&str]) -> Self {
        let copy = Self::without_data();
        let mut backup = self.command("pg_basebackup");
        backup.args(["--checkpoint=fast", "--no-sync"]).args(flags);
        succeed(backup.arg("--pgdata").arg(copy.data()));
        copy
    }

    fn start_daemon(&mut self, ready: &str) {
        let mut command = self.command("postgres");
        command.arg("-D").arg(self.data());
        command.arg("-k").arg(&self.folder.0);
        command.args(["-h", &self.address.ip().to_string()]);
        command.args(["-c", "dynamic_shared_memory_type=mmap"]);
        command.args(["-c", "wal_retrieve_retry_interval=100ms"]);
        let daemon = Daemon::start(command, &self.path("log"), ready);
        self.daemon = Some(daemon.expect("PostgreSQL should start"));
    }

    fn sql_in(&self, database: &str, sql: &str) -> String {
        let mut psql = self.command("psql");
        psql.args(["-XAtq", "-d", database, "-c", sql]);
        succeed(&mut psql).trim().to_owned()
    }

    fn data(&self) -> PathBuf {
        self.path("data")
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Even an immediate shutdown can wait a minute for a client that is logging in.
        self.kill();
    }
}

/// Returns the URL of the database `app` on whichever of the hosts accepts writes.
pub fn url_of(hosts: &[SocketAddr]) -> String {
    let hosts = Vec::from_iter(hosts.iter().map(SocketAddr::to_string));
    format!("postgres://app:{PASSWORD}@{}/app", hosts.join(","))
}

/// Returns a loopback address that is this process's own. So no other test takes the port while a
/// server restarts.
fn unused_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let port = 20_000 + u16::from(NEXT.fetch_add(1, Ordering::Relaxed));
    SocketAddr::from((Ipv4Addr::new(127, high | 128, middle, low), port))
}

/// Returns a command that does not run as root.
fn unprivileged(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if is_root() {
        let id = NOBODY.to_string();
        command.args(["--reuid", &id, "--regid", &id, "--clear-groups"]);
    }
    command.arg(program);
    command
}

#[track_caller]
fn succeed(command: &mut Command) -> String {
    output(command).unwrap_or_else(|error| panic!("{error}"))
}

/// A temporary folder of the user that the servers run as.
#[derive(Debug)]
struct Folder(PathBuf);

impl Folder {
    fn create() -> Self {
        let path = succeed(Command::new("mktemp").args(["-d", "-t", "postgres.XXXXXX"]));
        let folder = Self(path.trim().into());
        give_away(&folder.0);
        folder
    }

    fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, content).expect("the folder should be writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("the file exists");
        give_away(&path);
        path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = luthier_fstree::remove(&self.0);
    }
}

fn give_away(path: &Path) {
    if is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("root should be able to change an owner");
    }
}
