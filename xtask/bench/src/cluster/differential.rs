//! `cargo xtask differential-controllers`: plays generated histories on Luthier and on Kubernetes,
//! with the benchmark's nodes, and compares responses, states, order and times.
//!
//! The systems run in turn, so that neither slows the other. Kubernetes has races of its own, so it
//! plays a history again while one of Luthier's results is missing from its runs. A wrong response
//! or state on Luthier is final. A late reaction may be a stall of the machine, so it is always
//! printed, but fails the test only if the same step is late in a second run.

mod compare;
mod facts;
mod generate;
mod history;
mod player;
mod stalls;

use super::between;
use crate::{
    Outcome,
    process::program,
    systems::{self, Parts, Product},
};
use compare::{Finding, KNOWN_DIFFERENCES};
use futures::{StreamExt, TryStreamExt, stream};
use history::StepResult;
use player::Player;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
};

/// The number of differing histories that ends a run. Each costs all runs of the reference.
const MAX_DIFFERING_HISTORIES: usize = 20;
/// The limit for each step and aspect.
const MAX_PRINTED_FINDINGS: usize = 5;

#[derive(clap::Args, Debug)]
#[command(after_help = "Through xtask, `--luthier FILE` tests that binary, not a release build.")]
pub(crate) struct Options {
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of histories
    #[arg(long, default_value_t = 300, value_parser = between(1, 10_000))]
    count: usize,
    /// Play only the histories with these numbers, comma-separated
    #[arg(long, value_delimiter = ',')]
    only: Vec<usize>,
    /// Number of histories at a time, each in its own namespace
    #[arg(long, default_value_t = 16, value_parser = between(1, 50))]
    parallel: usize,
    /// Number of runs on Kubernetes from which a result must be missing to count
    #[arg(long, default_value_t = 5, value_parser = between(1, 100))]
    reference_runs: usize,
    /// Print every reaction with its time, on both systems
    #[arg(long)]
    trace: bool,
}

impl Options {
    fn indices(&self) -> BTreeSet<usize> {
        if self.only.is_empty() {
            return (0..self.count).collect();
        }
        self.only.iter().copied().collect()
    }
}

/// Luthier's results, by the number of the history.
type Results = BTreeMap<usize, Vec<StepResult>>;

/// The result of comparing one history.
struct Verdict {
    index: usize,
    /// Kubernetes' runs.
    references: Vec<Vec<StepResult>>,
    findings: Vec<Finding>,
}

impl Verdict {
    /// Returns whether there is a finding that needs no second run.
    fn is_final(&self) -> bool {
        self.findings.iter().any(|found| !found.aspect.is_timing())
    }
}

pub(crate) fn run(options: &Options) -> Outcome {
    if !systems::installed(Parts::All).contains(&Product::Kubernetes) {
        return Err("Kubernetes' programs are not installed".into());
    }
    for (field, reason) in KNOWN_DIFFERENCES {
        println!("not compared: {field}. {reason}");
    }

    let results = super::runtime()?.block_on(play_on_luthier(options, options.indices(), 0))?;
    print_coverage(&results);
    let mut verdicts = super::runtime()?.block_on(compare_with_kubernetes(options, &results))?;
    let compared = verdicts.len();
    verdicts.retain(|verdict| !verdict.findings.is_empty());
    let same = compared - verdicts.len();

    verdicts.retain(|verdict| !verdict.is_final());
    let late_once = verdicts.len() - count_recurring(options, verdicts)?;
    let differing = compared - same - late_once;
    let left = results.len() - compared;
    println!(
        "{same} histories agree, {late_once} were late in only one of two runs, \
         {differing} differ, {left} were not compared"
    );
    if differing > 0 {
        return Err("the controllers differ".into());
    }
    Ok(())
}

async fn play_on_luthier(
    options: &Options,
    indices: BTreeSet<usize>,
    run: usize,
) -> Outcome<Results> {
    let player = &Player::start(Product::Luthier, options.trace).await?;
    let runs = stream::iter(indices).map(|index| async move {
        let history = generate::history(options.seed, index, run);
        player.play(&history).await.map(|steps| (index, steps))
    });
    let results: Results = runs
        .buffer_unordered(options.parallel)
        .try_collect()
        .await?;

    let percent = 100.0 * player.stalled_share();
    println!("luthier: stalls took {percent:.0}% of the run, and are left out of its times");
    Ok(results)
}

async fn compare_with_kubernetes(options: &Options, results: &Results) -> Outcome<Vec<Verdict>> {
    let player = Player::start(Product::Kubernetes, options.trace).await?;
    let pending = stream::iter(results).map(|(&index, ours)| judge(&player, options, index, ours));
    let mut pending = pin!(pending.buffer_unordered(options.parallel));

    let mut verdicts = Vec::new();
    let mut differing = 0;
    while differing < MAX_DIFFERING_HISTORIES
        && let Some(verdict) = pending.try_next().await?
    {
        if verdict.is_final() {
            differing += 1;
            print_findings(options, &verdict)?;
        }
        verdicts.push(verdict);
    }
    Ok(verdicts)
}

async fn judge(
    kubernetes: &Player,
    options: &Options,
    index: usize,
    ours: &[StepResult],
) -> Outcome<Verdict> {
    let mut references = Vec::new();
    loop {
        let history = generate::history(options.seed, index, references.len());
        references.push(kubernetes.play(&history).await?);

        let findings = compare::findings(ours, &references);
        if findings.is_empty() || references.len() == options.reference_runs {
            return Ok(Verdict {
                index,
                references,
                findings,
            });
        }
    }
}

/// Plays the histories that were late on Luthier again, and returns the number that still differ.
fn count_recurring(options: &Options, late: Vec<Verdict>) -> Outcome<usize> {
    if late.is_empty() {
        return Ok(0);
    }
    let indices = late.iter().map(|verdict| verdict.index).collect();
    let results = super::runtime()?.block_on(play_on_luthier(options, indices, 1))?;

    let mut recurring = 0;
    for first in late {
        let second = compare::findings(&results[&first.index], &first.references);
        let findings = compare::confirmed(&first.findings, second);
        if findings.is_empty() {
            for step in first.findings.chunk_by(|a, b| a.step == b.step) {
                let Finding {
                    step, description, ..
                } = &step[0];
                println!(
                    "history {}, step {step}, only once: {description}",
                    first.index
                );
            }
        } else {
            recurring += 1;
            print_findings(options, &Verdict { findings, ..first })?;
        }
    }
    Ok(recurring)
}

fn print_coverage(results: &Results) {
    let mut codes = BTreeMap::<u16, usize>::new();
    let mut reactions = 0;
    for step in results.values().flatten() {
        reactions += step.reactions.len();
        for code in step.codes.iter().flatten() {
            *codes.entry(*code).or_default() += 1;
        }
    }
    println!("luthier: {reactions} reactions; responses by code: {codes:?}");
}

fn print_findings(options: &Options, verdict: &Verdict) -> Outcome {
    let seed = options.seed;
    let index = verdict.index;
    let history = generate::history(seed, index, 0);
    println!("\nhistory {index} ({:?}) differs:", history.load);

    for (number, calls) in history.steps.iter().enumerate() {
        println!("  step {number}");
        for (position, call) in calls.iter().enumerate() {
            println!("    {position}: {call}");
        }

        let findings = Vec::from_iter(verdict.findings.iter().filter(|f| f.step == number));
        for of_aspect in findings.chunk_by(|a, b| a.aspect == b.aspect) {
            for finding in of_aspect.iter().take(MAX_PRINTED_FINDINGS) {
                println!("    ! {:?}: {}", finding.aspect, finding.description);
            }
            if of_aspect.len() > MAX_PRINTED_FINDINGS {
                println!("    ! and {} more", of_aspect.len() - MAX_PRINTED_FINDINGS);
            }
        }
    }
    println!(
        "  repeat: cargo xtask differential-controllers --seed {seed} --only {index} --luthier {}",
        program()?.display()
    );
    Ok(())
}
