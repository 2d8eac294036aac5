//! `cargo xtask differential-controllers`: plays generated histories on Luthier and on Kubernetes,
//! with the benchmark's nodes, and compares responses, states, order and times.
//!
//! The systems run in turn, so that neither slows the other. Luthier plays each history exactly
//! once. Kubernetes has races of its own, so it plays a history again while one of Luthier's
//! results is missing from its runs.

mod compare;
mod facts;
mod generate;
mod history;
mod player;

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
const MAX_PRINTED_FINDINGS_PER_STEP: usize = 8;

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
    #[arg(long, default_value_t = 32, value_parser = between(1, 50))]
    parallel: usize,
    /// Number of runs on Kubernetes from which a result must be missing to count
    #[arg(long, default_value_t = 5, value_parser = between(1, 100))]
    reference_runs: usize,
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
    reference_runs: usize,
    findings: Vec<Finding>,
}

pub(crate) fn run(options: &Options) -> Outcome {
    if !systems::installed(Parts::All).contains(&Product::Kubernetes) {
        return Err("Kubernetes' programs are not installed".into());
    }
    for (field, reason) in KNOWN_DIFFERENCES {
        println!("not compared: {field}. {reason}");
    }

    let results = super::runtime()?.block_on(play_on_luthier(options))?;
    print_coverage(&results);
    super::runtime()?.block_on(compare_with_kubernetes(options, &results))
}

async fn play_on_luthier(options: &Options) -> Outcome<Results> {
    let player = &Player::start(Product::Luthier).await?;
    let runs = stream::iter(options.indices()).map(|index| async move {
        let history = generate::history(options.seed, index, 0);
        player.play(&history).await.map(|steps| (index, steps))
    });
    runs.buffer_unordered(options.parallel).try_collect().await
}

async fn compare_with_kubernetes(options: &Options, results: &Results) -> Outcome {
    let player = Player::start(Product::Kubernetes).await?;
    let verdicts = stream::iter(results).map(|(&index, ours)| judge(&player, options, index, ours));
    let mut verdicts = pin!(verdicts.buffer_unordered(options.parallel));

    let mut same = 0;
    let mut repeated = 0;
    let mut differing = 0;
    while differing < MAX_DIFFERING_HISTORIES
        && let Some(verdict) = verdicts.try_next().await?
    {
        if verdict.findings.is_empty() {
            same += 1;
            repeated += usize::from(verdict.reference_runs > 1);
        } else {
            differing += 1;
            print_findings(options, &verdict)?;
        }
    }

    let left = results.len() - same - differing;
    println!(
        "{same} histories agree ({repeated} after further runs on Kubernetes), \
         {differing} differ, {left} were not compared"
    );
    if differing > 0 {
        return Err("the controllers differ".into());
    }
    Ok(())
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
                reference_runs: references.len(),
                findings,
            });
        }
    }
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
        for finding in findings.iter().take(MAX_PRINTED_FINDINGS_PER_STEP) {
            println!("    ! {:?}: {}", finding.aspect, finding.description);
        }
        if findings.len() > MAX_PRINTED_FINDINGS_PER_STEP {
            println!("    ! {} findings in this step", findings.len());
        }
    }
    println!(
        "  repeat: cargo xtask differential-controllers --seed {seed} --only {index} --luthier {}",
        program()?.display()
    );
    Ok(())
}
