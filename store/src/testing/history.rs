//! Contract tests for reads at older revisions, and for compaction.

use super::{Fixture, Outcome};
use crate::{ErrorKind, KeyRange, RangeRequest, Revision, Store, StoreExt};
use std::sync::Arc;

async fn at(store: &Arc<dyn Store>, revision: Revision) -> crate::Result<Vec<(String, String)>> {
    let request = RangeRequest::new(KeyRange::all()).with_revision(revision);
    let text = |b: &[u8]| String::from_utf8_lossy(b).into_owned();
    let found = store.range(request).await?;
    Ok(found
        .kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)))
        .collect())
}

fn map(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}

pub(super) async fn the_past_reads_as_it_was(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let one = s.put("a", "1").await.expect("write failed");
    let two = s.put("b", "1").await.expect("write failed");
    let three = s.put("a", "2").await.expect("write failed");
    s.delete("b").await.expect("write failed");
    for (revision, then) in [
        (one, map(&[("a", "1")])),
        (two, map(&[("a", "1"), ("b", "1")])),
        (three, map(&[("a", "2"), ("b", "1")])),
        (three.next(), map(&[("a", "2")])),
    ] {
        assert_eq!(
            at(&s, revision)
                .await
                .expect("the revision is not readable"),
            then,
            "at {revision}"
        );
    }
    let page = RangeRequest::new(KeyRange::all())
        .with_revision(two)
        .with_limit(1);
    let page = s.range(page).await.expect("the revision is not readable");
    assert!(
        page.more && page.revision == three.next(),
        "a truncated response must set `more` and report the current revision"
    );
    Ok(())
}

pub(super) async fn the_future_cannot_be_read(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let current = s.put("a", "1").await.expect("write failed");
    let e = at(&s, current.next())
        .await
        .expect_err("a future revision was readable");
    assert_eq!(e.kind(), &ErrorKind::Future { current });
    Ok(())
}

pub(super) async fn compaction_keeps_the_present_and_its_own_revision(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("a", "1").await.expect("write failed");
    s.put("old", "1").await.expect("write failed");
    let to = s.put("a", "2").await.expect("write failed");
    let last = s.put("a", "3").await.expect("write failed");
    s.compact(to).await.expect("compaction failed");
    assert_eq!(
        at(&s, to).await.expect("the revision is not readable"),
        map(&[("a", "2"), ("old", "1")])
    );
    assert_eq!(
        at(&s, last).await.expect("the revision is not readable"),
        map(&[("a", "3"), ("old", "1")])
    );
    Ok(())
}

pub(super) async fn compacted_history_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let old = s.put("a", "1").await.expect("write failed");
    let oldest = s.put("a", "2").await.expect("write failed");
    s.compact(oldest).await.expect("compaction failed");
    let e = at(&s, old)
        .await
        .expect_err("a compacted revision was readable");
    assert_eq!(e.kind(), &ErrorKind::Compacted { oldest });
    assert_eq!(s.status().await.expect("request failed").compacted, oldest);
    Ok(())
}
