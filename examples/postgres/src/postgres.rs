//! PostgreSQL's programs. The server's socket and its rules of access are in the run's working
//! directory, which only the agent's user can reach.

use crate::{Result, database::Database};
use luthier::{
    env::replace_file,
    fleet::{Env, files, program::CommandError},
};
use std::{
    env, fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::process::{Child, Command};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const SETTINGS: [&str; 5] = [
    // A commit returns once it is on the disks of the primary and of either standby.
    "synchronous_commit=on",
    "synchronous_standby_names=ANY 1 (standby)",
    // A standby that is further behind needs a new copy.
    "wal_keep_size=1GB",
    "wal_retrieve_retry_interval=500ms",
    "wal_receiver_timeout=10s",
];
const ACCESS_RULES: &str = "local all postgres trust\nhost all all all scram-sha-256\n";

pub(crate) struct Postgres {
    env: Env,
    settings: Database,
    data: PathBuf,
    server: Option<Child>,
}

impl Postgres {
    pub(crate) fn new(env: &Env, settings: &Database, data: PathBuf) -> Self {
        Self {
            env: env.clone(),
            settings: settings.clone(),
            data,
            server: None,
        }
    }

    /// Creates an empty database in `directory`.
    pub(crate) async fn init(&self, directory: &Path) -> Result {
        let mut initdb = self.command("initdb")?;
        initdb.args(["--username=postgres", "--auth=reject"]);
        initdb.args(["--locale=C.UTF-8", "--data-checksums"]);
        output(initdb.arg(directory)).await.map(drop)
    }

    /// Copies the primary of `term` into `directory`.
    pub(crate) async fn back_up(&self, primary: IpAddr, term: u64, directory: &Path) -> Result {
        let mut backup = self.command("pg_basebackup")?;
        backup.args(["--checkpoint=fast", "--dbname", &upstream(primary, term)]);
        output(backup.arg("--pgdata").arg(directory))
            .await
            .map(drop)
    }

    /// Starts a standby that has neither a primary nor a TCP port.
    pub(crate) async fn start_alone(&mut self) -> Result {
        replace_file(&self.data.join("standby.signal"), b"")?;
        self.start(&["listen_addresses="], "").await
    }

    pub(crate) async fn start_standby(
        &mut self,
        own: IpAddr,
        primary: IpAddr,
        term: u64,
    ) -> Result {
        replace_file(&self.data.join("standby.signal"), b"")?;
        let listen = format!("listen_addresses={own}");
        let upstream = upstream(primary, term);
        let follow = format!("primary_conninfo={upstream} application_name=standby");
        self.start(&[&listen, &follow], "").await
    }

    /// Starts the primary of `term`, and promotes it unless an earlier run has.
    pub(crate) async fn start_primary(&mut self, own: IpAddr, term: u64) -> Result {
        let replicator = replicator(term);
        let listen = format!("listen_addresses={own}");
        let rule = format!("host replication {replicator} all scram-sha-256\n");
        self.start(&[&listen], &rule).await?;

        self.select("pg_promote(false) WHERE pg_is_in_recovery()")
            .await?;
        self.until("NOT pg_is_in_recovery()").await?;

        fs::write("primary.sql", include_str!("primary.sql"))?;
        let variable = format!("--set=replicator={replicator}");
        self.psql(&[&variable, "--file=primary.sql"]).await?;
        Ok(())
    }

    /// Shuts the server down, if it runs. A commit that waits for a standby is not acknowledged.
    pub(crate) async fn stop(&mut self) -> Result {
        let mut pg_ctl = self.command("pg_ctl")?;
        if let Some(server) = &mut self.server
            && server.try_wait()?.is_none()
        {
            let pid = server.id().ok_or("the server has no process ID")?;
            // SIGINT asks for a fast shutdown.
            output(pg_ctl.args(["kill", "INT", &pid.to_string()])).await?;
            server.wait().await?;
        }
        Ok(())
    }

    /// Waits for the server's exit.
    pub(crate) async fn exited(&mut self) -> CommandError {
        let Some(server) = &mut self.server else {
            return "the server was not started".into();
        };
        match server.wait().await {
            Ok(status) => format!("the server has ended with {status}").into(),
            Err(error) => error.into(),
        }
    }

    /// Evaluates an SQL condition. It is false while the server refuses connections.
    pub(crate) async fn holds(&mut self, condition: &str) -> Result<bool> {
        if let Some(server) = &mut self.server
            && server.try_wait()?.is_some()
        {
            return Err(self.exited().await);
        }
        Ok(self.select(condition).await.is_ok_and(|it| it == "t"))
    }

    pub(crate) async fn until(&mut self, condition: &str) -> Result {
        while !self.holds(condition).await? {
            self.env.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn replayed_lsn(&self) -> Result<u64> {
        let lsn = self.select("pg_last_wal_replay_lsn() - '0/0'").await?;
        Ok(lsn.parse()?)
    }

    async fn start(&mut self, settings: &[&str], access_rules: &str) -> Result {
        let run_dir = env::current_dir()?.display().to_string();
        fs::write("pg_hba.conf", [ACCESS_RULES, access_rules].concat())?;

        // After a reboot, its process ID may be another process's. Runs at a place never overlap.
        files::remove(self.data.join("postmaster.pid"))?;

        // `pg_ctl start` would leave the process group, which the end of the lease kills.
        let mut server = self.command("postgres")?;
        server.arg("-D").arg(&self.data).args(["-k", &run_dir]);
        server.arg(format!("--hba_file={run_dir}/pg_hba.conf"));
        for setting in SETTINGS.iter().chain(settings) {
            server.args(["-c", setting]);
        }
        self.server = Some(server.spawn()?);
        self.until("true").await
    }

    async fn select(&self, expression: &str) -> Result<String> {
        self.psql(&["--command", &format!("SELECT {expression}")])
            .await
    }

    async fn psql(&self, arguments: &[&str]) -> Result<String> {
        let mut psql = self.command("psql")?;
        psql.args(["--no-psqlrc", "--tuples-only", "--set=ON_ERROR_STOP=1"]);
        output(psql.args(arguments)).await
    }

    /// Unlike arguments, these variables are hidden from other users.
    fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        command
            .env("PGHOST", env::current_dir()?)
            .env("PGPORT", self.settings.port.to_string())
            .env("PGUSER", "postgres")
            .env("PGPASSWORD", &self.settings.password);
        Ok(command)
    }
}

/// Each term has its own role, so a standby neither gets nor confirms the WAL of another term.
fn replicator(term: u64) -> String {
    format!("pgfleet_term_{term}")
}

fn upstream(primary: IpAddr, term: u64) -> String {
    let user = replicator(term);
    format!("host={primary} user={user} connect_timeout=5")
}

async fn output(command: &mut Command) -> Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let output = command.output().await;
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
