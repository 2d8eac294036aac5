//! The contract of [`PolicyDataplane`].

use super::{Failure, Level, TestCase, TestFuture, ensure};
use crate::{
    AllowRule, ErrorKind, PodPolicy, PolicyDataplane, PolicyDelta, PolicyState, PortRange, Protocol,
};
use async_trait::async_trait;
use std::{fmt, net::IpAddr, sync::Arc};

/// A factory for the dataplane under test, and a client that connects through it.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// Creates a dataplane without policies.
    async fn open(&self) -> Arc<dyn PolicyDataplane>;

    /// Returns the addresses of three pods that listen on TCP ports 80 and 81.
    fn pods(&self) -> [IpAddr; 3];

    /// Returns whether the last opened dataplane allows the connection.
    async fn connects(&self, from: IpAddr, to: IpAddr, port: u16) -> bool;
}

#[allow(deprecated)]
pub use crate::compat::testing::policy::clauses;

type Contract = TestCase<dyn Fixture>;

/// Returns the test cases of the contract.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("without a policy everything passes", Level::Basic, |f| {
                no_policy(f)
            }),
            TestCase::new("only allowed peers reach a pod", Level::Basic, |f| {
                ingress(f)
            }),
            TestCase::new("a pod reaches only allowed peers", Level::Basic, |f| {
                egress(f)
            }),
            TestCase::new(
                "a delta with a generation gap is rejected",
                Level::Basic,
                |f| generation_gap(f),
            ),
        ]
    }
}

async fn check_connectivity(
    f: &dyn Fixture,
    want: impl Fn(usize, usize, u16) -> bool + Send,
) -> Result<(), Failure> {
    let pods = f.pods();
    for (i, from) in pods.iter().enumerate() {
        for (j, to) in pods.iter().enumerate().filter(|(j, _)| *j != i) {
            for port in [80, 81] {
                let got = f.connects(*from, *to, port).await;
                let as_wanted = got == want(i, j, port);
                ensure(as_wanted, || format!("pod {i} to {j}, port {port}: {got}"))?;
            }
        }
    }
    Ok(())
}

fn no_policy(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        f.open().await.resync(&PolicyState::new(1)).await?;
        check_connectivity(f, |_, _, _| true).await
    })
}

fn allow_only(peer: IpAddr, port: u16) -> (String, Vec<ipnet::IpNet>, Vec<AllowRule>) {
    let allow = AllowRule::peers("friends").with_ports(PortRange::new(Protocol::Tcp, port, port));
    ("friends".into(), vec![peer.into()], vec![allow])
}

fn ingress(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, pods) = (f.open().await, f.pods());
        let (set, peers, allow) = allow_only(pods[1], 80);
        let state = PolicyState::new(1)
            .with_peers(set, peers)
            .with_pod(pods[0], PodPolicy::new(Some(allow), None));
        dataplane.resync(&state).await?;
        check_connectivity(f, |from, to, port| to != 0 || (from, port) == (1, 80)).await?;
        // Changes the peer set without changing a rule.
        let delta = PolicyDelta::new(1, 2).with_peers("friends", Some(vec![pods[2].into()]));
        dataplane.apply(&delta).await?;
        check_connectivity(f, |from, to, port| to != 0 || (from, port) == (2, 80)).await
    })
}

fn egress(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, pods) = (f.open().await, f.pods());
        let (set, peers, allow) = allow_only(pods[1], 81);
        let state = PolicyState::new(1)
            .with_peers(set, peers)
            .with_pod(pods[0], PodPolicy::new(None, Some(allow)));
        dataplane.resync(&state).await?;
        check_connectivity(f, |from, to, port| from != 0 || (to, port) == (1, 81)).await
    })
}

fn generation_gap(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, pods) = (f.open().await, f.pods());
        let closed = PodPolicy::new(Some(vec![]), None);
        let state = PolicyState::new(4).with_pod(pods[0], closed);
        dataplane.resync(&state).await?;
        let late = dataplane
            .apply(&PolicyDelta::new(5, 6).with_pod(pods[0], None))
            .await;
        let rejected = matches!(&late, Err(e) if e.kind == ErrorKind::Gap { have: 4, from: 5 });
        ensure(rejected, || format!("expected Gap, got {late:?}"))?;
        check_connectivity(f, |_, to, _| to != 0).await
    })
}
