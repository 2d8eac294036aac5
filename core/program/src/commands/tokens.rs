//! The commands under `token`.

use super::{
    command::{Command, parse_duration},
    failure::{CommandError, Failure, Result},
    output::{Format, Table, print_json, say},
};
use luthier_orchestrator::fleet::{
    self, Capability, Client, ErrorKind, Grant, Role, Spec, TokenStatus,
};
use serde::Serialize;
use std::time::Duration;

pub(super) const SERVER_TOKEN_HELP: &str = "A copy of a server's server.token";

#[derive(clap::Args)]
#[group(skip)]
struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Issues a token, and prints it
    Create(Create),
    /// Lists the issued tokens that are valid
    List(Format),
    /// Ends a token at once, with its watches and streams
    Revoke {
        /// The ID from `token list`, or the whole token
        id: String,
    },
}

#[derive(clap::Args)]
#[group(skip)]
struct Create {
    /// The capabilities of the token, separated by commas
    #[arg(long, value_delimiter = ',', required_unless_present = "role")]
    allow: Vec<Allowed>,
    /// The tenant to whose work and objects it is confined
    #[arg(long)]
    scope: Option<String>,
    /// The highest priority of its work [default: 0 with --scope, and else no limit]
    #[arg(long, allow_negative_numbers = true)]
    max_priority: Option<i32>,
    /// Gives it all rights of a role instead
    #[arg(long, conflicts_with_all = ["allow", "scope", "max_priority"])]
    role: Option<RoleName>,
    /// The time after which it expires, such as 90m or 720h
    #[arg(long, default_value = "24h", value_parser = parse_duration)]
    ttl: Duration,
}

#[derive(Copy, Clone, PartialEq, clap::ValueEnum)]
enum Allowed {
    /// Getting, listing and watching
    Read,
    /// Creating, updating and deleting
    Write,
    /// Logs, and commands in runs
    Stream,
    /// Draining and removing machines
    Operate,
}

#[derive(Copy, Clone, clap::ValueEnum)]
enum RoleName {
    Server,
    Agent,
    Client,
    Reader,
}

#[derive(Serialize)]
struct TokenView {
    id: String,
    role: String,
    scope: Option<String>,
    /// It is null for a token with all rights of its role.
    allow: Option<Vec<String>>,
    max_priority: Option<i32>,
    /// Seconds since 1970.
    expires: u64,
}

pub(super) fn command<W: Spec>() -> Command<W> {
    let command = Command::remote("token", "Issues, lists and revokes tokens", run);
    command.with_token(SERVER_TOKEN_HELP)
}

async fn run<W: Spec>(client: &Client<W>, options: Options) -> Result {
    match options.action {
        Action::Create(options) => create(client, options).await,
        Action::List(format) => list(client, &format).await,
        Action::Revoke { id } => {
            client.revoke_token(&id).await.map_err(explain_denial)?;
            say("revoked the token")
        }
    }
}

async fn create<W: Spec>(client: &Client<W>, options: Create) -> Result {
    let issued = match options.role {
        Some(role) => client.issue_token(role.into(), options.ttl).await,
        None => {
            client
                .issue_token_with(&options.grant()?, options.ttl)
                .await
        }
    };
    say(issued.map_err(explain_denial)?)
}

async fn list<W: Spec>(client: &Client<W>, format: &Format) -> Result {
    let tokens = client.tokens().await.map_err(explain_denial)?;
    let tokens = Vec::from_iter(tokens.into_iter().map(TokenView::from));
    if format.json {
        return print_json(&tokens);
    }

    let now = Duration::from_nanos(client.env().wall().0).as_secs();
    let mut table = Table::new(["ID", "ROLE", "SCOPE", "ALLOW", "MAX-PRIORITY", "EXPIRES-IN"]);
    for token in tokens {
        let minutes = token.expires.saturating_sub(now) / 60;
        let cells = [
            Some(token.id),
            Some(token.role),
            token.scope,
            token.allow.map(|all| all.join(",")),
            token.max_priority.map(|limit| limit.to_string()),
            Some(format!("{}h{}m", minutes / 60, minutes % 60)),
        ];
        table.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    Ok(table.print()?)
}

/// Converts the error of a call that needs the server token.
pub(super) fn explain_denial(error: fleet::Error) -> CommandError {
    if *error.kind() == ErrorKind::Denied {
        return Failure::NeedsServerToken(error.into()).into();
    }
    error.into()
}

impl Create {
    fn grant(&self) -> Result<Grant> {
        if !self.allow.contains(&Allowed::Read) {
            return Err(Failure::AllowWithoutRead.into());
        }
        let mut grant = Grant::read_only();
        for allowed in &self.allow {
            grant = grant.with_capability(match allowed {
                Allowed::Read => Capability::Read,
                Allowed::Write => Capability::Write,
                Allowed::Stream => Capability::Stream,
                Allowed::Operate => Capability::Operate,
            });
        }
        if let Some(scope) = &self.scope {
            grant = grant.with_scope(scope);
        }
        if let Some(priority) = self.max_priority {
            grant = grant.with_max_priority(priority);
        }
        Ok(grant)
    }
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Self {
        match name {
            RoleName::Server => Self::Server,
            RoleName::Agent => Self::Agent,
            RoleName::Client => Self::Client,
            RoleName::Reader => Self::Reader,
        }
    }
}

impl From<TokenStatus> for TokenView {
    fn from(token: TokenStatus) -> Self {
        let grant = token.grant.as_ref();
        Self {
            role: format!("{:?}", token.role).to_lowercase(),
            scope: grant.and_then(Grant::scope).map(str::to_owned),
            allow: grant.map(|it| it.capabilities().map(|it| it.to_string()).collect()),
            max_priority: grant.and_then(Grant::max_priority),
            expires: Duration::from_nanos(token.expires().0).as_secs(),
            id: token.id,
        }
    }
}
