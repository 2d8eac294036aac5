//! The contract of [`Ipam`].

use super::{Failure, Level, TestCase, TestFuture, ensure};
use crate::{AddressRequest, AttachKey, ErrorKind, Ipam};
use async_trait::async_trait;
use std::{collections::BTreeSet, fmt, net::IpAddr, sync::Arc};

/// The network that a [`Fixture`] allocates from. It has five allocatable addresses.
pub const NETWORK: &str = "10.99.0.0/29";

/// A factory for the IPAM under test.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// Creates an IPAM for [`NETWORK`], without leases.
    async fn open(&self) -> Arc<dyn Ipam>;

    /// Reopens the last opened IPAM, as after a power failure. Returns `None` if it is not durable.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Ipam>> {
        None
    }
}

#[allow(deprecated)]
pub use crate::compat::testing::ipam::clauses;

type Contract = TestCase<dyn Fixture>;

/// Returns the test cases of the contract.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("allocate is idempotent", Level::Basic, |f| {
                allocate_twice(f)
            }),
            TestCase::new("no address has two owners", Level::Basic, |f| {
                distinct_addresses(f)
            }),
            TestCase::new("a released address is reused", Level::Basic, |f| {
                reuse_after_release(f)
            }),
            TestCase::new("a static address is leased only once", Level::Basic, |f| {
                static_address(f)
            }),
            TestCase::new("retain releases all other leases", Level::Basic, |f| {
                retain_releases_others(f)
            }),
            TestCase::new("a lease survives a crash", Level::Durable, |f| {
                survives_crash(f)
            }),
        ]
    }
}

fn key(n: usize) -> AttachKey {
    AttachKey::new("pods", format!("sandbox-{n}"), "eth0")
}

fn any() -> AddressRequest {
    AddressRequest::default()
}

fn allocate_twice(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let first = ipam.allocate(&key(1), &any()).await?;
        ipam.allocate(&key(2), &any()).await?;
        let again = ipam.allocate(&key(1), &any()).await?;
        ensure(first == again, || format!("{first:?}, then {again:?}"))
    })
}

fn distinct_addresses(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let mut seen = BTreeSet::new();
        for n in 0..5 {
            for address in ipam.allocate(&key(n), &any()).await?.addresses {
                ensure(seen.insert(address), || {
                    format!("{address} was allocated twice")
                })?;
            }
        }
        let sixth = ipam.allocate(&key(5), &any()).await;
        let exhausted = matches!(&sixth, Err(e) if e.kind == ErrorKind::Exhausted);
        ensure(exhausted, || {
            format!("expected Exhausted for the sixth key, got {sixth:?}")
        })
    })
}

fn reuse_after_release(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        for n in 0..20 {
            ipam.allocate(&key(n), &any()).await?;
            ipam.release(&key(n)).await?;
            ipam.release(&key(n)).await?;
        }
        Ok(())
    })
}

fn static_address(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let four = IpAddr::from([10, 99, 0, 4]);
        let request = AddressRequest::of([four]);
        let lease = ipam.allocate(&key(1), &request).await?;
        let given = lease.addresses.iter().any(|a| a.addr() == four);
        ensure(given, || format!("requested {four}, got {lease:?}"))?;
        let second = ipam.allocate(&key(2), &request).await;
        ensure(second.is_err(), || format!("{four} was leased to two keys"))?;
        let broadcast = AddressRequest::of([IpAddr::from([10, 99, 0, 7])]);
        let got = ipam.allocate(&key(3), &broadcast).await;
        ensure(got.is_err(), || "the broadcast address was leased".into())
    })
}

fn retain_releases_others(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        for n in 0..5 {
            ipam.allocate(&key(n), &any()).await?;
        }
        let kept = ipam.allocate(&key(3), &any()).await?;
        let gone = ipam.retain(&[key(3), key(9)].into()).await?;
        let want = [key(0), key(1), key(2), key(4)];
        ensure(gone.iter().eq(&want), || {
            format!("retain released {gone:?}")
        })?;
        let still = ipam.allocate(&key(3), &any()).await?;
        ensure(still == kept, || format!("{kept:?} became {still:?}"))?;
        for n in 10..14 {
            ipam.allocate(&key(n), &any()).await?;
        }
        Ok(())
    })
}

fn survives_crash(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let first = ipam.allocate(&key(1), &any()).await?;
        let second = ipam.allocate(&key(2), &any()).await?;
        ipam.release(&key(2)).await?;
        drop(ipam);
        let ipam = f.crash_and_reopen().await.ok_or(Failure::Skipped)?;
        for n in 3..7 {
            let lease = ipam.allocate(&key(n), &any()).await?;
            ensure(lease != first, || {
                format!("{first:?} was leased to another key after a crash")
            })?;
        }
        let again = ipam.allocate(&key(1), &any()).await?;
        ensure(again == first, || format!("{first:?} became {again:?}"))?;
        let gone = ipam.retain(&BTreeSet::new()).await?;
        ensure(!gone.contains(&key(2)), || {
            format!("{second:?} came back after its release")
        })
    })
}
