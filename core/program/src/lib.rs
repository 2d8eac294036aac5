//! The commands, the HTTP API and the status page of a fleet.
//!
//! A [`Program`] turns a spec and a driver into a whole orchestrator. `examples/arena.rs` is one,
//! and `docs/sdk/fleet-program.md` is the guide.
//!
//! | To add | Use | With |
//! |---|---|---|
//! | a driver | [`Program::new`] | [`Host`] |
//! | a command | [`Program::with_command`] | [`CommandError`], [`Table`], [`printable`], [`attach`] |
//! | a route | [`Program::with_route`] | [`Call`], [`ApiError`] |
//!
//! # Invariants
//! - Commands and routes call a fleet's client with the caller's token. They have no rule of their
//!   own about work or rights.
//! - Only [`Program::main`] touches the process's arguments, signals and logger.

mod api;
mod api_error;
mod commands;
mod escapes;
mod objects;
mod page;
mod reply;
mod route;
mod site;
mod strict;
mod views;

pub use api_error::ApiError;
pub use commands::{CommandError, Host, Program, Table, attach};
pub use escapes::printable;
pub use route::Call;
