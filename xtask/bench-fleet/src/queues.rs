//! `bench fleet queues`: the cost of a binding with queues and gangs, beside that of plain work,
//! and the queues' shares of a full fleet.

use crate::{
    children::Queues,
    fleet::{Fleet, next_change},
    queue_load::{Counts, Load, Mode, queue_name, weight},
    timed_scheduler::Totals,
};
use luthier_core::{Cache, Delta};
use luthier_env::Env;
use luthier_lab::Outcome;
use std::{
    cell::RefCell, collections::BTreeMap, convert::Infallible, num::NonZero, time::Duration,
};

const MAX_COST_RATIO: f64 = 2.0;
const MAX_DEVIATION: f64 = 0.05;
/// The part of the slots that must be taken for the fleet to count as full.
const MIN_FILL: f64 = 0.9;
/// In mean durations. The first works take equal shares, which need about one to even out.
const WARM_UP: f64 = 1.5;
const IDLE_TIME: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const REFILL_INTERVAL: Duration = Duration::from_millis(250);
const LOOP_SECONDS_METRIC: &str = "luthier_reconcile_seconds_total{loop=\"scheduler\"}";

/// Measures one load twice: as plain work, and with queues and gangs.
#[derive(clap::Parser)]
#[command(bin_name = "cargo xtask bench fleet queues")]
pub(crate) struct Size {
    /// The number of agents
    #[arg(long, default_value = "1000")]
    agents: NonZero<usize>,
    /// The works that fit on one agent
    #[arg(long, default_value = "10")]
    slots: NonZero<usize>,
    /// The works that wait
    #[arg(long, default_value = "100000")]
    works: NonZero<usize>,
    /// The number of queues, whose weights go from 1 to 4
    #[arg(long, default_value = "100")]
    queues: NonZero<usize>,
    /// The mean time for which a work runs
    #[arg(long, default_value = "20")]
    work_seconds: NonZero<u64>,
    /// The age until which single works can overtake a gang that does not fit yet
    #[arg(long, default_value = "600")]
    overtaking_seconds: u64,
    /// The time for which each load is measured
    #[arg(long, default_value = "30")]
    seconds: NonZero<u64>,
}

/// The totals of a fleet since its start.
struct Reading {
    cpu: Duration,
    loop_seconds: f64,
    scheduler: Totals,
    bound: usize,
    bound_members: usize,
}

/// The result for one load. Times are for each work that was bound.
struct Figures {
    bound: f64,
    gang_part: f64,
    cpu_micros: f64,
    loop_micros: f64,
    scheduler_micros: f64,
    attempts: f64,
    occupancy: Occupancy,
}

/// Averages over time.
struct Occupancy {
    /// The slots of each queue.
    slots: Vec<f64>,
    waiting: f64,
    has_queue_run_dry: bool,
}

pub(crate) async fn run(env: &Env, size: &Size) -> Outcome {
    let plain = measure(env, size, Mode::Plain).await?;
    let queued = measure(env, size, Mode::QueuesAndGangs).await?;

    let row = |label: &str, figure: &dyn Fn(&Figures) -> f64| {
        print!("{label:46} {:9.1} {:9.1}", figure(&plain), figure(&queued));
        figure(&queued) / figure(&plain)
    };
    let fact = |label, figure: &dyn Fn(&Figures) -> f64| {
        row(label, figure);
        println!();
    };
    let cost = |label, figure: &dyn Fn(&Figures) -> f64| {
        let ratio = row(label, figure);
        println!(" {ratio:6.2}");
        ratio
    };

    println!("{:46} {:>9} {:>9} {:>6}", "", "plain", "queues", "ratio");
    fact("works that wait", &|it| it.occupancy.waiting);
    fact("slots that are taken, %", &|it| {
        100.0 * it.occupancy.fill(size)
    });
    fact("works that were bound", &|it| it.bound);
    fact("of them in gangs, %", &|it| 100.0 * it.gang_part);
    fact("attempts of the scheduler for each", &|it| it.attempts);
    let ratios = [
        cost("server's CPU for each, µs", &|it| it.cpu_micros),
        cost("scheduling loop with its commits for each, µs", &|it| {
            it.loop_micros
        }),
        cost("scheduler's calls for each, µs", &|it| it.scheduler_micros),
    ];
    fact("worst deviation of a share, %", &|it| {
        100.0 * it.occupancy.worst_deviation()
    });
    queued.occupancy.print_shares();

    judge(
        size,
        &plain,
        &queued,
        ratios.into_iter().fold(0.0, f64::max),
    )
}

async fn measure(env: &Env, size: &Size, mode: Mode) -> Outcome<Figures> {
    let started = env.now();
    let declared = match mode {
        Mode::Plain => 0,
        Mode::QueuesAndGangs => size.queues.get(),
    };
    let queues = Queues {
        count: declared,
        overtaking_limit: Duration::from_secs(size.overtaking_seconds),
    };
    let fleet = Fleet::start_with(env, size.agents.get(), size.slots.get(), Some(queues)).await?;
    let idle_load = fleet.load(IDLE_TIME).await?;

    let mean_duration = Duration::from_secs(size.work_seconds.get());
    let works = size.works.get() + size.all_slots();
    let mut load = Load::new(mode, size.queues.get(), works, mean_duration);
    fleet.create_all(&load.take_missing()).await?;
    eprintln!(
        "{works} works with {declared} queues exist after {:.0?}",
        env.now() - started
    );

    let load = RefCell::new(load);
    let observation = async {
        env.sleep(mean_duration.mul_f64(WARM_UP)).await;
        observe(env, size, &fleet, &load, idle_load).await
    };
    luthier_env::select! {
        Err(error) = follow(env, &fleet, &load) => Err(error),
        Err(error) = refill(env, &fleet, &load) => Err(error),
        figures = observation => figures,
    }
}

async fn follow(env: &Env, fleet: &Fleet, load: &RefCell<Load>) -> Outcome<Infallible> {
    let watch = fleet.client().watch();
    let mut changes = watch.subscribe();
    loop {
        if let Delta::Upsert { old, new, .. } = next_change(env, &mut changes).await? {
            load.borrow_mut().record(old.as_deref(), &new)?;
        }
    }
}

async fn refill(env: &Env, fleet: &Fleet, load: &RefCell<Load>) -> Outcome<Infallible> {
    loop {
        env.sleep(REFILL_INTERVAL).await;
        let missing = load.borrow_mut().take_missing();
        fleet.create_all(&missing).await?;
    }
}

async fn observe(
    env: &Env,
    size: &Size,
    fleet: &Fleet,
    load: &RefCell<Load>,
    idle_load: f64,
) -> Outcome<Figures> {
    let before = Reading::take(fleet, load).await?;
    let started = env.now();
    let mut samples = vec![];
    while env.now() - started < Duration::from_secs(size.seconds.get()) {
        samples.push(load.borrow().queues.clone());
        env.sleep(SAMPLE_INTERVAL).await;
    }
    let after = Reading::take(fleet, load).await?;
    if after.bound <= before.bound {
        return Err("no work was bound during the measurement".into());
    }

    // Heartbeats cost the same under both loads, and would hide a part of the difference.
    let idle_cpu = (env.now() - started).mul_f64(idle_load);
    let bound = (after.bound - before.bound) as f64;
    let micros = |time: Duration| 1e6 * time.as_secs_f64() / bound;
    Ok(Figures {
        bound,
        gang_part: after.bound_members.saturating_sub(before.bound_members) as f64 / bound,
        cpu_micros: micros((after.cpu - before.cpu).saturating_sub(idle_cpu)),
        loop_micros: 1e6 * (after.loop_seconds - before.loop_seconds) / bound,
        scheduler_micros: micros(after.scheduler.time - before.scheduler.time),
        attempts: (after.scheduler.attempts - before.scheduler.attempts) as f64 / bound,
        occupancy: Occupancy::of(size, &samples),
    })
}

impl Size {
    fn all_slots(&self) -> usize {
        self.agents.get() * self.slots.get()
    }
}

impl Reading {
    async fn take(fleet: &Fleet, load: &RefCell<Load>) -> Outcome<Self> {
        let metrics = fleet.client().metrics().await?;
        let loop_seconds = metrics
            .lines()
            .find_map(|line| line.strip_prefix(LOOP_SECONDS_METRIC));
        let loop_seconds =
            loop_seconds.ok_or("the server has no metrics of its scheduling loop")?;

        let queues = &load.borrow().queues;
        Ok(Self {
            cpu: fleet.usage()?.cpu,
            loop_seconds: loop_seconds.trim().parse()?,
            scheduler: Totals::read(&fleet.server_output())?,
            bound: queues.iter().map(Counts::bound).sum(),
            bound_members: queues.iter().map(|it| it.bound_members).sum(),
        })
    }
}

impl Occupancy {
    fn of(size: &Size, samples: &[Vec<Counts>]) -> Self {
        let mean = |sum: usize| sum as f64 / samples.len() as f64;
        let slots = |queue: usize| mean(samples.iter().map(|it| it[queue].holding).sum());
        Self {
            slots: (0..size.queues.get()).map(slots).collect(),
            waiting: mean(samples.iter().flatten().map(|it| it.waiting).sum()),
            has_queue_run_dry: samples.iter().flatten().any(|it| it.waiting == 0),
        }
    }

    fn fill(&self, size: &Size) -> f64 {
        self.slots.iter().sum::<f64>() / size.all_slots() as f64
    }

    /// Returns the part of the taken slots that the weight of `queue` entitles it to.
    fn due(&self, queue: usize) -> f64 {
        let weights: u32 = (0..self.slots.len()).map(weight).sum();
        self.slots.iter().sum::<f64>() * f64::from(weight(queue)) / f64::from(weights)
    }

    fn deviation(&self, queue: usize) -> f64 {
        self.slots[queue] / self.due(queue) - 1.0
    }

    fn worst_deviation(&self) -> f64 {
        let deviations = (0..self.slots.len()).map(|queue| self.deviation(queue).abs());
        deviations.fold(0.0, f64::max)
    }

    fn print_shares(&self) {
        let mut by_weight = BTreeMap::<u32, Vec<usize>>::new();
        for queue in 0..self.slots.len() {
            by_weight.entry(weight(queue)).or_default().push(queue);
        }
        for (weight, queues) in by_weight {
            println!(
                "\nweight {weight}, which is due {:.1} slots:",
                self.due(queues[0])
            );
            for line in queues.chunks(5) {
                for &queue in line {
                    let percent = 100.0 * self.deviation(queue);
                    print!(
                        "{:>6} {:6.1} {percent:+5.1}%",
                        queue_name(queue),
                        self.slots[queue]
                    );
                }
                println!();
            }
        }
    }
}

fn judge(size: &Size, plain: &Figures, queued: &Figures, worst_ratio: f64) -> Outcome {
    for occupancy in [&plain.occupancy, &queued.occupancy] {
        if occupancy.has_queue_run_dry {
            return Err("a queue had no waiting work; raise --works".into());
        }
        if occupancy.fill(size) < MIN_FILL {
            return Err("the fleet was not full; raise --work-seconds".into());
        }
    }
    if queued.gang_part == 0.0 {
        return Err("no gang was bound; lower --overtaking-seconds".into());
    }
    if worst_ratio > MAX_COST_RATIO {
        return Err(
            format!("a binding must cost at most {MAX_COST_RATIO} times a plain one").into(),
        );
    }
    if queued.occupancy.worst_deviation() > MAX_DEVIATION {
        let percent = 100.0 * MAX_DEVIATION;
        return Err(format!("each queue must get its share within {percent}%").into());
    }
    Ok(())
}
