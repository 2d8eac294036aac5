//! A journal in memory, and a fault of it for each test of the journal's contract.

use async_trait::async_trait;
use bytes::Bytes;
use luthier_env::{contract::Status, lock};
use luthier_store::{
    Error, ErrorKind, Result,
    journal::Journal,
    testing::journal::{Fixture, verify},
};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use tokio::task::yield_now;

#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    SortsAsText,
    TruncatesRecords,
    ReplacesWithNothing,
    AppendsToReplacedFile,
    IgnoresErrors,
    AppendsBackwards,
    ClearsFirst,
}

/// A journal whose clones share their records, so that those survive a simulated crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryJournal {
    pub(crate) records: Arc<Mutex<Vec<Bytes>>>,
    pub(crate) is_broken: Arc<AtomicBool>,
    fault: Option<Fault>,
    was_replaced: bool,
}

impl MemoryJournal {
    pub(crate) fn new(fault: Option<Fault>) -> Self {
        Self {
            fault,
            ..Self::default()
        }
    }
}

#[async_trait]
impl Journal for MemoryJournal {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        let mut all = lock(&self.records).clone();
        match self.fault {
            Some(Fault::SortsAsText) => all.sort(),
            Some(Fault::TruncatesRecords) => all.iter_mut().for_each(|r| r.truncate(1 << 20)),
            Some(Fault::IgnoresErrors) => return all.into_iter().try_for_each(each).or(Ok(())),
            _ => {}
        }
        all.into_iter().try_for_each(each)
    }

    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        if self.is_broken.load(Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "append"));
        }
        let end = lock(&self.records).len();
        match self.fault {
            Some(Fault::AppendsToReplacedFile) if self.was_replaced => {}
            Some(Fault::AppendsBackwards) => {
                for record in records.iter().rev() {
                    lock(&self.records).insert(end, record.clone());
                    yield_now().await;
                }
            }
            _ => lock(&self.records).extend_from_slice(records),
        }
        Ok(())
    }

    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        if self.fault == Some(Fault::ClearsFirst) {
            lock(&self.records).clear();
        }
        yield_now().await;
        let keeps = self.fault != Some(Fault::ReplacesWithNothing);
        *lock(&self.records) = records.filter(|_| keeps).collect();
        self.was_replaced = true;
        Ok(())
    }
}

#[async_trait]
impl Fixture for MemoryJournal {
    async fn open(&self) -> Box<dyn Journal> {
        lock(&self.records).clear();
        Box::new(self.clone())
    }

    async fn crash_and_reopen(&self, _: Box<dyn Journal>) -> Box<dyn Journal> {
        Box::new(self.clone())
    }
}

#[tokio::test]
async fn journal_contract_passes_a_correct_journal_and_each_test_detects_its_fault() {
    let faults = [
        Fault::SortsAsText,
        Fault::TruncatesRecords,
        Fault::ReplacesWithNothing,
        Fault::AppendsToReplacedFile,
        Fault::IgnoresErrors,
        Fault::AppendsBackwards,
        Fault::ClearsFirst,
    ];
    let correct = verify(&MemoryJournal::default()).await;
    correct.assert_passed();
    assert_eq!(correct.results().len(), faults.len());

    for (n, fault) in faults.into_iter().enumerate() {
        let report = verify(&MemoryJournal::new(Some(fault))).await;
        let (name, status) = &report.results()[n];
        assert!(matches!(status, Status::Failed(_)), "{name}: {fault:?}");
        eprintln!("CLAUSE Journal | memory | yes | {name}");
        eprintln!("CLAUSE Journal | liar | caught | {name}");
    }
}
