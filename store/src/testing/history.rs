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
    let one = s.put("a", "1").await.expect("writes");
    let two = s.put("b", "1").await.expect("writes");
    let three = s.put("a", "2").await.expect("writes");
    s.delete("b").await.expect("writes");
    for (revision, then) in [
        (one, map(&[("a", "1")])),
        (two, map(&[("a", "1"), ("b", "1")])),
        (three, map(&[("a", "2"), ("b", "1")])),
        (three.next(), map(&[("a", "2")])),
    ] {
        assert_eq!(at(&s, revision).await.expect("kept"), then, "at {revision}");
    }
    let page = RangeRequest::new(KeyRange::all())
        .with_revision(two)
        .with_limit(1);
    let page = s.range(page).await.expect("kept");
    assert!(
        page.more && page.revision == three.next(),
        "a page says where the store stands now"
    );
    Ok(())
}

pub(super) async fn the_future_cannot_be_read(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let current = s.put("a", "1").await.expect("writes");
    let e = at(&s, current.next()).await.expect_err("nobody knows it");
    assert_eq!(e.kind(), &ErrorKind::Future { current });
    Ok(())
}

pub(super) async fn compaction_keeps_the_present_and_its_own_revision(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("a", "1").await.expect("writes");
    s.put("old", "1").await.expect("writes");
    let to = s.put("a", "2").await.expect("writes");
    let last = s.put("a", "3").await.expect("writes");
    s.compact(to).await.expect("compacts");
    assert_eq!(
        at(&s, to).await.expect("kept"),
        map(&[("a", "2"), ("old", "1")])
    );
    assert_eq!(
        at(&s, last).await.expect("kept"),
        map(&[("a", "3"), ("old", "1")])
    );
    Ok(())
}

pub(super) async fn compacted_history_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let old = s.put("a", "1").await.expect("writes");
    let oldest = s.put("a", "2").await.expect("writes");
    s.compact(oldest).await.expect("compacts");
    let e = at(&s, old).await.expect_err("gone");
    assert_eq!(e.kind(), &ErrorKind::Compacted { oldest });
    assert_eq!(s.status().await.expect("answers").compacted, oldest);
    Ok(())
}
