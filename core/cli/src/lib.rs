//! The commands of the `luthier` binary, for a program that adds parts of its own.
//!
//! [`Cli`] is the only item. Use it as `luthier::cluster::Cli`, with the feature `cli` of `luthier`.
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe: see `output`

#[macro_use]
mod log;

mod about;
mod agent;
mod args;
mod backup;
mod catalog;
mod certificate;
mod cli;
mod cni;
mod components;
mod config;
mod connection;
mod console;
mod denial;
mod discovery;
mod dispatch;
mod displacement;
mod doctor;
mod down;
mod down_request;
mod envtest;
mod etcd;
mod explain;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod explore;
mod failure;
mod health;
mod help;
mod holds;
mod image;
mod install;
mod invalid_value;
mod invocation;
mod k3s;
mod kube_apiserver;
mod kubeconfig;
mod kubectl;
mod leftover_pods;
mod logging;
mod machine;
mod member;
mod mesh;
mod named;
mod node;
mod open_files;
mod output;
mod own_parts;
mod postgres;
mod program;
mod progress;
mod registries;
mod revoke;
mod rootless;
mod secrets_encrypt;
mod selection;
mod server;
mod server_files;
mod servers;
mod shell;
mod snapshot;
mod status;
mod systemd;
mod target;
mod terms;
mod test_server;
mod text_file;
mod token;
mod uninstall;
mod unit;
mod up;
mod usage_error;

pub use program::Cli;

use failure::{Context, Failure, Outcome};
