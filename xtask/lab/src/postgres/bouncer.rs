//! The connection pooler.

use super::{Folder, PASSWORD, Postgres, succeed, unprivileged, unused_address, url_of};
use crate::{Daemon, require, tools_dir};
use std::{net::SocketAddr, process::Command};

/// PgBouncer in transaction mode, which hands its two connections to the clients in turn.
#[derive(Debug)]
pub struct PgBouncer {
    _daemon: Daemon,
    address: SocketAddr,
    _folder: Folder,
}

impl PgBouncer {
    /// Starts a pooler in front of `server`.
    ///
    /// # Panics
    /// Panics if it is not installed, or does not start.
    pub fn start(server: &Postgres) -> Self {
        let folder = Folder::create();
        let unpacked = tools_dir().join("pgbouncer");
        require::program(&unpacked.join("usr/sbin/pgbouncer").to_string_lossy());
        // The pooler's user may have no way to the checkout.
        let programs = folder.0.join("programs");
        succeed(Command::new("cp").arg("-a").arg(unpacked).arg(&programs));

        let address = unused_address();
        let users = folder.write("users", &format!("\"app\" \"{PASSWORD}\"\n"));
        let settings = format!(
            "[databases]\napp = host={} port={}\n\
             [pgbouncer]\nlisten_addr = {}\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = scram-sha-256\nauth_file = {}\npool_mode = transaction\n\
             default_pool_size = 2\nserver_round_robin = 1\nserver_login_retry = 1\n",
            server.address().ip(),
            server.address().port(),
            address.ip(),
            address.port(),
            users.display()
        );

        let mut command = unprivileged(&programs.join("usr/sbin/pgbouncer"));
        let libraries = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        command.env("LD_LIBRARY_PATH", programs.join(libraries));
        command.arg(folder.write("pgbouncer.ini", &settings));
        let daemon = Daemon::start(command, &folder.0.join("log"), "process up");
        Self {
            _daemon: daemon.expect("PgBouncer should start"),
            address,
            _folder: folder,
        }
    }

    /// Returns the URL of the database `app` through the pooler.
    pub fn url(&self) -> String {
        url_of(&[self.address])
    }
}
