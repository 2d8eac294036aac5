//! A server, which stores the containers' descriptions and chooses their agents.

use crate::{Result, app::App};
use luthier::fleet::{Machine, Role, Server, network::NetworkSettings};
use std::time::Duration;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The HOST:PORT at which others reach this server
    address: String,
    /// Joins other servers, with their server token
    #[arg(long, value_names = ["SERVERS", "TOKEN"], action = clap::ArgAction::Set)]
    join: Vec<String>,
    /// The range from which containers get their addresses
    #[arg(long, default_value = "10.88.0.0/16")]
    range: String,
    /// Encrypts the traffic between containers
    #[arg(long)]
    encrypt: bool,
    /// The seconds for which an agent may be silent before its containers move
    #[arg(long, default_value_t = 15)]
    agent_timeout: u64,
}

pub(crate) async fn run(machine: &Machine, options: Options) -> Result {
    let mut network = NetworkSettings::new(&options.range);
    if options.encrypt {
        network = network.with_encryption();
    }
    let mut builder = Server::builder::<App>(machine, &options.address)
        .with_network(network)
        .with_agent_timeout(Duration::from_secs(options.agent_timeout));
    if let [servers, token] = options.join.as_slice() {
        builder = builder.with_join(servers, token);
    }

    let server = builder.start().await?;
    println!("server token: {}", server.token(Role::Server));
    println!("agent token: {}", server.token(Role::Agent));
    println!("client token: {}", server.token(Role::Client));
    Err(server.stopped().await.into())
}
