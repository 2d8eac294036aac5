//! The settings of a program.

use super::{AgentHooks, Capacity, Command, CommandError, Host, Result, ServerHooks};
use crate::{
    api_error::ApiError,
    objects::Kind,
    route::{Call, Route},
    site::{Column, Site},
};
use clap::Args;
use futures::FutureExt;
use luthier_env::Env;
use luthier_orchestrator::fleet::{Agent, Client, Driver, ServerBuilder, Spec, Work};
use luthier_store::Store;
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fmt,
    path::Path,
    process::{ExitCode, Termination},
    sync::Arc,
};

/// A whole orchestrator for work of the type `W`: its commands, its HTTP API and its status page.
///
/// `docs/sdk/fleet-program.md` has a guide, and the table of the commands.
///
/// # Expected flow
/// Build it at the start of `main`, outside any async runtime, and return [`main`](Self::main).
/// Nothing before that call touches the arguments, the signals or the logger.
///
/// # Caveats
/// Your flags share a command with the built-in ones, and `dev` has those of both `server` and
/// `agent`. clap needs their names, and the names of their structs, to differ. Only `--queue` gives
/// way to a flag of yours.
#[must_use = "nothing runs before main()"]
pub struct Program<W> {
    pub(crate) site: Site<W>,
    pub(crate) about: Option<&'static str>,
    pub(crate) variable_prefix: String,
    pub(crate) server: ServerHooks<W>,
    pub(crate) agent: AgentHooks<W>,
    pub(crate) commands: Vec<Command<W>>,
    pub(crate) omitted: Vec<&'static str>,
    pub(crate) default: Option<Box<dyn FnOnce() -> Result<ExitCode>>>,
}

impl<W: Spec + JsonSchema> Program<W> {
    /// Creates the program `name`, whose agents run work through the driver that `open` returns.
    ///
    /// An agent offers all cores and memory of its machine, unless its flags set other amounts.
    pub fn new<D: Driver<W>>(
        name: &'static str,
        open: impl AsyncFnOnce(&Host) -> Result<D, CommandError> + 'static,
    ) -> Self {
        Self::from_agent(name, async |host: &Host, capacity: Capacity| {
            let capacity = capacity.resources(host.env())?;
            let driver = open(host).await?;
            Ok(Agent::new(host.machine(), host.name(), capacity, driver))
        })
    }

    /// Creates the program `name`, whose agent `build` makes from flags of your own. These replace
    /// `--cpu-millis`, `--memory-mib` and `--resource`.
    pub fn from_agent<F: Args>(
        name: &'static str,
        build: impl AsyncFnOnce(&Host, F) -> Result<Agent<W>, CommandError> + 'static,
    ) -> Self {
        let agent = AgentHooks {
            flags: F::augment_args,
            prepare: None,
            build: Box::new(|host, matches| {
                async move { build(&host, F::from_arg_matches(&matches)?).await }.boxed_local()
            }),
            settings: vec![],
        };
        let in_variable = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        Self {
            site: Site::new(name),
            about: None,
            variable_prefix: name.to_uppercase().chars().map(in_variable).collect(),
            server: ServerHooks::default(),
            agent,
            commands: vec![],
            omitted: vec![],
            default: None,
        }
    }

    /// Sets the first line of `--help`.
    pub fn with_about(mut self, about: &'static str) -> Self {
        self.about = Some(about);
        self
    }

    /// Sets the prefix of the variables `PREFIX_SERVERS`, `PREFIX_TOKEN_FILE` and `PREFIX_LOG`. The
    /// default is the program's name in capitals, with `_` for each `-`.
    pub fn with_variable_prefix(mut self, prefix: &str) -> Self {
        prefix.clone_into(&mut self.variable_prefix);
        self
    }

    /// Changes the settings of each server, for example to add a [loop](ServerBuilder::with_loop).
    /// The built-in flags are applied afterwards.
    pub fn with_server(
        self,
        configure: impl FnOnce(ServerBuilder<W>) -> ServerBuilder<W> + 'static,
    ) -> Self {
        self.with_server_flags(|builder, (): ()| Ok(configure(builder)))
    }

    /// Adds the flags `F` to `server` and `dev`, and changes the server's settings by them.
    pub fn with_server_flags<F: Args>(
        mut self,
        configure: impl FnOnce(ServerBuilder<W>, F) -> Result<ServerBuilder<W>, CommandError> + 'static,
    ) -> Self {
        self.server.flags.push(F::augment_args);
        self.server.settings.push(Box::new(|builder, matches| {
            configure(builder, F::from_arg_matches(matches)?)
        }));
        self
    }

    /// Adds the flags `F` to `server` and `dev`, and keeps the fleet in the
    /// [store](ServerBuilder::with_store) that `open` returns for them. With `None` it is on Raft.
    pub fn with_store<F: Args>(
        mut self,
        open: impl AsyncFnOnce(&Env, F) -> Result<Option<Arc<dyn Store>>, CommandError> + 'static,
    ) -> Self {
        self.server.store_flags = F::augment_args;
        self.server.store = Box::new(|env, matches| {
            async move { open(&env, F::from_arg_matches(&matches)?).await }.boxed_local()
        });
        self
    }

    /// Adds the flag `--datastore-endpoint` to `server` and `dev`, which keeps the fleet in
    /// PostgreSQL. It takes the place of [`with_store`](Self::with_store).
    #[cfg(feature = "postgres")]
    pub fn with_postgres(self) -> Self {
        self.with_store(super::postgres::open)
    }

    /// Changes the settings of each agent, such as its [start timeout](Agent::with_start_timeout).
    pub fn with_agent(mut self, configure: impl FnOnce(Agent<W>) -> Agent<W> + 'static) -> Self {
        self.agent.settings.push(Box::new(configure));
        self
    }

    /// Calls `prepare` with an agent's name and directory before the async runtime starts. The
    /// process still has one thread, so it can enter namespaces.
    pub fn with_agent_preparation(
        mut self,
        prepare: impl FnOnce(&str, &Path) -> Result<(), CommandError> + 'static,
    ) -> Self {
        self.agent.prepare = Some(Box::new(prepare));
        self
    }

    /// Adds a kind of objects, which the API serves at `/v1/PLURAL`, and which `apply`, `list`,
    /// `describe` and `delete` take. Each is JSON at the key `PLURAL/NAME` of [`Client::store`].
    pub fn with_objects<T>(mut self, plural: &'static str) -> Self
    where
        T: DeserializeOwned + Serialize + JsonSchema,
    {
        self.site.kinds.push(Kind::new::<T>(plural));
        self
    }

    /// Adds a column to `list` and to the status page.
    pub fn with_column(
        mut self,
        heading: &'static str,
        cell: impl Fn(&Work<W>) -> String + Send + Sync + 'static,
    ) -> Self {
        let cell = Box::new(cell);
        self.site.columns.push(Column { heading, cell });
        self
    }

    /// Sets the least width of a column of `list`, `agents` and `servers`, in characters. The default
    /// is 12.
    pub fn with_min_column_width(mut self, chars: usize) -> Self {
        self.site.min_column_chars = chars;
        self
    }

    /// Adds a route such as `POST /v1/claim` or `GET /v1/scores/{name}` to the API and its OpenAPI
    /// document. `handler` gets the caller and the JSON body, for which `()` means none.
    ///
    /// A server refuses to start if `pattern` is malformed, or overlaps with another route.
    pub fn with_route<I, O, F>(
        mut self,
        pattern: &str,
        handler: impl Fn(Call<W>, I) -> F + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Send + 'static,
        O: Serialize + JsonSchema,
        F: Future<Output = Result<O, ApiError>> + Send + 'static,
    {
        self.site.routes.push(Route::of_user(pattern, handler));
        self
    }

    /// Adds a command with the arguments `A`, beside `--servers` and `--token-file`, for which it
    /// gets a client. It returns `()` or an [`ExitCode`], and replaces any command of this name.
    pub fn with_command<A: Args, T: Termination>(
        mut self,
        name: &'static str,
        about: &'static str,
        run: impl AsyncFnOnce(&Client<W>, A) -> Result<T, CommandError> + 'static,
    ) -> Self {
        self.commands.push(Command::remote(name, about, run));
        self
    }

    /// Adds a command that needs no server and no token. It runs outside any async runtime, and
    /// replaces any command of this name.
    pub fn with_local_command<A: Args, T: Termination>(
        mut self,
        name: &'static str,
        about: &'static str,
        run: impl FnOnce(A) -> Result<T, CommandError> + 'static,
    ) -> Self {
        self.commands.push(Command::local(name, about, run));
        self
    }

    /// Leaves out built-in commands. [`main`](Self::main) fails if there is none of such a name.
    ///
    /// It removes no right: the HTTP API still allows all that the caller's token does.
    pub fn without_commands(mut self, names: &[&'static str]) -> Self {
        self.omitted.extend(names);
        self
    }

    /// Sets what the program does without arguments, in place of printing its help. It runs outside
    /// any async runtime.
    pub fn with_default<T: Termination>(
        mut self,
        run: impl FnOnce() -> Result<T, CommandError> + 'static,
    ) -> Self {
        self.default = Some(Box::new(|| run().map(T::report)));
        self
    }

    /// Runs the command that the process's arguments name, and returns its exit code.
    ///
    /// It logs to stderr unless a `tracing` subscriber is installed, and makes the fleet's errors
    /// name this program's flags. If the driver for processes has started this process as a
    /// supervisor, it does only that job, so do nothing else before it.
    pub fn main(self) -> ExitCode {
        super::main(self)
    }
}

impl<W> fmt::Debug for Program<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Program({})", self.site.name)
    }
}
