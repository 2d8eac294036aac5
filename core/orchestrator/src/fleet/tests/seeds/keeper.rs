//! A control loop that keeps one work in existence, and checks that it is fenced.

use super::Task;
use crate::fleet::{Client, Error, Result, Spec, Watch, Work};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_store::StoreExt;

pub(super) const KEPT: &str = "kept";

pub(super) struct Keeper<W> {
    client: Client<W>,
    work: Watch<Work<W>>,
    /// Its key, which sorts after those of earlier terms.
    key: String,
}

impl<W: Spec> Keeper<W> {
    pub(super) fn new(client: Client<W>) -> Self {
        Self {
            work: client.watch(),
            key: format!("terms/{}", client.env().wall().0),
            client,
        }
    }
}

#[async_trait::async_trait]
impl<W: Spec + From<Task>> ControlLoop for Keeper<W> {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "keeper"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.work, |_| vec![KEPT.to_owned()]);
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next> {
        self.client
            .store()
            .put(self.key.clone(), "")
            .await
            .map_err(Error::store)?;
        if self.work.get(name).is_none() {
            let task = Task {
                is_exclusive: true,
                ..Task::default()
            };
            self.client.create(name, &task.into()).await?;
        }
        Ok(Next::Done)
    }
}

/// Waits for the work, and checks that no term has written after the first write of a later one.
pub(super) async fn check<W: Spec>(client: Client<W>) {
    while client.get(KEPT).await.unwrap().is_none() {
        client.env().sleep(super::SECOND).await;
    }
    let request = luthier_store::RangeRequest::new(luthier_store::KeyRange::prefix("terms/"));
    for pair in client.store().range(request).await.unwrap().kvs.windows(2) {
        assert!(
            pair[0].modified < pair[1].created,
            "a loop has outlived its term: {pair:?}"
        );
    }
}
