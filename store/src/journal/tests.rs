use super::*;
use crate::{Limits, Store, StoreExt};
use std::sync::{Arc, Mutex};

/// A journal in memory whose disk can fail.
#[derive(Clone, Debug, Default)]
struct List(Arc<Mutex<(Vec<Bytes>, bool)>>);

#[async_trait]
impl Journal for List {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        let all = self.0.lock().unwrap().0.clone();
        all.into_iter().try_for_each(each)
    }
    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        let mut list = self.0.lock().unwrap();
        if list.1 {
            return Err(Error::new(ErrorKind::NoSpace, "append"));
        }
        list.0.extend_from_slice(records);
        Ok(())
    }
    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        self.0.lock().unwrap().0 = records.collect();
        Ok(())
    }
}

async fn opened(env: &Env, list: &List) -> JournalStore {
    open(env, list.clone(), Limits::default())
        .await
        .expect("its own records")
}

#[tokio::test(start_paused = true)]
async fn a_long_journal_is_replaced_by_the_state_and_read_back() {
    let (env, list) = (Env::simulated(1), List::default());
    let store = opened(&env, &list).await;
    let large = vec![7u8; 1 << 20];
    for i in 0..40 {
        store
            .put(format!("k{}", i % 3), large.clone())
            .await
            .expect("written");
    }
    assert!(
        list.0.lock().unwrap().0.len() < 40 + 5,
        "replaced at least once"
    );
    let before = store.status().await.expect("up");
    drop(store);
    let after = opened(&env, &list).await.status().await.expect("up");
    assert_eq!((after.revision, after.keys), (before.revision, 3));
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_append_nothing_is_written_and_reads_go_on() {
    let (env, list) = (Env::simulated(1), List::default());
    let store = opened(&env, &list).await;
    store.put("a", "1").await.expect("written");
    list.0.lock().unwrap().1 = true;
    let e = store.put("a", "2").await.expect_err("no space");
    assert_eq!(e.kind(), &ErrorKind::Indeterminate);
    list.0.lock().unwrap().1 = false;
    let e = store.put("a", "3").await.expect_err("it stays so");
    assert_eq!(e.kind(), &ErrorKind::Unavailable);
    assert_eq!(
        store.get("a").await.expect("reads").expect("there").value,
        "1"
    );
}

#[tokio::test(start_paused = true)]
async fn strange_records_are_refused() {
    for strange in [&b""[..], b"\x09", b"\x02\xff\xff", b"\x01\xff"] {
        let list = List::default();
        list.0.lock().unwrap().0 = vec![Bytes::from_static(strange)];
        let e = open(&Env::simulated(1), list, Limits::default())
            .await
            .expect_err("strange");
        assert_eq!(e.kind(), &ErrorKind::Corrupt);
    }
}

#[test]
fn fuzz_journals() {
    use crate::{Put, Txn};
    use luthier_fuzz::{fuzz, in_virtual_time, join, split};
    let put = Command::Txn(Txn::new().then(Put::new("k", "v")));
    let mut state = State::new();
    state.apply(&put).unwrap();
    let pieces = state.save().map(|piece| record(STATE, &piece));
    let seed = join(pieces.chain([record(COMMAND, &put.encode())]));
    fuzz("journal", vec![seed], |bytes| -> Result<_> {
        let list = List::default();
        list.0.lock().unwrap().0 = split(bytes).map(Bytes::copy_from_slice).collect();
        in_virtual_time(async {
            let store = open(&Env::simulated(1), list, Limits::default()).await?;
            Ok(store.delete("k").await?.to_string())
        })
    });
}
