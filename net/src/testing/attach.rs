//! The contract of [`NetworkPlugin`].
//!
//! Pass a [`Fixture`] to [`verify_strict`]. [`test_cases`] has only the basic level, which is not
//! enough for the kubelet or a fleet.

mod strict;

use super::{Failure, Level, TestCase, TestFuture, ensure};
use crate::{AttachKey, AttachRequest, AttachTarget, ErrorKind, NetworkPlugin};
use async_trait::async_trait;
use luthier_env::contract::Report;
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, LazyLock},
};

/// A factory for the plugin under test.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// Creates a plugin with addresses for at least ten sandboxes.
    async fn open(&self) -> Arc<dyn NetworkPlugin>;

    /// Returns an unattached target of a kind that the plugin supports, distinct for each
    /// `sandbox`.
    #[doc(alias = "target")]
    async fn place(&self, sandbox: &str) -> AttachTarget;

    /// Reopens the last opened plugin, as after the agent was killed. Returns `None` if the plugin
    /// does not survive that.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        None
    }

    /// Returns the number of addresses that an opened plugin has, or any larger number. One test
    /// attaches more sandboxes than that, one at a time. `None` skips it.
    fn capacity(&self) -> Option<usize> {
        None
    }
}

#[allow(deprecated)]
pub use crate::compat::testing::attach::clauses;

type Contract = TestCase<dyn Fixture>;

/// Runs the strict level of the contract: the basic level, and what the kubelet and a fleet rely on
/// beyond it. It gains tests when they come to rely on more.
pub async fn verify_strict(fixture: &(dyn Fixture + 'static)) -> Report {
    super::verify(strict_test_cases(), fixture).await
}

/// Returns the tests that [`verify_strict`] runs, which begin with [`test_cases`].
pub fn strict_test_cases() -> &'static [Contract] {
    static ALL: LazyLock<Vec<Contract>> = LazyLock::new(|| {
        let all = test_cases().iter().chain(strict::TEST_CASES);
        all.map(|case| TestCase { ..*case }).collect()
    });
    &ALL
}

/// Returns the test cases of the basic level.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("attach is idempotent", Level::Basic, |f| attach_twice(f)),
            TestCase::new("sandboxes get distinct addresses", Level::Basic, |f| {
                distinct_addresses(f)
            }),
            TestCase::new("check fails after detach", Level::Basic, |f| {
                check_after_detach(f)
            }),
            TestCase::new("detach is idempotent", Level::Basic, |f| detach_twice(f)),
            TestCase::new("gc keeps only the live keys", Level::Basic, |f| {
                gc_keeps_live_keys(f)
            }),
            TestCase::new("an attachment survives a crash", Level::Durable, |f| {
                survives_crash(f)
            }),
            TestCase::new("teardown removes every attachment", Level::Basic, |f| {
                teardown_detaches_all(f)
            }),
        ]
    }
}

async fn request(f: &dyn Fixture, sandbox: &str) -> AttachRequest {
    let key = AttachKey::new("pods", sandbox, "eth0");
    AttachRequest::new(key, f.place(sandbox).await)
}

fn attach_twice(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        network.status().await?;
        let r = request(f, "a").await;
        let (first, again) = (network.attach(&r).await?, network.attach(&r).await?);
        ensure(first == again, || format!("{first:?}, then {again:?}"))?;
        ensure(!first.addresses.is_empty(), || {
            "the attachment has no address".into()
        })?;
        network.detach(&r.key, Some(&r.place), Some(&first)).await?;
        Ok(())
    })
}

fn distinct_addresses(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let mut seen = BTreeSet::new();
        for name in ["a", "b", "c"] {
            for address in network.attach(&request(f, name).await).await?.addresses {
                let new = seen.insert(address.addr());
                ensure(new, || format!("{address} was allocated twice"))?;
            }
        }
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}

fn check_after_detach(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        let attachment = network.attach(&r).await?;
        network.check(&attachment).await?;
        network
            .detach(&r.key, Some(&r.place), Some(&attachment))
            .await?;
        let seen = network.check(&attachment).await;
        let rejected = matches!(&seen, Err(e) if matches!(e.kind, ErrorKind::NotAttached(_)));
        ensure(rejected, || {
            format!("after detach, check returned {seen:?}")
        })
    })
}

fn detach_twice(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        network.detach(&r.key, None, None).await?;
        network.attach(&r).await?;
        network.detach(&r.key, None, None).await?;
        network.detach(&r.key, Some(&r.place), None).await?;
        let left = network.gc(&BTreeSet::new()).await?;
        ensure(left.is_empty(), || {
            format!("after detach, gc still found {left:?}")
        })
    })
}

fn gc_keeps_live_keys(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let (a, b) = (request(f, "a").await, request(f, "b").await);
        network.attach(&a).await?;
        let kept = network.attach(&b).await?;
        let gone = network.gc(&[b.key.clone()].into()).await?;
        ensure(gone == [a.key], || format!("gc removed {gone:?}"))?;
        network.check(&kept).await?;
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}

fn teardown_detaches_all(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let attachment = network.attach(&request(f, "a").await).await?;
        network.teardown().await?;
        network.teardown().await?;
        let seen = network.check(&attachment).await;
        let gone = matches!(&seen, Err(e) if matches!(e.kind, ErrorKind::NotAttached(_)));
        ensure(gone, || format!("after teardown, check returned {seen:?}"))
    })
}

fn survives_crash(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        let first = network.attach(&r).await?;
        drop(network);
        let network = f.crash_and_reopen().await.ok_or(Failure::Skipped)?;
        network.check(&first).await?;
        let again = network.attach(&r).await?;
        ensure(first == again, || format!("{first:?}, then {again:?}"))?;
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}
