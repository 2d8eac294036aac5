//! The commands that save a fleet, and bring it back.

use super::{
    command::{Command, Parts, block_on},
    failure::{Failure, Result},
    output::{progress, say},
    tokens::{SERVER_TOKEN_HELP, explain_denial},
};
use clap::ArgMatches;
use luthier_env::RealDisk;
use luthier_orchestrator::fleet::{Backups, Client, Machine, Server, Spec};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

#[derive(clap::Args)]
#[group(skip)]
struct Restore {
    /// A file from a server's directory of backups
    file: PathBuf,
    /// The directory of the new server
    #[arg(long)]
    data_dir: PathBuf,
    /// Restores only the keys, to a server that still has its store
    #[arg(long)]
    keys_only: bool,
}

#[derive(clap::Args)]
#[group(skip)]
struct Recover {
    /// The directory of the surviving server
    #[arg(long)]
    data_dir: PathBuf,
}

pub(super) fn commands<W: Spec>() -> [Command<W>; 4] {
    [
        Command::remote("backup", "Makes one server save a backup now", back_up)
            .with_token(SERVER_TOKEN_HELP),
        Command::new(
            "restore",
            "Makes a stopped server the only one of a backup's fleet",
            restore,
        ),
        Command::new(
            "recover",
            "Makes a stopped server the only one of its fleet, after most servers are lost",
            recover,
        ),
        Command::remote(
            "confirm-restore",
            "Lets exclusive work start again, once `agents` lists every machine that may have runs",
            confirm,
        ),
    ]
}

async fn back_up<W: Spec>(client: &Client<W>, (): ()) -> Result {
    let bar = progress("saving", 1);
    let (server, name) = client.back_up().await.map_err(explain_denial)?;
    drop(bar);
    say(format_args!("the server {server} has saved {name}"))
}

fn restore<W>(parts: Parts<W>, options: Restore, _: &ArgMatches) -> Result {
    let (backups, name) = locate(&options.file).map_err(Failure::file("read", &options.file))?;
    block_on(async |env| {
        let _bar = progress("restoring", 1);
        let backup = backups.read(env, &name).await?;
        let machine = Machine::real(env, &options.data_dir);
        if options.keys_only {
            Ok(Server::restore_keys(&machine, backup).await?)
        } else {
            Ok(Server::restore(&machine, backup).await?)
        }
    })?;

    if options.keys_only {
        return say("restored the keys; start the server again");
    }
    say("restored the fleet")?;
    print_next_steps(parts.site.name)
}

/// Returns the directory of a backup's file, and its name there.
fn locate(file: &Path) -> io::Result<(Backups, String)> {
    let file = fs::canonicalize(file)?;
    let parts = file.parent().zip(file.file_name());
    let (directory, name) = parts
        .filter(|_| !file.is_dir())
        .ok_or_else(|| io::Error::other("it is a directory; name one backup in it"))?;
    let backups = Backups::on(Arc::new(RealDisk::read_only(directory)));
    Ok((backups, name.to_string_lossy().into_owned()))
}

fn recover<W>(parts: Parts<W>, Recover { data_dir }: Recover, _: &ArgMatches) -> Result {
    // The machine would create a directory whose name is mistyped.
    fs::metadata(&data_dir).map_err(Failure::file("open", &data_dir))?;
    block_on(async |env| Ok(Server::recover(&Machine::real(env, &data_dir)).await?))?;
    say("recovered the fleet")?;
    print_next_steps(parts.site.name)
}

fn print_next_steps(program: &str) -> Result {
    say(
        "Start this server at an --address that the agents know. Others --join with empty stores.",
    )?;
    say(format_args!(
        "Exclusive work waits for `{program} confirm-restore`."
    ))
}

async fn confirm<W: Spec>(client: &Client<W>, (): ()) -> Result {
    let bar = progress("waiting for the agents", 1);
    client.confirm_restore().await?;
    drop(bar);
    say("exclusive work may start")
}
