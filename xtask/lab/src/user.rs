//! An ordinary user of one host, who exists only in its mount namespace.

use crate::{Network, Outcome, output};
use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Gives the host its own `/etc`, `/run` and `/dev/net`, and adds the user with subordinate IDs.
/// The files of the lab and the program appear below `/var/lib`, because the user may have no way
/// to their own paths.
const SET_UP: &str = r#"
id=$1 name=$2 lab=$3 program=$4
mount --make-rprivate /
mount -t tmpfs -o mode=755 none /run
mkdir /run/etc /run/etc.work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc.work none /etc
echo "$name:x:$id:$id::/var/lib/home:/bin/sh" >>/etc/passwd
echo "$name:x:$id:" >>/etc/group
echo "$name:300000:65536" | tee /etc/subuid >/etc/subgid
if [ -d /dev/net ]; then
    mount -t tmpfs -o mode=755 none /dev/net
    mknod -m 666 /dev/net/tun c 10 200
fi

chmod 755 "$lab" /var/lib
install -d -m 700 -o "$id" -g "$id" /var/lib/home "/run/user/$id"
install -d /var/lib/lab /var/lib/bin
touch /var/lib/bin/luthier
mount --bind "$lab" /var/lib/lab
mount --bind "$program" /var/lib/bin/luthier
mount --make-rshared /
"#;

/// Returns whether this process runs as root, for a test or a tool that adapts to its user.
#[expect(clippy::disallowed_methods, reason = "the one use in tests and tools")]
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// An ordinary user with 65,536 subordinate IDs, a home directory and `luthier` on the path.
#[derive(Debug)]
pub struct User {
    host: usize,
    lab: PathBuf,
}

impl User {
    /// The ID of the user and of its group.
    pub const ID: u32 = 4321;
    /// The name of the user and of its group.
    pub const NAME: &str = "dev";
    /// The user's home directory.
    pub const HOME: &str = "/var/lib/home";

    /// Creates the user on a host that has [its own mounts](Network::separate_mounts).
    pub(crate) fn create(
        network: &Network,
        host: usize,
        lab: &Path,
        luthier: &Path,
    ) -> Outcome<Self> {
        if network.mounts_path(host).is_none() {
            return Err("a user needs a host with a mount namespace of its own".into());
        }
        let mut command = network.command(host);
        command.args([
            "sh",
            "-euc",
            SET_UP,
            "sh",
            &Self::ID.to_string(),
            Self::NAME,
        ]);
        output(command.arg(lab).arg(luthier))?;
        Ok(Self {
            host,
            lab: lab.to_owned(),
        })
    }

    /// Returns a command that runs its arguments as the user, in the home directory.
    pub(crate) fn command(&self, network: &Network) -> Command {
        let id = Self::ID.to_string();
        let mut command = network.command(self.host);
        command.args(["setpriv", "--reuid", &id, "--regid", &id, "--clear-groups"]);
        // The change of the user clears the signal that the host's command has set.
        command.args(["--pdeathsig", "KILL", "env", "-i", "-C", Self::HOME]);
        command.arg("PATH=/var/lib/bin:/usr/bin:/bin");
        command.arg(format!("HOME={}", Self::HOME));
        command.arg(format!("XDG_RUNTIME_DIR=/run/user/{id}"));
        command.args(std::env::var("LUTHIER_LOG").map(|filter| format!("LUTHIER_LOG={filter}")));
        command
    }

    /// Returns the path at which the user sees a file of the lab.
    pub(crate) fn path(&self, path: &Path) -> PathBuf {
        let relative = path.strip_prefix(&self.lab);
        relative.map_or_else(
            |_| path.to_owned(),
            |rest| Path::new("/var/lib/lab").join(rest),
        )
    }
}
