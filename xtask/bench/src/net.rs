//! `cargo xtask bench net`: pods, throughput, Services, policies and DNS. Each part has a network
//! namespace of its own.

mod attach;
mod dns;
mod hosts;
mod pods;
mod scale;
mod services;
mod throughput;
mod wireguard;

use crate::{Outcome, measurements::Measurements};
use futures::future::{FutureExt, LocalBoxFuture};

type Part = for<'a> fn(&'a mut Measurements) -> LocalBoxFuture<'a, Outcome>;

const PARTS: &[(&str, Part)] = &[
    // First, while the process has no freed memory that would hide their growth.
    ("policies", |f| scale::many_policies(f).boxed_local()),
    ("many-services", |f| scale::many_services(f).boxed_local()),
    ("latency", |f| scale::latency(f).boxed_local()),
    ("throughput", |f| throughput::run(f).boxed_local()),
    ("wireguard", |f| wireguard::run(f).boxed_local()),
    ("attach", |f| attach::run(f).boxed_local()),
    ("start", |f| pods::start(f).boxed_local()),
    ("dns", |f| dns::run(f).boxed_local()),
    ("services", |f| services::run(f).boxed_local()),
];

/// Runs every part, or the one named. A part that fails does not stop the others.
pub(crate) fn run(measurements: &mut Measurements, only: Option<&str>) -> Outcome {
    let chosen = |name: &str| only.is_none_or(|only| only == name);
    if !PARTS.iter().any(|(name, _)| chosen(name)) {
        let names = Vec::from_iter(PARTS.iter().map(|(name, _)| *name));
        return Err(format!("--workload takes one of {}", names.join(", ")).into());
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
