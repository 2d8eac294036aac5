//! The pods' way to other machines: pasta or slirp4netns behind a tap device.
//!
//! Sources: passt(1) and slirp4netns(1).

use crate::{Error, ErrorKind, Namespaces, cgroup, namespaces::GATEWAY_LOG_FILE, program};
use nix::net::if_::if_nametoindex;
use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

const DEVICE: &str = "uplink0";
const TUN: &str = "/dev/net/tun";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLLS: u32 = 1000;
const CONSEQUENCE: &str = "so pods cannot reach other machines";

/// The programs in the order of preference, each with its arguments up to the namespace's path.
///
/// The link is link-local, because the usual 10.0.2.0/24 is also the network of many virtual
/// machines. Both programs would by default pass connections to the gateway's address on to the
/// machine's loopback, and pasta would forward every port between the two loopbacks.
const PROGRAMS: [(&str, &str); 2] = [
    (
        "pasta",
        "--foreground --quiet --runas 0 --ipv4-only --config-net --mtu 1500 --ns-ifname uplink0 \
         --address 169.254.41.100 --netmask 24 --gateway 169.254.41.2 --no-map-gw --no-dhcp \
         --tcp-ports none --udp-ports none --tcp-ns none --udp-ns none --no-netns-quit \
         --netns-only --netns",
    ),
    (
        "slirp4netns",
        "--configure --mtu 1500 --cidr 169.254.41.0/24 --disable-host-loopback --disable-dns \
         --enable-seccomp --netns-type path",
    ),
];

/// The program that carries IPv4 traffic from a node's network namespace to other machines, as
/// connections of the user. It does not lead to the machine's loopback.
///
/// The program outlives this value and this process, until the namespaces are
/// [destroyed](Namespaces::destroy). It takes only packets from the node's own address on that
/// link, so those of pods must be masqueraded.
#[derive(Debug)]
pub struct Gateway {
    namespaces: &'static Namespaces,
    /// The program, if this value has started it.
    process: Option<Child>,
}

impl Gateway {
    /// Returns the gateway of `namespaces`, and starts nothing.
    pub fn new(namespaces: &'static Namespaces) -> Self {
        Self {
            namespaces,
            process: None,
        }
    }

    /// Checks that one of the programs is installed, and that the user may create tap devices.
    ///
    /// # Errors
    /// [`ErrorKind::NoGateway`] with a remedy.
    pub fn check() -> Result<(), Error> {
        installed().map(drop)
    }

    /// Starts a program unless one runs, and waits until the node has a default route. Call it on a
    /// thread that is on the machine's network. Blocks.
    ///
    /// # Errors
    /// [`ErrorKind::NoGateway`] with a remedy. pasta does not start on a machine that is offline,
    /// so a later call may succeed.
    pub fn ensure(&mut self) -> Result<(), Error> {
        self.process
            .take_if(|process| !matches!(process.try_wait(), Ok(None)));
        // The device vanishes with its program.
        let find = || Ok(if_nametoindex(DEVICE)?);
        if self.namespaces.in_network(find).is_ok() {
            return Ok(());
        }

        let mut failures = Vec::new();
        for (name, path, arguments) in installed()? {
            let mut command = Command::new(path);
            command.args(arguments.split_whitespace());
            command.arg(self.namespaces.network_path()?);
            command.args((name == "slirp4netns").then_some(DEVICE));
            match self.start(command) {
                Ok(()) => return Ok(()),
                Err(error) => failures.push(format!("{name} has failed ({error})")),
            }
        }
        Err(Error::lack(
            ErrorKind::NoGateway,
            format!("{}, {CONSEQUENCE}", failures.join(", and ")),
            "if this machine is offline, the node tries again by itself. Otherwise install the \
             other of the packages passt and slirp4netns",
        ))
    }

    fn start(&mut self, mut command: Command) -> io::Result<()> {
        let run_dir = self.namespaces.run_dir();
        let log = run_dir.join(GATEWAY_LOG_FILE);
        let mut process = command
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;

        if let Err(error) = self.namespaces.in_network(|| await_route(&mut process)) {
            let _ = process.kill();
            process.wait()?;
            let messages = fs::read_to_string(&log).unwrap_or_default();
            let last = messages.lines().last().map(str::to_owned);
            return Err(last.map_or(error, io::Error::other));
        }
        if self.namespaces.has_holder() {
            cgroup::place_apart(run_dir, process.id());
        }
        self.process = Some(process);
        Ok(())
    }
}

/// Returns the name, the path and the arguments of each program that is installed.
fn installed() -> Result<Vec<(&'static str, PathBuf, &'static str)>, Error> {
    let find = |(name, arguments)| Some((name, program::find(name)?, arguments));
    let found = Vec::from_iter(PROGRAMS.into_iter().filter_map(find));
    if found.is_empty() {
        return Err(Error::lack(
            ErrorKind::NoGateway,
            format!("neither pasta nor slirp4netns is installed, {CONSEQUENCE}"),
            "install the package passt or slirp4netns",
        ));
    }

    match File::options().read(true).write(true).open(TUN) {
        Ok(_) => Ok(found),
        Err(error) => Err(Error::lack(
            ErrorKind::NoGateway,
            format!("{TUN} cannot be opened ({error}), {CONSEQUENCE}"),
            format!("run `sudo modprobe tun` and `sudo chmod 666 {TUN}`"),
        )),
    }
}

/// Waits until the calling thread's namespace has a default route through the device.
#[expect(clippy::disallowed_methods, reason = "polls a real process")]
fn await_route(process: &mut Child) -> io::Result<()> {
    let default_route = format!("\n{DEVICE}\t00000000\t");
    for _ in 0..MAX_POLLS {
        if let Some(status) = process.try_wait()? {
            return Err(io::Error::other(status.to_string()));
        }
        if fs::read_to_string("/proc/thread-self/net/route")?.contains(&default_route) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other("it has set up no route"))
}
