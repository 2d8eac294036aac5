use bytes::Bytes;
use luthier_store::{
    Event, KeyRange, KeyValue, Op, OpResponse, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse,
};
use std::{collections::BTreeMap, sync::Arc};

type Map = Arc<BTreeMap<Bytes, KeyValue>>;

/// A minimal reference model of a store. It shares no code with the state machine under test, and
/// does not support leases.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    /// The keys at each revision, starting at 0.
    states: Vec<Map>,
    /// The events of each revision, with previous values.
    pub(super) events: Vec<Vec<Event>>,
}

impl Model {
    /// Creates an empty store at revision 1.
    pub(super) fn new() -> Self {
        Self {
            states: vec![Map::default(); 2],
            events: vec![vec![]; 2],
        }
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.states.len() as u64 - 1)
    }

    /// Discards all revisions after `to`.
    pub(super) fn rewind(&mut self, to: Revision) {
        self.states.truncate(to.0 as usize + 1);
        self.events.truncate(to.0 as usize + 1);
    }

    fn now(&self) -> &Map {
        self.states
            .last()
            .expect("the model starts with two states")
    }

    pub(super) fn range(&self, r: &RangeRequest) -> Option<RangeResponse> {
        let at = r.at.unwrap_or(self.revision()).0 as usize;
        let found = in_range(self.states.get(at)?, &r.keys);
        Some(RangeResponse::new(self.revision(), found))
    }

    /// Applies a transaction.
    pub(super) fn txn(&mut self, t: &Txn) -> TxnResponse {
        let mut map = self.now().clone();
        let mut events = vec![];
        let next = self.revision().next();
        let mut response = run(t, &mut map, next, &mut events);
        if !events.is_empty() {
            self.states.push(map);
            self.events.push(events);
        }
        response.revision = self.revision();
        for r in &mut response.responses {
            if let OpResponse::Range(r) = r {
                r.revision = response.revision;
            }
        }
        response
    }
}

fn in_range(map: &Map, keys: &KeyRange) -> Vec<KeyValue> {
    let found = map.values().filter(|kv| keys.contains(&kv.key));
    found.cloned().collect()
}

fn run(t: &Txn, map: &mut Map, next: Revision, events: &mut Vec<Event>) -> TxnResponse {
    let holds = t.when.iter().all(|c| match &in_range(map, &c.keys)[..] {
        [] => c.holds(None),
        found => found.iter().all(|kv| c.holds(Some(kv))),
    });
    let branch = if holds { &t.then } else { &t.otherwise };
    let responses = branch.iter().map(|op| match op {
        Op::Range(r) => OpResponse::Range(RangeResponse::new(next, in_range(map, &r.keys))),
        Op::Put(p) => {
            let prev = map.get(&p.key).cloned();
            let kv = KeyValue::new(p.key.clone(), p.value.clone(), next);
            let kv = match &prev {
                Some(old) => kv.with_history(old.created, old.version + 1),
                None => kv,
            };
            Arc::make_mut(map).insert(p.key.clone(), kv.clone());
            events.push(Event::put(kv, prev.clone()));
            OpResponse::Put(prev.filter(|_| p.prev))
        }
        Op::Delete(d) => {
            let deleted = in_range(map, &d.keys);
            for kv in &deleted {
                Arc::make_mut(map).remove(&kv.key);
                events.push(Event::delete(kv.key.clone(), next, Some(kv.clone())));
            }
            let count = deleted.len() as u64;
            OpResponse::Delete(count, if d.prev { deleted } else { vec![] })
        }
        op => panic!("the model does not support {op:?}"),
    });
    let responses = responses.collect();
    TxnResponse::new(holds, next, responses)
}
