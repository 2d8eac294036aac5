//! The fleet's figures, as ratios to Nomad's.

use crate::{
    fleet::{Fleet, is_running, work_name},
    job::Job,
    load::{AGENTS, Figures, Orchestrator, WORKS, measure},
    nomad,
    usage::Usage,
};
use luthier_env::Env;
use luthier_lab::Outcome;
use luthier_orchestrator::fleet::{State, Work};

/// The title of each row, its figure, and the factor by which the fleet should be below Nomad.
const ROWS: [(&str, fn(&Figures) -> f64, f64); 4] = [
    ("server's CPU time, ms", |it| it.cpu_millis, 50.0),
    ("server's memory, MB", |it| it.megabytes, 10.0),
    ("create until seen running, ms", |it| it.start_millis, 30.0),
    ("added to a job of 200 ms, ms", |it| it.added_millis, 10.0),
];

pub(crate) async fn beside_nomad(env: &Env) -> Outcome {
    let fleet = measure_fleet(env).await?;
    print_figures(&fleet);
    let nomad = nomad::measure_isolated()?;

    println!("| {AGENTS} agents, {WORKS} works | Nomad | fleet | ratio | target |");
    println!("|---|--:|--:|--:|---|");
    for (title, figure, target) in ROWS {
        let [theirs, ours] = [&nomad, &fleet].map(figure);
        let factor = theirs / ours;
        let verdict = if factor >= target { "met" } else { "missed" };
        println!("| {title} | {theirs:.1} | {ours:.1} | 1/{factor:.1} | 1/{target}, {verdict} |");
    }
    Ok(())
}

pub(crate) async fn alone(env: &Env) -> Outcome {
    print_figures(&measure_fleet(env).await?);
    Ok(())
}

fn print_figures(fleet: &Figures) {
    for (title, figure, _) in ROWS {
        println!("{title}: {:.1}", figure(fleet));
    }
}

async fn measure_fleet(env: &Env) -> Outcome<Figures> {
    measure(env, &Fleet::start(env, AGENTS, WORKS).await?).await
}

impl Orchestrator for Fleet {
    async fn submit(&self, number: usize, millis: Option<u64>) -> Outcome {
        self.create(number..number + 1, &Job::new(millis)).await
    }

    async fn until_running(&self, number: usize) -> Outcome {
        self.client_for(number)
            .until(&work_name(number), is_running)
            .await?;
        Ok(())
    }

    async fn until_exited(&self, number: usize) -> Outcome {
        let has_exited = |work: &Work<Job>| work.state == State::Exited(0);
        self.client_for(number)
            .until(&work_name(number), has_exited)
            .await?;
        Ok(())
    }

    async fn count_running(&self) -> Outcome<usize> {
        Ok(self
            .client()
            .list()
            .await?
            .into_iter()
            .filter(is_running)
            .count())
    }

    fn server_usage(&self) -> Outcome<Usage> {
        self.usage()
    }
}
