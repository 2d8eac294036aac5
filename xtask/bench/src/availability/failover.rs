//! The `failover` scenario: three servers under load, with one fault after another.

use super::{
    Size,
    checker::WRITERS,
    ensure, eventually,
    load::Load,
    network::{self, HOSTS},
    servers::Servers,
};
use crate::{
    Outcome,
    measurements::{Measurements, median},
};
use futures::future::{try_join, try_join_all};
use nix::sys::signal::Signal;
use std::{sync::Arc, time::Duration};

/// The duration of undisturbed load before each fault.
const STEADY_LOAD_DURATION: Duration = Duration::from_secs(1);
/// The time before the leader's return at which reads are sent to it.
const READ_LEAD_TIME: Duration = Duration::from_millis(300);

/// A fault that makes the leader unreachable while its process keeps running.
#[derive(Clone, Copy)]
enum Fault {
    /// Peer traffic is dropped at this nftables hook.
    Cut(&'static str),
    Frozen,
}

/// The faults, each with its name and its duration in seconds.
const FAULTS: [(&str, Fault, u64); 3] = [
    ("leader cut off inbound", Fault::Cut("input"), 6),
    ("leader cut off outbound", Fault::Cut("output"), 6),
    ("leader frozen for 10 s", Fault::Frozen, 10),
];

struct Failover<'a> {
    servers: &'a mut Servers,
    measurements: &'a mut Measurements,
    load: Arc<Load>,
    /// The outage that each fault caused.
    outages: Vec<Duration>,
}

pub(super) async fn run(
    servers: &mut Servers,
    measurements: &mut Measurements,
    size: &Size,
) -> Outcome {
    let client = servers.serve(0, "--cluster-init").await?;
    servers.join(1, 0).await?;
    servers.join(2, 0).await?;
    let load = Load::start(client, 0, size.rate).await?;
    let started = servers.env.now();
    let mut run = Failover {
        servers,
        measurements,
        load,
        outages: vec![],
    };
    for n in 1..=size.kills {
        run.kill(n).await?;
    }
    run.measurements.time(
        "failover: median kill, unavailable",
        median(run.outages.clone()),
    );
    run.wipe().await?;
    for (name, fault, seconds) in FAULTS {
        run.isolate_leader(name, fault, Duration::from_secs(seconds))
            .await?;
    }
    run.rates(run.servers.env.now() - started);
    run.load.verify("failover", &HOSTS, run.measurements).await
}

impl Failover<'_> {
    async fn kill(&mut self, n: u32) -> Outcome {
        let [leader, ..] = self.prepare().await?;
        self.servers.stop(leader, Signal::SIGKILL).await?;
        self.load.settle().await?;
        self.servers.serve(leader, "").await?;
        self.recovered(&format!("kill {n}")).await
    }

    async fn wipe(&mut self) -> Outcome {
        let [_, follower, other] = self.prepare().await?;
        self.servers.stop(follower, Signal::SIGKILL).await?;
        self.servers.wipe(follower).await?;
        let started = self.servers.env.now();
        self.servers.join(follower, other).await?;
        self.measurements.time(
            "failover: follower wiped, votes after",
            self.servers.env.now() - started,
        );
        self.servers.listed(follower, HOSTS.len()).await?;
        self.recovered("follower wiped").await
    }

    /// Makes the leader unreachable for `time`, and checks for stale reads. The reads are already
    /// queued in its sockets when it returns, before any message from the new leader.
    async fn isolate_leader(&mut self, name: &str, fault: Fault, time: Duration) -> Outcome {
        let [leader, ..] = self.prepare().await?;
        let (servers, load, env) = (&*self.servers, &self.load, &self.servers.env);
        let readers = try_join_all((0..WRITERS).map(|_| load.client.connect(leader))).await?;
        match fault {
            Fault::Cut(hook) => network::cut(&servers.network, leader, hook)?,
            Fault::Frozen => servers.signal(leader, Signal::SIGSTOP)?,
        }
        env.sleep(time - READ_LEAD_TIME).await;
        let reads = readers
            .into_iter()
            .enumerate()
            .map(async |(n, mut connection)| {
                eventually(env, async || load.is_stale(&mut connection, n).await).await
            });
        let back = async {
            env.sleep(READ_LEAD_TIME).await;
            match fault {
                Fault::Cut(_) => network::heal(&servers.network, leader),
                Fault::Frozen => servers.signal(leader, Signal::SIGCONT),
            }
        };
        let (reads, ()) = try_join(try_join_all(reads), back).await?;
        let stale = reads.into_iter().filter(|stale| *stale).count();
        self.measurements
            .violations(format!("failover: {name}, stale reads"), stale);
        self.recovered(name).await
    }

    /// Spreads the load over all servers. Returns their hosts, the leader's first.
    async fn prepare(&self) -> Outcome<[usize; 3]> {
        eventually(&self.servers.env, async || {
            let mut hosts = HOSTS;
            hosts.rotate_left(self.servers.leader().await?);
            self.load.spread(&hosts).await?;
            self.servers.env.sleep(STEADY_LOAD_DURATION).await;
            ensure(
                self.servers.leader().await? == hosts[0],
                "the leader keeps changing",
            )?;
            Ok(hosts)
        })
        .await
    }

    async fn recovered(&mut self, name: &str) -> Outcome {
        self.load.settle().await?;
        let pause = self.load.checker().take_pause();
        eprintln!("  {name}: {pause:.0?}");
        self.measurements
            .time(format!("failover: {name}, unavailable"), pause);
        self.outages.push(pause);
        Ok(())
    }

    fn rates(&mut self, whole: Duration) {
        let writes = self.load.checker().writes as f64;
        let available = whole - self.outages.iter().sum::<Duration>();
        for (when, time) in [("outages included", whole), ("between outages", available)] {
            self.measurements.rate(
                format!("failover: updates, {when}"),
                writes / time.as_secs_f64(),
            );
        }
    }
}
