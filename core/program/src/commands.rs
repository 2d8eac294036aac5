//! The command line, after that of Nomad.
//!
//! | Module | Job |
//! |---|---|
//! | `program` | has the settings of a [`Program`] |
//! | `server`, `agent`, `dev` | run machines |
//! | `queues` | reads the queues of a server from its flags |
//! | `apply`, `manifest` | write what a file describes |
//! | `items`, `wait`, `streams` | show, delete, relocate, await and enter work |
//! | `machines`, `tokens`, `backups` | operate the fleet |
//! | `command` | joins a command's arguments to its action |
//! | `output`, `failure` | print |
//! | `signals` | waits for a request to stop |

mod agent;
mod apply;
mod backups;
mod command;
mod dev;
mod failure;
mod items;
mod machines;
mod manifest;
mod output;
#[cfg(feature = "postgres")]
mod postgres;
mod program;
mod queues;
mod server;
mod signals;
mod streams;
mod tokens;
mod wait;

pub use agent::Host;
pub use failure::CommandError;
pub use output::Table;
pub use program::Program;
pub use streams::attach;
use {
    agent::{AgentHooks, Capacity},
    command::Command,
    failure::Result,
    server::ServerHooks,
};

use command::Parts;
use failure::Failure;
use luthier_env::{error_chain, set_term_texts};
use luthier_orchestrator::fleet::{Spec, terms};
use luthier_store_raft::terms::RECORD_ADDRESS;
use schemars::JsonSchema;
use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
    sync::Arc,
};
use tracing_subscriber::{EnvFilter, filter::LevelFilter};

/// The code that a shell shows for a process which SIGPIPE has ended.
const CLOSED_PIPE: u8 = 141;

#[derive(clap::Args)]
#[group(skip)]
struct Completion {
    shell: clap_complete::Shell,
}

fn main<W: Spec + JsonSchema>(program: Program<W>) -> ExitCode {
    luthier_processes::run_if_asked();
    name_terms(program.site.name);
    run(program).unwrap_or_else(|error| {
        let cause = error.downcast_ref::<io::Error>();
        if cause.is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe) {
            return CLOSED_PIPE.into();
        }
        output::note(format_args!("error: {}", error_chain(&*error)));
        ExitCode::FAILURE
    })
}

fn run<W: Spec + JsonSchema>(program: Program<W>) -> Result<ExitCode> {
    start_logging(&program.variable_prefix)?;

    let mut commands = built_in(&program);
    for name in program.omitted {
        let position = commands.iter().position(|it| it.name() == name);
        commands.remove(position.ok_or(Failure::NotBuiltIn(name))?);
    }
    // The help lists the program's new commands first.
    let mut added = 0;
    for own in program.commands {
        if let Some(replaced) = commands.iter_mut().find(|it| it.name() == own.name()) {
            *replaced = own;
        } else {
            commands.insert(added, own);
            added += 1;
        }
    }

    let prefix = &program.variable_prefix;
    let mut root = clap::Command::new(program.site.name)
        .subcommands(commands.iter().map(|it| it.definition(prefix)))
        .subcommand_required(program.default.is_none())
        .arg_required_else_help(program.default.is_none());
    if let Some(about) = program.about {
        root = root.about(about);
    }

    let matches = root.clone().get_matches();
    let chosen = matches.subcommand().and_then(|(name, matches)| {
        Some((commands.into_iter().find(|it| it.name() == name)?, matches))
    });
    let Some((command, matches)) = chosen else {
        // Without a default, clap has required a command.
        return program.default.map_or(Ok(ExitCode::FAILURE), |run| run());
    };
    let parts = Parts {
        site: Arc::new(program.site),
        variable_prefix: program.variable_prefix,
        server: program.server,
        agent: program.agent,
        root,
    };
    command.run(parts, matches)
}

/// Returns the built-in commands, in the order of the help.
fn built_in<W: Spec + JsonSchema>(program: &Program<W>) -> Vec<Command<W>> {
    let mut commands = vec![
        dev::command(&program.server, &program.agent),
        server::command(&program.server),
        agent::command(&program.agent),
        apply::command(),
    ];
    commands.extend(items::commands());
    commands.push(wait::command());
    commands.extend(streams::commands());
    commands.extend(machines::commands());
    commands.push(tokens::command());
    commands.extend(backups::commands());

    let about = "Prints the script that completes commands in a shell";
    commands.push(Command::new("completion", about, complete));
    commands
}

fn complete<W>(mut parts: Parts<W>, arguments: Completion, _: &clap::ArgMatches) -> Result {
    // The generator panics if it cannot write.
    let mut script = vec![];
    clap_complete::generate(
        arguments.shell,
        &mut parts.root,
        parts.site.name,
        &mut script,
    );
    Ok(io::stdout().write_all(&script)?)
}

/// Makes the fleet's messages name flags and commands in place of methods.
fn name_terms(program: &str) {
    let texts = [
        (terms::ADDRESS, "--address".to_owned()),
        (terms::JOIN, "--join".to_owned()),
        (
            terms::ACCEPT_LOSS,
            format!("`{program} server --accept-loss {{0}}`"),
        ),
        (terms::RESTORE, format!("`{program} restore`")),
        (
            terms::RESTORE_KEYS,
            format!("`{program} restore --keys-only`"),
        ),
        (
            RECORD_ADDRESS,
            format!("with its old and its new --address, run `{program} move-server FROM TO`"),
        ),
    ];
    let texts = texts.map(|(term, text)| (term, &*text.leak()));
    set_term_texts(texts.to_vec().leak());
}

fn start_logging(variable_prefix: &str) -> Result {
    let variable = format!("{variable_prefix}_LOG");
    let filter = EnvFilter::builder()
        .with_default_directive(LevelFilter::INFO.into())
        .with_env_var(&variable)
        .from_env();
    let filter = filter.map_err(|cause| Failure::Variable(variable, cause.to_string()))?;

    // This fails only if the program has installed a subscriber of its own.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .log_internal_errors(false)
        .try_init();
    Ok(())
}
