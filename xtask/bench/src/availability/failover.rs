//! Three masters under load, and one fault after the other.

use super::{
    Size, ensure, eventually,
    ledger::WRITERS,
    load::Load,
    masters::Masters,
    network::{self, HOSTS},
};
use crate::{
    Outcome,
    figures::{Figures, median},
};
use futures::future::{try_join, try_join_all};
use nix::sys::signal::Signal;
use std::{sync::Arc, time::Duration};

/// Milliseconds without an acknowledged write that a fault may cost, and that the median kill may.
const WORST: f64 = 2000.0;
const MEDIAN: f64 = 1000.0;
/// Undisturbed load before each fault.
const CALM: Duration = Duration::from_secs(1);
/// So long before a leader is back, reads are sent to it.
const HEAD_START: Duration = Duration::from_millis(300);

/// How a leader is away while its process lives.
#[derive(Clone, Copy)]
enum Absence {
    /// At this hook of its firewall.
    Cut(&'static str),
    Frozen,
}

/// With their names and seconds.
const ABSENCES: [(&str, Absence, u64); 3] = [
    ("leader hears nobody", Absence::Cut("input"), 6),
    ("nobody hears the leader", Absence::Cut("output"), 6),
    ("leader frozen for 10 s", Absence::Frozen, 10),
];

struct Failover<'a> {
    masters: &'a mut Masters,
    figures: &'a mut Figures,
    load: Arc<Load>,
    /// What each fault has cost.
    outages: Vec<Duration>,
}

pub(super) async fn run(masters: &mut Masters, figures: &mut Figures, size: &Size) -> Outcome {
    let client = masters.serve(0, "--cluster-init").await?;
    masters.join(1, 0).await?;
    masters.join(2, 0).await?;
    let load = Load::start(client, 0, size.rate).await?;
    let begun = masters.env.now();
    let mut run = Failover {
        masters,
        figures,
        load,
        outages: vec![],
    };
    for n in 1..=size.kills {
        run.kill(n).await?;
    }
    run.figures.time(
        "failover: median kill, unavailable",
        median(run.outages.clone()),
        Some(MEDIAN),
    );
    run.wipe().await?;
    for (name, absence, seconds) in ABSENCES {
        run.absent(name, absence, Duration::from_secs(seconds))
            .await?;
    }
    run.rates(run.masters.env.now() - begun, size.rate);
    run.load.judge("failover", &HOSTS, run.figures).await
}

impl Failover<'_> {
    async fn kill(&mut self, n: u32) -> Outcome {
        let [leader, ..] = self.prepare().await?;
        self.masters.stop(leader, Signal::SIGKILL).await?;
        self.load.settle().await?;
        self.masters.serve(leader, "").await?;
        self.recovered(&format!("kill {n}")).await
    }

    async fn wipe(&mut self) -> Outcome {
        let [_, follower, other] = self.prepare().await?;
        self.masters.stop(follower, Signal::SIGKILL).await?;
        self.masters.wipe(follower).await?;
        let begun = self.masters.env.now();
        self.masters.join(follower, other).await?;
        self.figures.time(
            "failover: follower wiped, votes after",
            self.masters.env.now() - begun,
            None,
        );
        self.masters.listed(follower, HOSTS.len()).await?;
        self.recovered("follower wiped").await
    }

    /// Reads wait in the leader's sockets when it comes back, ahead of the news that it leads no more.
    async fn absent(&mut self, name: &str, absence: Absence, time: Duration) -> Outcome {
        let [leader, ..] = self.prepare().await?;
        let (masters, load, env) = (&*self.masters, &self.load, &self.masters.env);
        let readers = try_join_all((0..WRITERS).map(|_| load.client.connect(leader))).await?;
        match absence {
            Absence::Cut(hook) => network::cut(&masters.network, leader, hook)?,
            Absence::Frozen => masters.signal(leader, Signal::SIGSTOP)?,
        }
        env.sleep(time - HEAD_START).await;
        let reads = readers
            .into_iter()
            .enumerate()
            .map(async |(n, mut connection)| {
                eventually(env, async || load.is_stale(&mut connection, n).await).await
            });
        let back = async {
            env.sleep(HEAD_START).await;
            match absence {
                Absence::Cut(_) => network::heal(&masters.network, leader),
                Absence::Frozen => masters.signal(leader, Signal::SIGCONT),
            }
        };
        let (reads, ()) = try_join(try_join_all(reads), back).await?;
        let stale = reads.into_iter().filter(|stale| *stale).count();
        self.figures
            .never(format!("failover: {name}, stale reads"), stale);
        self.recovered(name).await
    }

    /// Puts load on all masters. Returns their hosts, the leader's first.
    async fn prepare(&self) -> Outcome<[usize; 3]> {
        eventually(&self.masters.env, async || {
            let mut hosts = HOSTS;
            hosts.rotate_left(self.masters.leader().await?);
            self.load.spread(&hosts).await?;
            self.masters.env.sleep(CALM).await;
            ensure(
                self.masters.leader().await? == hosts[0],
                "the leader keeps changing",
            )?;
            Ok(hosts)
        })
        .await
    }

    async fn recovered(&mut self, name: &str) -> Outcome {
        self.load.settle().await?;
        let pause = self.load.ledger().take_pause();
        eprintln!("  {name}: {pause:.0?}");
        self.figures
            .time(format!("failover: {name}, unavailable"), pause, Some(WORST));
        self.outages.push(pause);
        Ok(())
    }

    fn rates(&mut self, whole: Duration, wanted: u32) {
        let writes = self.load.ledger().writes as f64;
        let available = whole - self.outages.iter().sum::<Duration>();
        for (when, time, floor) in [
            ("outages included", whole, None),
            ("between outages", available, Some(wanted.into())),
        ] {
            self.figures.rate(
                format!("failover: updates, {when}"),
                writes / time.as_secs_f64(),
                floor,
            );
        }
    }
}
