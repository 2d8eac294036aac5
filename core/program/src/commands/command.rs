//! One command: its arguments, its way to the servers, and its action.

use super::{
    AgentHooks, ServerHooks,
    failure::{Failure, Result},
};
use crate::site::Site;
use clap::{Arg, ArgMatches, Args, FromArgMatches};
use luthier_env::{Env, decode_text};
use luthier_orchestrator::fleet::{Client, Machine, Spec};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{ExitCode, Termination},
    sync::Arc,
    time::Duration,
};

pub(super) const DEFAULT_SERVER: &str = "127.0.0.1:7000";

/// A function that adds arguments to a command.
pub(super) type Flags = fn(clap::Command) -> clap::Command;

pub(crate) struct Command<W> {
    name: &'static str,
    about: &'static str,
    flags: Vec<Flags>,
    /// The token that it needs, if it calls servers.
    token: Option<&'static str>,
    action: Box<dyn FnOnce(Parts<W>, &ArgMatches) -> Result<ExitCode>>,
}

/// The parts of a program that an action can use.
pub(super) struct Parts<W> {
    pub(super) site: Arc<Site<W>>,
    pub(super) variable_prefix: String,
    pub(super) server: ServerHooks<W>,
    pub(super) agent: AgentHooks<W>,
    /// The definition of the whole command line.
    pub(super) root: clap::Command,
}

#[derive(Args)]
#[group(skip)]
struct AccessFlags {
    /// The HOST:PORT of one or more servers, separated by commas
    #[arg(long, default_value = DEFAULT_SERVER)]
    servers: String,
    #[arg(long)]
    token_file: PathBuf,
}

/// The servers to call, and the token for them.
pub(super) struct Access {
    pub(super) servers: String,
    pub(super) token: String,
}

impl<W: Spec> Command<W> {
    /// Creates a command that runs outside any async runtime.
    pub(super) fn new<A: Args, T: Termination>(
        name: &'static str,
        about: &'static str,
        run: impl FnOnce(Parts<W>, A, &ArgMatches) -> Result<T> + 'static,
    ) -> Self {
        Self {
            name,
            about,
            flags: vec![A::augment_args],
            token: None,
            action: Box::new(|parts, matches| {
                run(parts, A::from_arg_matches(matches)?, matches).map(T::report)
            }),
        }
    }

    /// Creates a command that needs only its arguments.
    pub(crate) fn local<A: Args, T: Termination>(
        name: &'static str,
        about: &'static str,
        run: impl FnOnce(A) -> Result<T> + 'static,
    ) -> Self {
        Self::new(name, about, |_, arguments, _| run(arguments))
    }

    /// Creates a command that gets a client.
    pub(crate) fn remote<A: Args, T: Termination>(
        name: &'static str,
        about: &'static str,
        run: impl AsyncFnOnce(&Client<W>, A) -> Result<T> + 'static,
    ) -> Self {
        let run = async |_: &Site<W>, client: &Client<W>, arguments| run(client, arguments).await;
        Self::on_site(name, about, run)
    }

    /// Creates a command that gets a client, and the program's columns and kinds.
    pub(super) fn on_site<A: Args, T: Termination>(
        name: &'static str,
        about: &'static str,
        run: impl AsyncFnOnce(&Site<W>, &Client<W>, A) -> Result<T> + 'static,
    ) -> Self {
        let command = Self::new(name, about, |parts, arguments, matches| {
            let Access { servers, token } = Access::read(matches)?;
            block_on(async |env| {
                // A client stores nothing in its machine's directory.
                let client = Client::new(&Machine::real(env, "."), &servers, &token)?;
                run(&parts.site, &client, arguments).await
            })
        });
        command.with_token("A copy of a server's client.token, or a token from `token create`")
    }

    pub(super) fn with_flags(mut self, flags: impl IntoIterator<Item = Flags>) -> Self {
        self.flags.extend(flags);
        self
    }

    /// Adds the flags of [`Access`], with this help for the token's file.
    pub(super) fn with_token(mut self, help: &'static str) -> Self {
        self.token = Some(help);
        self
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn definition(&self, variable_prefix: &str) -> clap::Command {
        let mut definition = clap::Command::new(self.name);
        for add in &self.flags {
            definition = add(definition);
        }
        if let Some(help) = self.token {
            definition = with_access(definition, variable_prefix, help);
        }
        // The comment on a struct of flags would replace these.
        definition.about(self.about).long_about(None)
    }

    pub(super) fn run(self, parts: Parts<W>, matches: &ArgMatches) -> Result<ExitCode> {
        (self.action)(parts, matches)
    }
}

/// Adds the flags to the innermost commands, so that they can come last.
fn with_access(command: clap::Command, prefix: &str, token_help: &'static str) -> clap::Command {
    if command.has_subcommands() {
        return command.mut_subcommands(|inner| with_access(inner, prefix, token_help));
    }
    let flags = AccessFlags::augment_args(clap::Command::new("access"));
    let flags = flags.mut_arg("token_file", |flag| flag.help(token_help));
    let with_variable = |flag: &Arg| {
        let variable = format!("{prefix}_{}", flag.get_id().as_str().to_uppercase());
        let flag = flag.clone().env(&*variable.leak());
        flag.help_heading("Connection")
    };
    command.args(flags.get_arguments().map(with_variable))
}

impl Access {
    pub(super) fn read(mut matches: &ArgMatches) -> Result<Self> {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        let flags = AccessFlags::from_arg_matches(matches)?;
        Ok(Self {
            servers: flags.servers,
            token: read_token(&flags.token_file)?,
        })
    }
}

pub(super) fn read_token(path: &Path) -> Result<String> {
    let text = fs::read(path).and_then(|bytes| decode_text(&bytes));
    Ok(text.map_err(Failure::file("read", path))?.trim().to_owned())
}

/// Runs `work` on a new async runtime.
pub(super) fn block_on<T>(work: impl AsyncFnOnce(&Env) -> Result<T>) -> Result<T> {
    let mut result = None;
    run(Box::pin(async { result = Some(work(&Env::real()).await) }))?;
    result.expect("the work should have ended")
}

/// It is not generic, so that a user's program compiles no runtime for each command.
fn run(work: futures::future::LocalBoxFuture<'_, ()>) -> Result {
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(work);
    // After `exec`, a thread may still wait for standard input.
    runtime.shutdown_background();
    Ok(())
}

/// Parses the value of a flag such as `--timeout 1m30s`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = luthier_apimachinery::duration::parse(text).ok();
    let positive = parsed.filter(|it| it.is_positive());
    let expected = "expected a positive duration in s, m or h, such as 90s, 1h30m or 720h";
    positive.map(|it| it.unsigned_abs()).ok_or(expected)
}
