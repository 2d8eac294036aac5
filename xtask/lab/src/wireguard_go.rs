//! wireguard-go, the reference implementation of WireGuard in userspace.

use crate::{Daemon, Outcome, find_program, output};
use std::{
    fmt::Write as _,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    os::unix::net::UnixStream,
    path::Path,
    process::Command,
};

/// The interface `wg0` on port 51820, with a key that is public knowledge. The process is killed
/// when this is dropped.
#[derive(Debug)]
pub struct WireGuardGo(Daemon);

impl WireGuardGo {
    /// The private and public keys of Alice and Bob in RFC 7748, section 6.1.
    const KEYS: [(&str, &str); 2] = [
        (
            "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
            "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
        ),
        (
            "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
            "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
        ),
    ];

    /// Returns the public key of the identity 0 or 1.
    pub fn public_key(identity: usize) -> [u8; 32] {
        let hex = Self::KEYS[identity].1;
        let byte = |at: usize| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16);
        std::array::from_fn(|at| byte(at).expect("the key is hexadecimal"))
    }

    /// Starts the program in the network namespace of the calling thread, with the key of the
    /// identity 0 or 1, and gives the interface `address`, such as `10.42.1.0/16`.
    ///
    /// # Errors
    /// Fails without root, wireguard-go or iproute2.
    pub fn start(identity: usize, address: &str, log: &Path) -> Outcome<Self> {
        let program = find_program("wireguard-go").ok_or("install wireguard-go")?;
        let ip = find_program("ip").ok_or("install iproute2")?;

        // Its socket has a fixed path below /run.
        let mut command = Command::new("unshare");
        let script = "mount -t tmpfs none /run && exec \"$0\" --foreground wg0";
        command.args(["--mount", "sh", "-c", script]).arg(program);
        command.env("LOG_LEVEL", "verbose");
        let started = Self(Daemon::start(command, log, "UAPI listener started")?);

        started.set(&format!(
            "private_key={}\nlisten_port=51820\n",
            Self::KEYS[identity].0
        ))?;
        output(Command::new(&ip).args(["address", "add", address, "dev", "wg0"]))?;
        output(Command::new(&ip).args(["link", "set", "wg0", "up"]))?;
        Ok(started)
    }

    /// Adds a peer that has the addresses `range`.
    ///
    /// # Errors
    /// Fails if the program rejects the peer.
    pub fn add_peer(&self, key: [u8; 32], endpoint: SocketAddr, range: &str) -> Outcome {
        let mut settings = "public_key=".to_owned();
        key.iter()
            .try_for_each(|byte| write!(settings, "{byte:02x}"))?;
        self.set(&format!(
            "{settings}\nendpoint={endpoint}\nallowed_ip={range}\n"
        ))
    }

    /// Sends a request of the protocol in <https://www.wireguard.com/xplatform/>.
    fn set(&self, settings: &str) -> Outcome {
        let path = format!("/proc/{}/root/run/wireguard/wg0.sock", self.0.id());
        let mut socket = UnixStream::connect(path)?;
        socket.write_all(format!("set=1\n{settings}\n").as_bytes())?;

        let mut response = String::new();
        BufReader::new(socket).read_line(&mut response)?;
        if response.trim() != "errno=0" {
            return Err(format!("wireguard-go: {response}{}", self.0.log()).into());
        }
        Ok(())
    }
}
