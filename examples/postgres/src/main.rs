//! A PostgreSQL service. Each database has a primary and two standbys, and fails over by itself.
//!
//! The servers run `controller.rs`, which applies the rule in `failover.rs`. The agents run
//! `driver.rs`, which starts `roles.rs` for each member. `README.md` has a walk-through:
//!
//! ```text
//! cargo run -p luthier-example-postgres -- --help
//! ```

mod controller;
mod database;
mod disk;
mod driver;
mod failover;
mod postgres;
mod roles;

use controller::Controller;
use database::{Database, MEMBERS, Member};
use driver::Members;
use luthier::fleet::{Client, Program, program::CommandError};
use std::{
    io::{self, Write},
    net::SocketAddr,
    process::ExitCode,
};

type Result<T = ()> = std::result::Result<T, CommandError>;

/// With these, libpq finds the primary, and leaves one that has fallen silent.
const URL_PARAMETERS: &str = "target_session_attrs=read-write&connect_timeout=2\
    &keepalives_idle=2&keepalives_interval=1&tcp_user_timeout=4000";

#[derive(clap::Args)]
struct Target {
    database: String,
}

fn main() -> ExitCode {
    Program::<Member>::new("pgfleet", async |host| Members::open(host))
        .with_about(env!("CARGO_PKG_DESCRIPTION"))
        .with_objects::<Database>("databases")
        .with_server(|server| server.with_loop(Controller::new))
        .with_column("TERM", |member| member.spec.term.number.to_string())
        .with_column("ROLE", |member| member.spec.role().to_owned())
        .with_column("READY", |member| member.is_ready().to_string())
        .with_command("url", "Prints a database's URL for libpq", print_url)
        .with_local_command("member", "Runs a member. Only agents call it.", roles::run)
        // It has one agent, and a database needs three.
        .without_commands(&["dev"])
        .main()
}

async fn print_url(client: &Client<Member>, Target { database }: Target) -> Result {
    let mut hosts = vec![];
    for index in 0..MEMBERS {
        let name = Member::name(&database, index);
        let work = client.get(&name).await?;
        let member = work.ok_or(format!("there is no member {name}"))?.spec;
        let address = member.address.ok_or(format!("{name} has no address yet"))?;
        hosts.push(SocketAddr::new(address, member.settings.port.get()).to_string());
    }

    let hosts = hosts.join(",");
    let url = format!("postgresql://postgres@{hosts}/postgres?{URL_PARAMETERS}");
    Ok(writeln!(io::stdout(), "{url}")?)
}
