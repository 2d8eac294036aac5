//! Three machines, each with a server and an agent, in namespaces for its network and processes.

use luthier_lab::{Network, output, require};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};
use tempfile::TempDir;

pub(crate) const HOSTS: usize = 3;
pub(crate) const LEASE: Duration = Duration::from_secs(15);
pub(crate) const PASSWORD: &str = "change-me";
pub(crate) const PSQL: &str = "/usr/lib/postgresql/15/bin/psql";

const SERVER_PROGRAMS: &str = "usr/lib/postgresql/15/bin";
/// PostgreSQL refuses root, and needs a user with a name.
const NOBODY: &str = "65534";
/// It only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(120);
/// The first process of a machine. At the end of its input, the kernel kills all others there.
const INIT: &str = "mount -t tmpfs shm /dev/shm && echo && cat";

pub(crate) struct Site {
    /// The machines that are on, by host.
    machines: BTreeMap<usize, Machine>,
    pub(crate) network: Network,
    directory: TempDir,
}

/// Dropping it is a power cut for its processes.
struct Machine {
    init: Child,
    daemons: Vec<Child>,
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) host: usize,
    pub(crate) term: u64,
    pub(crate) runs: u64,
    is_primary: bool,
    is_ready: bool,
}

impl Site {
    pub(crate) fn start() -> Self {
        require::root();
        require::programs(&["ip", PSQL]);
        let mut site = Self {
            machines: BTreeMap::new(),
            network: Network::enter(HOSTS).unwrap(),
            directory: TempDir::with_prefix("pgfleet").unwrap(),
        };

        // The user may have no way to the programs' own paths.
        site.copy(env!("CARGO_BIN_EXE_pgfleet"), "pgfleet");
        if !Path::new(PSQL).with_file_name("postgres").exists() {
            let unpacked = luthier_lab::tools_dir().join("postgresql-15");
            let server = unpacked.join(SERVER_PROGRAMS).join("postgres");
            require::program(server.to_str().unwrap());
            site.copy(unpacked, "postgresql");
        }
        output(Command::new("chown").arg(NOBODY).arg(site.path(""))).unwrap();

        for host in 0..HOSTS {
            site.boot(host);
            site.start_server(host);
            let log = site.path(&format!("server-{host}.log"));
            until("a server", || {
                fs::read_to_string(&log)
                    .unwrap()
                    .contains("server is ready")
            });
        }
        (0..HOSTS).for_each(|host| site.start_agent(host));
        site
    }

    pub(crate) fn power_on(&mut self, host: usize) {
        self.boot(host);
        self.start_server(host);
        self.start_agent(host);
    }

    /// Kills all processes of a machine, and waits for their end.
    pub(crate) fn power_off(&mut self, host: usize) {
        self.machines.remove(&host);
    }

    pub(crate) fn start_server(&mut self, host: usize) {
        let mut flags = format!("--address {}", server_address(host));
        if host > 0 {
            let first = server_address(0);
            flags += &format!(" --join {first} --token-file server-0/server.token");
        }
        self.start_daemon(host, "server", &flags);
    }

    pub(crate) fn start_agent(&mut self, host: usize) {
        let address = Network::address(host);
        let token = "--token-file server-0/agent.token";
        let flags = format!("--name host-{host} --address {address} {token}");
        self.start_daemon(host, "agent", &flags);
    }

    /// Kills a machine's `server` or `agent`, and nothing else.
    pub(crate) fn kill(&self, host: usize, daemon: &str) {
        self.kill_by_file(host, &self.path(&format!("{daemon}-{host}.pid")));
    }

    pub(crate) fn kill_postmaster(&self, host: usize) {
        self.kill_by_file(host, &self.place(host).join("data/postmaster.pid"));
    }

    /// Returns whether any process of PostgreSQL's server is on a machine.
    pub(crate) fn runs_postgres(&self, host: usize) -> bool {
        let mut names = self.shell(host, "cat /proc/[0-9]*/comm; true");
        let names = output(&mut names).unwrap();
        names.lines().any(|name| name == "postgres")
    }

    /// Sets a machine's port on the switch `up` or `down`.
    pub(crate) fn set_link(&self, host: usize, state: &str) {
        let mut ip = self.network.command(HOSTS);
        ip.arg(require::program("ip"));
        output(ip.args(["link", "set", &format!("port{host}"), state])).unwrap();
    }

    pub(crate) fn place(&self, host: usize) -> PathBuf {
        let mut places = fs::read_dir(self.path(&format!("agent-{host}/members/places"))).unwrap();
        places.next().unwrap().unwrap().path()
    }

    pub(crate) fn apply(&self, file: &str) -> Result<String, String> {
        fs::write(self.path("database.yaml"), file).unwrap();
        self.client(&["apply", "database.yaml"])
    }

    /// Runs a client's command on the switch, and returns its output or its error.
    pub(crate) fn client(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = self.network.command(HOSTS);
        command.current_dir(&self.directory);
        command.env("PGFLEET_SERVERS", servers());
        command.env("PGFLEET_TOKEN_FILE", "server-0/client.token");
        command.args(["timeout", "30", "./pgfleet"]).args(arguments);
        output(&mut command).map_err(|error| error.to_string())
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        let servers = self.list("servers");
        let leader = servers.iter().find(|it| it["schedules"] == true)?;
        (0..HOSTS).find(|host| leader["address"] == server_address(*host))
    }

    pub(crate) fn member(&self, host: usize) -> Member {
        self.wait_for_member("a member", |it| it.host == host)
    }

    pub(crate) fn primary(&self) -> Member {
        self.wait_for_member("a primary", |it| it.is_primary && it.is_ready)
    }

    pub(crate) fn wait_for_failover(&self, before: &Member) {
        self.wait_for_member("a failover", |it| {
            it.is_primary && it.is_ready && it.term > before.term && it.host != before.host
        });
    }

    /// Waits for a primary with two streaming standbys.
    pub(crate) fn wait_until_healthy(&self) {
        until("three ready members", || {
            let members = self.members();
            let is_current = |it: &Member| it.is_ready && it.term == members[0].term;
            members.len() == HOSTS && members.iter().all(is_current)
        });
    }

    fn wait_for_member(&self, what: &str, matches: impl Fn(&Member) -> bool) -> Member {
        let mut found = None;
        until(what, || {
            found = self.members().into_iter().find(&matches);
            found.is_some()
        });
        found.unwrap()
    }

    /// Returns the members that have an agent.
    fn members(&self) -> Vec<Member> {
        let parse = |work: &Value| {
            let spec = &work["spec"];
            Some(Member {
                host: work["agent"].as_str()?["host-".len()..].parse().unwrap(),
                term: spec["term"]["number"].as_u64().unwrap(),
                runs: work["runs"].as_u64().unwrap(),
                is_primary: spec["term"]["primary"]["index"] == spec["index"],
                is_ready: work["ready"] == true && work["outdated"] == false,
            })
        };
        self.list("list").iter().filter_map(parse).collect()
    }

    /// Returns the rows of a command, or none while the servers have no leader.
    fn list(&self, command: &str) -> Vec<Value> {
        let json = self.client(&[command, "--json"]);
        json.map_or(vec![], |json| serde_json::from_str(&json).unwrap())
    }

    fn boot(&mut self, host: usize) {
        let mut command = self.network.command(host);
        command.args(["unshare", "--pid", "--ipc", "--mount-proc", "--kill-child"]);
        command.args(["sh", "-c", INIT]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut init = command.spawn().unwrap();
        init.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let daemons = vec![];
        self.machines.insert(host, Machine { init, daemons });
    }

    fn start_daemon(&mut self, host: usize, daemon: &str, flags: &str) {
        let name = format!("{daemon}-{host}");
        let script =
            format!("echo $$ >{name}.pid; exec ./pgfleet {daemon} --data-dir {name} {flags}");
        let path = self.path(&format!("{name}.log"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();

        let mut command = self.shell(host, &script);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let machine = self.machines.get_mut(&host).unwrap();
        machine.daemons.push(command.spawn().unwrap());
    }

    /// Kills the process whose ID on that machine is the first line of a file.
    fn kill_by_file(&self, host: usize, file: &Path) {
        let text = fs::read_to_string(file).unwrap();
        let pid: u32 = text.lines().next().unwrap().parse().unwrap();
        output(&mut self.shell(host, &format!("kill -9 {pid}"))).unwrap();
    }

    /// Returns the command that runs a script on a machine, without root.
    fn shell(&self, host: usize, script: &str) -> Command {
        let namespaces = format!("/proc/{}/ns", self.machines[&host].init.id());
        let mut command = self.network.command(host);
        command.arg("nsenter");
        command.arg(format!("--pid={namespaces}/pid_for_children"));
        command.arg(format!("--ipc={namespaces}/ipc"));
        command.arg(format!("--mount={namespaces}/mnt"));
        command.args(["env", "-C"]).arg(self.path(""));
        command.args(["setpriv", "--reuid", NOBODY, "--regid", NOBODY]);
        command.args(["--clear-groups", "sh", "-c", script]);

        let unpacked = self.path("postgresql").join(SERVER_PROGRAMS);
        command.env_clear().stdin(Stdio::null());
        command.env("PATH", format!("{}:/usr/bin:/bin", unpacked.display()));
        command.env("PGFLEET_SERVERS", servers());
        command
    }

    fn copy(&self, from: impl AsRef<Path>, name: &str) {
        let mut cp = Command::new("cp");
        output(cp.arg("-R").arg(from.as_ref()).arg(self.path(name))).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.client(&["list"]).unwrap_or_else(|error| error));
            let mut tail = Command::new("sh");
            tail.args(["-c", "tail -n 30 *.log agent-*/members/logs/*"]);
            let _ = tail.current_dir(&self.directory).status();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // `wait` closes the input.
        let _ = self.init.wait();
        for daemon in &mut self.daemons {
            let _ = daemon.wait();
        }
    }
}

fn server_address(host: usize) -> String {
    format!("{}:7000", Network::address(host))
}

fn servers() -> String {
    Vec::from_iter((0..HOSTS).map(server_address)).join(",")
}

#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(500));
    }
}
