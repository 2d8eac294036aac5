//! The command `server`.

use super::{
    command::{Command, DEFAULT_SERVER, Flags, Parts, block_on, read_token},
    failure::{Failure, Result},
    output::say,
    queues,
    signals::Signals,
};
use crate::api::{self, PlainHttp};
use clap::ArgMatches;
use futures::{FutureExt, future::LocalBoxFuture};
use luthier_env::{Env, RealDisk, replace_file};
use luthier_orchestrator::fleet::{
    Backups, Loss, Machine, Role, Server, ServerBuilder, Spec,
    kit::{self, Guests},
};
use luthier_pki::{Credentials, ServerIdentity, read_pem};
use luthier_store::Store;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use schemars::JsonSchema;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

const TOKEN_FILES: [(Role, &str); 4] = [
    (Role::Reader, "reader.token"),
    (Role::Server, "server.token"),
    (Role::Agent, "agent.token"),
    (Role::Client, "client.token"),
];

type Setting<W> = Box<dyn FnOnce(ServerBuilder<W>, &ArgMatches) -> Result<ServerBuilder<W>>>;
type Opening = LocalBoxFuture<'static, Result<Option<Arc<dyn Store>>>>;

/// The user's additions to a server.
pub(crate) struct ServerHooks<W> {
    pub(crate) flags: Vec<Flags>,
    pub(crate) settings: Vec<Setting<W>>,
    pub(crate) store_flags: Flags,
    pub(crate) store: Box<dyn FnOnce(Env, ArgMatches) -> Opening>,
}

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Options {
    /// The directory of this server's state, of the token files and of ca.crt
    #[arg(long)]
    data_dir: PathBuf,
    /// The HOST:PORT at which others reach this server and its HTTP API. Raft uses the next port.
    #[arg(long, default_value = DEFAULT_SERVER)]
    address: String,
    /// The IP:PORT to bind in place of --address, as behind NAT
    #[arg(long)]
    listen: Option<String>,
    /// The servers to join, separated by commas
    #[arg(long, requires = "token_file")]
    join: Option<String>,
    /// A copy of their server.token
    #[arg(long, requires = "join")]
    token_file: Option<PathBuf>,
    /// The directory of the scheduled backups [default: DATA_DIR/backups]
    #[arg(long)]
    backup_dir: Option<PathBuf>,
    /// The PEM file of the HTTP API's certificate, in place of one from the fleet's CA
    #[arg(long, requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The PEM file of that certificate's key
    #[arg(long, requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// A further host name or IP address for the certificate from the fleet's CA
    #[arg(long, value_delimiter = ',', conflicts_with = "tls_cert")]
    tls_san: Vec<String>,
    /// Gives up a lost part of the state, instead of refusing to start
    #[arg(long, value_name = "PART", ignore_case = true)]
    accept_loss: Vec<LostPart>,
}

#[derive(Copy, Clone, clap::ValueEnum)]
enum LostPart {
    Store,
    History,
    Keys,
}

pub(super) fn command<W: Spec + JsonSchema>(hooks: &ServerHooks<W>) -> Command<W> {
    let about = "Runs a server, and prints its address once it is ready";
    let command = Command::new(
        "server",
        about,
        |parts: Parts<W>, options: Options, matches: &ArgMatches| {
            block_on(async |env| run(env, parts, &options, matches).await)
        },
    );
    command
        .with_flags(hooks.all_flags())
        .with_flags([queues::flag as Flags])
}

async fn run<W: Spec + JsonSchema>(
    env: &Env,
    parts: Parts<W>,
    options: &Options,
    matches: &ArgMatches,
) -> Result {
    raise_open_files();
    let mut signals = Signals::new()?;
    let guests = api::guests(parts.site, PlainHttp::Refused)?;
    let starting = parts.server.start(env, options, guests, matches);
    // A server that has yet to start leads nothing, and a joining one asks for its vote last.
    let Some(server) = signals.race(starting).await.transpose()? else {
        return Ok(());
    };

    let serve = async {
        tracing::info!(address = server.address(), "the server is ready");
        if let Err(error) = say(server.address()) {
            tracing::warn!(%error, "cannot print the server's address");
        }
        Err(server.stopped().await.into())
    };
    if let Some(failed) = signals.race(serve).await {
        return failed;
    }
    tracing::info!("the server hands over and stops");
    signals.finish(server.stop()).await
}

impl<W: Spec> ServerHooks<W> {
    pub(super) fn all_flags(&self) -> Vec<Flags> {
        [&self.flags[..], &[self.store_flags]].concat()
    }

    /// Starts a server, and writes its tokens and its CA to its directory.
    pub(super) async fn start(
        self,
        env: &Env,
        options: &Options,
        guests: Guests,
        matches: &ArgMatches,
    ) -> Result<Server<dyn Store>> {
        let machine = Machine::real(env, &options.data_dir);
        let mut builder = Server::builder(&machine, &options.address);
        let store = (self.store)(env.clone(), matches.clone()).await?;

        // The flag overrides the program's own backups, and those override the default.
        if store.is_none() && options.backup_dir.is_none() {
            builder = builder.with_backups(backups_in(&options.data_dir.join("backups"))?);
        }
        for configure in self.settings {
            builder = configure(builder, matches)?;
        }
        let builder = queues::configure(builder, matches)?;
        let builder = options.configure(env, builder, guests)?;
        let server = match store {
            Some(store) => builder.with_store(store).start().await?,
            None => builder.start().await?.into(),
        };

        // Only their owner can read these files, which is not true of most logs.
        let authority = kit::authority_pem(&server);
        write_if_changed(&options.data_dir.join("ca.crt"), authority)?;
        for (role, name) in TOKEN_FILES {
            write_if_changed(&options.data_dir.join(name), &server.token(role))?;
        }
        Ok(server)
    }
}

impl<W> Default for ServerHooks<W> {
    fn default() -> Self {
        Self {
            flags: vec![],
            settings: vec![],
            store_flags: |command| command,
            store: Box::new(|_, _| async { Ok(None) }.boxed_local()),
        }
    }
}

impl Options {
    /// Returns the options of a fleet's only server.
    pub(super) fn alone(data_dir: &Path, address: String) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            address,
            listen: None,
            join: None,
            token_file: None,
            backup_dir: None,
            tls_cert: None,
            tls_key: None,
            tls_san: vec![],
            accept_loss: vec![],
        }
    }

    fn configure<W: Spec>(
        &self,
        env: &Env,
        mut builder: ServerBuilder<W>,
        mut guests: Guests,
    ) -> Result<ServerBuilder<W>> {
        if let Some(address) = &self.listen {
            builder = builder.listen(address);
        }
        if let (Some(servers), Some(token_file)) = (&self.join, &self.token_file) {
            builder = builder.with_join(servers, &read_token(token_file)?);
        }
        if let Some(directory) = &self.backup_dir {
            builder = builder.with_backups(backups_in(directory)?);
        }
        for part in &self.accept_loss {
            builder = builder.with_accepted_loss(match part {
                LostPart::Store => Loss::Store,
                LostPart::History => Loss::History,
                LostPart::Keys => Loss::Keys,
            });
        }

        guests.names.clone_from(&self.tls_san);
        if let Some((chain, key)) = self.tls_cert.clone().zip(self.tls_key.clone()) {
            let files = format!("{} and {}", chain.display(), key.display());
            let identity = ServerIdentity::renewed(env, move || read_credentials(&chain, &key));
            guests.identity = Some(identity.map_err(|cause| Failure::Certificate(files, cause))?);
        }
        Ok(kit::with_guests(builder, guests))
    }
}

fn backups_in(directory: &Path) -> Result<Backups> {
    let disk = RealDisk::new(directory).map_err(Failure::file("create", directory))?;
    Ok(Backups::on(Arc::new(disk)))
}

/// Raises the soft limit to the hard one. A login shell's 1,024 would bound the server's clients.
fn raise_open_files() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

fn read_credentials(chain: &Path, key: &Path) -> luthier_pki::Result<Credentials> {
    let read = |path| read_pem(path).map_err(Failure::file("read", path));
    match (read(chain), read(key)) {
        (Ok(chain), Ok(key)) => Credentials::new(chain, key),
        // A file that cannot be read counts as empty, and becomes the cause of that error.
        (Err(cause), _) | (_, Err(cause)) => {
            Credentials::new("", "").map_err(|error| error.with_source(cause))
        }
    }
}

/// Leaves a file alone that has the content, so that a restart needs no room for it.
fn write_if_changed(path: &Path, content: &str) -> Result {
    if !fs::read(path).is_ok_and(|old| old == content.as_bytes()) {
        replace_file(path, content.as_bytes()).map_err(Failure::file("write", path))?;
    }
    Ok(())
}
