//! The servers under test, each in its own process.

use crate::{BenchResult, constants, load, members};
use luthier_env::{Cancel, Env};
use luthier_store::Store;
use luthier_store_etcd::{Channel, EtcdServer, ServerOptions};
use luthier_store_postgres::PostgresStore;
use luthier_store_raft::{Options, RaftStore};
use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::net::{TcpListener, TcpStream};

#[derive(Copy, Clone)]
pub(crate) enum Kind<'a> {
    Luthier,
    /// A Luthier member that others can join.
    First,
    /// A Luthier member that joins the one in this directory.
    Joins(&'a Path),
    /// A Luthier server on the database at this URL.
    Postgres(&'a str),
    Etcd,
    Constants,
}

pub(crate) struct Server {
    /// Several connections, because a single one would limit the client.
    pub(crate) channels: Vec<Channel>,
    process: Process,
    dir: tempfile::TempDir,
}

/// A child that is killed when dropped.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> BenchResult<Self> {
        let child = command.stdout(Stdio::piped()).spawn();
        Ok(Self(child.map_err(|e| {
            format!("{}: {e}", command.get_program().display())
        })?))
    }

    /// Returns the first line of the child's standard output.
    pub(crate) async fn line(&mut self, env: &Env) -> BenchResult<String> {
        let stdout = self.0.stdout.take().ok_or("no output")?;
        let line = env
            .blocking(|| BufReader::new(stdout).lines().next())
            .await?;
        Ok(line.ok_or("a process of the benchmark failed")??)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates a temporary directory in the working directory, since `/tmp` may be a tmpfs.
pub(crate) fn temp_dir() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in(".")
}

impl Server {
    pub(crate) async fn start(env: &Env, kind: Kind<'_>) -> BenchResult<Self> {
        let dir = temp_dir()?;
        let own = async |role: &str, dirs: &[&Path]| -> BenchResult<_> {
            let mut command = Command::new(std::env::current_exe()?);
            let mut process = Process::spawn(command.args(["--serve", role]).args(dirs))?;
            let url = process.line(env).await?;
            Ok((process, url))
        };
        let (mut process, url) = match kind {
            Kind::Luthier => own("alone", &[dir.path()]).await?,
            Kind::First => own("voter", &[dir.path(), dir.path()]).await?,
            Kind::Joins(first) => own("voter", &[dir.path(), first]).await?,
            Kind::Postgres(url) => own("postgres", &[Path::new(url)]).await?,
            Kind::Constants => own("constants", &[]).await?,
            Kind::Etcd => etcd(dir.path())?,
        };
        while TcpStream::connect(url.trim_start_matches("http://"))
            .await
            .is_err()
        {
            if let Some(status) = process.0.try_wait()? {
                return Err(format!("a server did not start: {status}").into());
            }
            env.sleep(Duration::from_millis(50)).await;
        }
        let channels = (0..4).map(|_| Channel::new(env, [&url], None));
        Ok(Self {
            channels: channels.collect::<Result<_, _>>()?,
            process,
            dir,
        })
    }

    pub(crate) async fn filled(env: &Env, kind: Kind<'_>, keys: u64) -> BenchResult<Self> {
        let server = Self::start(env, kind).await?;
        load::fill(&server, keys).await?;
        server.wait_until_idle(env).await?;
        Ok(server)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until the server is idle, so that its background work does not slow the next one.
    pub(crate) async fn wait_until_idle(&self, env: &Env) -> BenchResult {
        loop {
            let before = self.cpu()?;
            env.sleep(Duration::from_millis(100)).await;
            if self.cpu()? - before < 0.015 {
                return Ok(());
            }
        }
    }

    /// Returns the CPU time used so far, in seconds.
    pub(crate) fn cpu(&self) -> BenchResult<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.0.id()))?;
        let rest = stat
            .rsplit_once(") ")
            .ok_or("cannot parse /proc/PID/stat")?
            .1;
        let ticks = rest.split(' ').skip(11).take(2).map(str::parse::<f64>);
        Ok(ticks.sum::<Result<f64, _>>()? / 100.0)
    }

    /// Returns the resident memory in MB (10^6 bytes).
    pub(crate) fn memory(&self) -> BenchResult<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.0.id()))?;
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
        let kib = line.and_then(|l| l.trim().trim_end_matches(" kB").parse::<f64>().ok());
        Ok(kib.ok_or("no VmRSS")? * 1024.0 / 1e6)
    }
}

fn etcd(dir: &Path) -> BenchResult<(Process, String)> {
    let tools = std::env::var_os("LUTHIER_TOOLS").map(|t| PathBuf::from(t).join("etcd-3.5"));
    let program = std::env::var_os("ETCD").map(PathBuf::from);
    let program = program.or(tools.filter(|t| t.exists()));
    let program = program.unwrap_or_else(|| "etcd".into());
    let free = || -> BenchResult<String> {
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        Ok(format!("http://{address}"))
    };
    let (url, peer) = (free()?, free()?);
    let mut command = Command::new(&program);
    command.arg("--data-dir").arg(dir.join("etcd"));
    for (flag, value) in [
        ("--listen-client-urls", &url),
        ("--advertise-client-urls", &url),
        ("--listen-peer-urls", &peer),
        ("--initial-advertise-peer-urls", &peer),
        ("--initial-cluster", &format!("default={peer}")),
        ("--quota-backend-bytes", &"8000000000".to_owned()),
    ] {
        command.args([flag, value]);
    }
    Ok((Process::spawn(command.stderr(Stdio::null()))?, url))
}

/// Runs a server child process, which prints its URL when it is ready.
pub(crate) async fn serve(env: &Env, args: &[&str]) -> BenchResult {
    let store: Option<Arc<dyn Store>> = match args {
        ["constants"] => None,
        ["postgres", url] => Some(Arc::new(PostgresStore::connect(env, url.parse()?).await?)),
        ["alone", dir] => Some(Arc::new(
            RaftStore::open(env, dir, Options::default()).await?,
        )),
        [role, dir, first] => Some(
            members::open(
                env,
                dir.as_ref(),
                first.as_ref(),
                *role == "learner",
                Options::default(),
            )
            .await?,
        ),
        _ => return Err("--serve needs a server kind and its directories".into()),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}", listener.local_addr()?);
    let Some(store) = store else {
        return constants::serve(env, listener).await;
    };
    let server = EtcdServer::new(env, store, ServerOptions::default());
    server.serve(listener, None, Cancel::new()).await;
    Ok(())
}
