//! `luthier doctor`: checks a machine before or after a start, and changes nothing.
//!
//! A check reports only what keeps the start, or a part of the cluster, from working with the given
//! flags. Each problem has a cause and a remedy.

mod cause;
mod cluster;
mod dns;
mod earlier_releases;
mod holds;
mod host;
mod mesh;
mod network;
mod plugin;
pub(crate) mod ranges;
mod remedies;
mod rootless;
mod start;
mod storage;
mod symptoms;

use crate::{
    Outcome,
    args::doctor::Doctor,
    cli::Command,
    config::is_given,
    discovery,
    invocation::Invocation,
    output::{print, wrap},
    own_parts::OwnParts,
    unit::{Manager, Unit},
};
use cause::Cause;
use start::Start;
use std::{ffi::OsString, fmt::Display};

const MAX_COLUMNS: usize = 100;
const NAME_COLUMNS: usize = 16;

#[derive(Debug, PartialEq, Eq)]
struct Problem {
    kind: Cause,
    cause: String,
    remedy: String,
}

impl Problem {
    fn new(cause: impl Display, remedy: impl Display) -> Self {
        Self {
            kind: Cause::Other,
            cause: cause.to_string(),
            remedy: remedy.to_string(),
        }
    }

    fn with_kind(self, kind: Cause) -> Self {
        Self { kind, ..self }
    }
}

/// The reason why a check does not apply.
#[derive(Debug)]
struct Skipped(&'static str);

/// The result of a check, which has passed if it has found no problem.
type Findings = Result<Vec<Problem>, Skipped>;

pub(crate) async fn run(args: &Doctor, invocation: &Invocation, parts: &OwnParts) -> Outcome {
    let of_service = flags_of_service(invocation, parts)?;
    let checked = of_service.as_ref().unwrap_or(invocation);
    let start = match &checked.cli.command {
        Command::Doctor(flags) => Start::new(flags, parts).await,
        _ => unreachable!("the command is `doctor`"),
    };
    if args.verbose {
        print(&format!("{}\n", start.describe()))?;
    }

    let mut count = 0;
    let mut checks = check(&start).await;
    let (mesh, peers) = mesh::check(&start).await;
    checks.push(("mesh", mesh));
    symptoms::remove(&mut checks);
    add_faults(&mut checks, &checked.start_faults);
    for (name, findings) in checks {
        count += findings.as_ref().map_or(0, Vec::len);
        print(&render(name, &findings, args.verbose))?;
    }
    for peer in peers {
        print(&paragraph("peer", &peer))?;
    }

    match count {
        0 => Ok(()),
        1 => Err("found 1 problem".into()),
        _ => Err(format!("found {count} problems").into()),
    }
}

async fn check(start: &Start<'_>) -> Vec<(&'static str, Findings)> {
    vec![
        ("root", host::root(start)),
        ("user-namespaces", rootless::user_namespaces(start)),
        ("subordinate-ids", rootless::subordinate_ids(start)),
        ("delegation", rootless::delegation(start)),
        ("gateway", rootless::gateway(start)),
        ("kernel", host::kernel(start)),
        ("cgroups", host::cgroups(start)),
        ("open-files", host::open_files(start)),
        ("runtime", host::runtime(start).await),
        ("clock", host::clock(start)),
        ("data-dir", storage::data_dir(start)),
        ("disk", storage::disk(start)),
        ("store", storage::store(start)),
        ("certificates", storage::certificates(start)),
        ("files", storage::files(start)),
        ("nft", network::nft(start).await),
        ("firewall", network::firewall(start).await),
        ("forwarding", network::forwarding(start)),
        ("ports", network::ports(start)),
        ("ranges", ranges::check(start)),
        ("cni", plugin::check(start).await),
        ("dns", dns::check(start).await),
        ("server", cluster::server(start).await),
        ("health", cluster::health(start).await),
        ("node", cluster::node(start).await),
        ("holds", holds::check(start).await),
    ]
}

/// Adds the faults of the configuration file to the check `files`, unless it has found them too.
fn add_faults(checks: &mut [(&'static str, Findings)], faults: &[String]) {
    let Some((_, findings)) = checks.iter_mut().find(|(name, _)| *name == "files") else {
        return;
    };
    for fault in faults {
        let problem = Problem::new(fault, "correct or remove that setting");
        match findings {
            Ok(known) if known.iter().any(|one| fault.contains(&one.cause)) => {}
            Ok(known) => known.push(problem),
            Err(_) => *findings = Ok(vec![problem]),
        }
    }
}

fn paragraph(label: &str, text: &str) -> String {
    // A message may come from the API.
    let text = text.replace(char::is_control, " ");
    let lines = wrap(&text, MAX_COLUMNS - NAME_COLUMNS);
    let indent = format!("\n{:NAME_COLUMNS$}", "");
    format!("{label:NAME_COLUMNS$}{}\n", lines.join(&indent))
}

fn render(name: &str, findings: &Findings, is_verbose: bool) -> String {
    let describe = |problem: &Problem| {
        let cause = paragraph(name, &format!("FAILED: {}", problem.cause));
        cause + &paragraph("", &format!("Remedy: {}", problem.remedy))
    };

    match findings {
        Ok(problems) if !problems.is_empty() => problems.iter().map(describe).collect(),
        _ if !is_verbose => String::new(),
        Ok(_) => paragraph(name, "ok"),
        Err(Skipped(reason)) => paragraph(name, &format!("skipped: {reason}")),
    }
}

/// Returns the flags of the installed service, unless something else describes a start.
fn flags_of_service(invocation: &Invocation, parts: &OwnParts) -> Outcome<Option<Invocation>> {
    let mut flags = invocation.command.get_arguments();
    let describes_start = flags.any(|arg| {
        let is_own = arg.get_id() == "verbose" || arg.is_global_set();
        !is_own && is_given(&invocation.given, arg)
    });
    // A unit of the administrator's may run anything.
    let installed = |manager: Manager| Unit::read(&manager.unit_dir().ok()?).ok()?;
    let of_user = Manager::of_this_user().and_then(installed);
    let Some(unit) = of_user.or_else(|| installed(Manager::System)) else {
        return Ok(None);
    };
    let [_, role, flags @ ..] = &unit.words[..] else {
        return Ok(None);
    };
    let is_of_service = |dir| unit.data_dir().is_ok_and(|own| own == Some(dir));
    if describes_start || !discovery::of_environment().is_none_or(is_of_service) {
        return Ok(None);
    }

    let mut words = Vec::from(["luthier", "doctor"].map(OsString::from));
    words.extend((role == "agent").then(|| OsString::from("--agent")));
    words.extend(flags.iter().map(OsString::from));
    match Invocation::parse(words, parts) {
        Ok(parsed) => Ok(Some(parsed)),
        Err(error) => {
            let cause = crate::usage_error::cause(&error);
            let path = unit.path.display();
            Err(format!("{path}: {cause}. Correct that, or run `luthier install` again").into())
        }
    }
}
