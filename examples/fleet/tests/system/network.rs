//! A server and two agents as processes in network namespaces, with real containers.
#![allow(clippy::disallowed_methods, reason = "tests of real processes")]

#[path = "ranges.rs"]
mod ranges;

use luthier_lab::{Daemon, Image, Network, Topology, output, require};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_luthier-example-fleet");
const IMAGE: &str = "web:test";
const SERVER: &str = "10.77.0.1:7000";
const USER: &str = "4321";
/// It only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(90);

/// Serves `/cgi-bin/name`, and `/cgi-bin/ask?NAME`, which fetches the former from another container.
const WEB: &str = r#"
mkdir -p /tmp/cgi-bin && cd /tmp/cgi-bin
printf '#!/bin/sh\necho\necho "answer of %s"\n' "$(cat /proc/sys/kernel/random/uuid)" >name
printf '#!/bin/sh\necho\ntimeout 3 wget -qO- "http://$QUERY_STRING/cgi-bin/name" 2>&1\n' >ask
chmod +x name ask
trap exit TERM; httpd -f -p 80 -h /tmp & wait
"#;

/// A container, by its name, its agent's host and its published port.
#[derive(Clone, Copy)]
struct App(&'static str, usize, u16);

const LEFT: App = App("left", 1, 8001);
const RIGHT: App = App("right", 2, 8002);

/// The server on host 0, and agents on hosts 1 and 2. Dropping it purges the agents.
struct Fleet {
    daemons: [Option<Daemon>; 3],
    network: Network,
    directory: TempDir,
    flags: &'static [&'static str],
    /// The server's first output.
    tokens: String,
    is_rootless: bool,
}

impl Fleet {
    fn new(topology: Topology, flags: &'static [&'static str]) -> Self {
        require::root();
        require::programs(&["busybox", "ip", "nft"]);
        let mut fleet = Self {
            daemons: Default::default(),
            network: Network::enter_with(3, topology).unwrap(),
            directory: TempDir::with_prefix("fleet").unwrap(),
            flags,
            tokens: String::new(),
            is_rootless: false,
        };

        let image = Image::busybox().unwrap().with_command(&["sh", "-c", WEB]);
        let archive = image.archive(IMAGE).unwrap();
        for host in [1, 2] {
            let archives = fleet.directory(host).join("images/archives");
            fs::create_dir_all(&archives).unwrap();
            fs::write(archives.join("web.tar"), &archive).unwrap();
        }
        fleet.start(0);
        fleet.tokens = fleet.daemons[0].as_ref().unwrap().log();
        fleet
    }

    /// Gives host 1 to an ordinary user, who may have no way to the program's own path.
    fn without_root(mut self) -> Self {
        self.is_rootless = true;
        fs::set_permissions(&self.directory, fs::Permissions::from_mode(0o755)).unwrap();
        output(
            Command::new("cp")
                .arg(PROGRAM)
                .arg(self.directory(1).join("program")),
        )
        .unwrap();
        output(
            Command::new("chown")
                .args(["-R", &format!("{USER}:{USER}")])
                .arg(self.directory(1)),
        )
        .unwrap();
        self
    }

    fn directory(&self, host: usize) -> PathBuf {
        self.directory.path().join(host.to_string())
    }

    /// Returns the name of an agent. It also names a cgroup, so it is unique on the machine.
    fn name(&self, host: usize) -> String {
        format!(
            "{}-{host}",
            self.directory.path().file_name().unwrap().display()
        )
        .to_lowercase()
    }

    fn token(&self, role: &str) -> &str {
        crate::token(&self.tokens, role)
    }

    fn command(&self, host: usize, args: &[&str]) -> Command {
        let mut command = self.network.command(host);
        if self.is_rootless && host == 1 {
            command.args([
                "setpriv",
                "--reuid",
                USER,
                "--regid",
                USER,
                "--clear-groups",
            ]);
            command.args(["--pdeathsig", "KILL", "env", "-C", "/"]);
            command.arg(self.directory(host).join("program"));
        } else {
            command.arg(PROGRAM);
        }
        command.arg(self.directory(host)).args(args);
        command
    }

    fn start(&mut self, host: usize) {
        let log = self.directory(host).with_extension("log");
        let daemon = if host == 0 {
            // The containers must keep their names while their agent is down.
            let args = [&["server", SERVER, "--agent-timeout", "300"], self.flags].concat();
            Daemon::start(self.command(host, &args), &log, "client token")
        } else {
            let args = ["agent", SERVER, self.token("agent"), &self.name(host)];
            Daemon::start(self.command(host, &args), &log, "")
        };
        self.daemons[host] = Some(daemon.unwrap());
    }

    fn kill(&mut self, host: usize) {
        self.daemons[host] = None;
    }

    fn client(&self, verb: &str, args: &[&str]) {
        output(
            self.command(0, &[verb, SERVER, self.token("client")])
                .args(args),
        )
        .unwrap();
    }

    fn create(&self, App(name, host, port): App) {
        self.client(
            "create",
            &[
                name,
                IMAGE,
                "--agent",
                &self.name(host),
                "--publish",
                &port.to_string(),
            ],
        );
    }

    fn on(&self, host: usize, line: &str) -> String {
        output(self.network.command(host).args(line.split(' ')))
            .unwrap_or_else(|error| error.to_string())
    }

    /// Requests `path` from a container, at its published port.
    fn get(&self, App(_, host, port): App, path: &str) -> String {
        let address = self.network.ipv4(host);
        self.on(
            0,
            &format!("timeout 5 busybox wget -Y off -qO- http://{address}:{port}/cgi-bin/{path}"),
        )
    }

    /// Waits until `from` reaches `to` by its name. Returns the answer, which is unique to a run.
    #[track_caller]
    fn reaches(&self, from: App, to: App) -> String {
        let answer = until("answer of", || self.get(to, "name"));
        until(&answer, || self.get(from, &format!("ask?{}", to.0)))
    }

    /// Starts both agents, each with a container, and waits until those reach each other.
    fn connect(&mut self) -> [String; 2] {
        for app in [LEFT, RIGHT] {
            self.start(app.1);
            self.create(app);
        }
        self.answers()
    }

    #[track_caller]
    fn answers(&self) -> [String; 2] {
        [self.reaches(LEFT, RIGHT), self.reaches(RIGHT, LEFT)]
    }

    /// Restarts an agent without the server, and then changes the containers and an address.
    fn outlasts_changes(&mut self, before: [String; 2]) {
        self.kill(0);
        self.kill(1);
        self.start(1);
        assert_eq!(self.answers(), before);

        self.start(0);
        let late = App("late", 2, 8003);
        self.create(late);
        self.reaches(LEFT, late);
        self.client("delete", &["late"]);
        until("bad address", || {
            self.get(LEFT, "ask?late.default.svc.fleet.internal.")
        });

        self.network.renumber(2).unwrap();
        assert_eq!(self.answers(), before);
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.daemons = Default::default();
        let purged =
            [1, 2].map(|host| output(&mut self.command(host, &["purge", &self.name(host)])));
        if !std::thread::panicking() {
            assert!(purged.iter().all(Result::is_ok), "{purged:?}");
            assert_eq!(self.on(1, "nft list tables"), "");
            assert_eq!(self.on(1, "ip -brief link show up").lines().count(), 2);
        }
    }
}

/// Makes the router drop all else between the agents.
fn allow_only_wireguard() {
    let rules = "add table inet router; \
        add chain inet router forward { type filter hook forward priority 0; policy drop; }; \
        add rule inet router forward iifname eth0 accept; \
        add rule inet router forward oifname eth0 accept; \
        add rule inet router forward udp dport 51820 accept";
    output(Command::new("nft").arg(rules)).unwrap();
}

/// Waits until `probe` returns a text with `expected`.
#[track_caller]
fn until(expected: &str, probe: impl Fn() -> String) -> String {
    let start = Instant::now();
    loop {
        let found = probe();
        if found.contains(expected) {
            return found;
        }
        assert!(
            start.elapsed() < PATIENCE,
            "expected {expected:?}, found {found:?}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn containers_on_two_agents_reach_each_other_by_name_over_routes() {
    let mut fleet = Fleet::new(Topology::Link, &[]);
    let before = fleet.connect();
    until(
        &format!(".0/24 via {} dev eth0", fleet.network.ipv4(2)),
        || fleet.on(1, "ip route"),
    );

    // The kernel forwards and the standby answers.
    fleet.kill(1);
    assert_eq!(fleet.answers(), before);
    fleet.outlasts_changes(before);
}

#[test]
fn containers_on_two_agents_reach_each_other_by_name_over_the_mesh() {
    let mut fleet = Fleet::new(Topology::Routed, &["--encrypt"]);
    allow_only_wireguard();
    let before = fleet.connect();
    fleet.outlasts_changes(before);
}

#[test]
fn containers_of_an_agent_without_root_reach_each_other_by_name() {
    let mut fleet = Fleet::new(Topology::Link, &[]).without_root();
    let other = App("other", 1, 8002);
    fleet.start(1);
    fleet.create(LEFT);
    fleet.create(other);
    let before = fleet.reaches(LEFT, other);

    fleet.kill(1);
    fleet.start(1);
    assert_eq!(fleet.reaches(LEFT, other), before);
}

#[test]
fn agents_that_move_to_an_encrypted_fleet_do_not_keep_their_tunnels() {
    let mut fleet = Fleet::new(Topology::Routed, &[]);
    fleet.connect();
    fleet.daemons = Default::default();
    for old in [
        fleet.directory(0),
        fleet.directory(1).join("agent"),
        fleet.directory(2).join("agent"),
    ] {
        fs::remove_dir_all(old).unwrap();
    }

    allow_only_wireguard();
    fleet.flags = &["--encrypt"];
    fleet.start(0);
    fleet.tokens = fleet.daemons[0].as_ref().unwrap().log();
    let apps = [App("one", 1, 8003), App("two", 2, 8004)];
    for app in apps {
        fleet.start(app.1);
        fleet.create(app);
    }
    fleet.reaches(apps[0], apps[1]);
}
