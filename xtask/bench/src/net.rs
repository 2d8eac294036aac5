//! `cargo xtask bench net`: pod start, Services and DNS, each in a network namespace of its own.

mod dns;
mod pods;
mod services;

use crate::{Outcome, measurements::Measurements};
use futures::future::{FutureExt, LocalBoxFuture};

type Part = for<'a> fn(&'a mut Measurements) -> LocalBoxFuture<'a, Outcome>;

const PARTS: &[(&str, Part)] = &[
    ("attach", |f| pods::attach(f).boxed_local()),
    ("start", |f| pods::start(f).boxed_local()),
    ("dns", |f| dns::run(f).boxed_local()),
    ("services", |f| services::run(f).boxed_local()),
];

/// Runs every part, or the one named. A part that fails does not stop the others.
pub(crate) fn run(measurements: &mut Measurements, only: Option<&str>) -> Outcome {
    let chosen = |name: &str| only.is_none_or(|only| only == name);
    if !PARTS.iter().any(|(name, _)| chosen(name)) {
        return Err("--workload takes attach, start, dns or services".into());
    }
    let mut failures = vec![];
    for (name, part) in PARTS.iter().filter(|(name, _)| chosen(name)) {
        // The runtime's threads inherit the namespace, so each part needs a new runtime.
        luthier_lab::isolate()?;
        if let Err(why) = tokio::runtime::Runtime::new()?.block_on(part(measurements)) {
            failures.push(format!("{name}: {why}"));
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("\n").into())
    }
}
