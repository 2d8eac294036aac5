//! Tests of objects that are deleted before a subscriber has received them.

use super::*;
use futures::FutureExt;

/// Returns the old and the new state of each waiting change.
fn drain(deltas: &mut BoxStream<'static, Delta<u32>>) -> Vec<(Option<u32>, Option<u32>)> {
    let waiting = std::iter::from_fn(|| deltas.next().now_or_never().flatten());
    waiting
        .filter_map(|delta| match delta {
            Delta::Upsert { old, new } => Some((old.as_deref().copied(), Some(*new))),
            Delta::Delete(old) => Some((Some(*old), None)),
            Delta::Synced => None,
        })
        .collect()
}

#[test]
fn short_lived_objects_of_one_key_reach_every_kind_of_subscriber() {
    let cache = MemoryCache::<u8, u32>::synced().with_index("all", |_| vec![String::new()]);
    let subscribers = [
        cache.subscribe(),
        cache.subscribe_index("all", ""),
        cache.subscribe_when(None, Arc::new(|_, _| false)),
    ];

    cache.put(1, 10);
    cache.remove(&1);
    cache.put(1, 20);
    cache.retain(&BTreeSet::new());
    cache.put(1, 30);

    let expected = [
        (None, Some(10)),
        (Some(10), None),
        (None, Some(20)),
        (Some(20), None),
        (None, Some(30)),
    ];
    for mut deltas in subscribers {
        assert_eq!(drain(&mut deltas), expected);
    }
}

#[test]
fn last_state_that_was_read_is_delivered_before_the_deletion() {
    let cache = MemoryCache::<u8, u32>::synced();
    cache.put(1, 10);
    let mut deltas = cache.subscribe();
    drain(&mut deltas);

    cache.put(1, 11);
    cache.get(&1);
    cache.remove(&1);
    assert_eq!(drain(&mut deltas), [(Some(10), Some(11)), (Some(11), None)]);
}

#[test]
fn stalled_subscriber_frees_unread_objects_and_keeps_those_read_or_counted() {
    let cache = MemoryCache::<Arc<u32>, u32>::synced().with_index("all", |_| vec![String::new()]);
    let mut deltas = cache.subscribe();
    let keys = Vec::from_iter((0..10_000).map(Arc::new));
    for key in &keys {
        cache.put(key.clone(), **key);
        match **key {
            5000 => assert!(cache.get(key).is_some()),
            6000 => assert_eq!(cache.count("all", ""), 1),
            _ => {}
        }
        cache.remove(key);
    }

    assert!(keys.iter().filter(|key| Arc::strong_count(key) > 1).count() < 2100);
    let deleted = drain(&mut deltas).into_iter().filter_map(|(old, _)| old);
    assert!(deleted.eq((0..1024).chain([5000, 6000])));
}

#[test]
fn deletion_of_a_delivered_object_precedes_its_successor() {
    let cache = MemoryCache::<u8, u32>::synced();
    cache.put(1, 10);
    let mut deltas = cache.subscribe();
    drain(&mut deltas);

    cache.remove(&1);
    cache.put(1, 20);
    cache.put(1, 21);
    assert_eq!(drain(&mut deltas), [(Some(10), None), (None, Some(21))]);
}

#[test]
fn object_that_passes_through_an_index_value_is_deleted_for_its_subscriber() {
    let cache = MemoryCache::<u8, u32>::synced().with_index("value", |n| vec![n.to_string()]);
    let mut deltas = cache.subscribe_index("value", "11");
    for state in [10, 11, 12] {
        cache.put(1, state);
    }
    assert_eq!(drain(&mut deltas), [(None, Some(11)), (Some(11), None)]);
}

#[test]
fn backlog_of_one_key_is_bounded_and_regains_its_room_after_delivery() {
    let cache = MemoryCache::<u8, u32>::synced();
    let mut deltas = cache.subscribe();
    for _ in 0..2 {
        for state in 0..2000 {
            cache.put(1, state);
            cache.get(&1);
            cache.remove(&1);
        }
        assert_eq!(drain(&mut deltas).len(), 2 * 1024);
    }
}
