//! The former module `server`.

pub use crate::{
    api::Server,
    storage::{key_of, resource_of, store_failed, store_key},
};

use crate::storage::{Object, View};
use luthier_object::{
    kinds::{Kind, Table},
    status::Result,
};
use std::{sync::Arc, time::Duration};

#[deprecated(since = "0.1.0", note = "plugins get an `extend::Context`")]
#[doc(hidden)]
impl Server {
    pub async fn reached(&self, revision: u64) -> Result<View> {
        self.cx.storage.reached(revision).await
    }

    pub async fn read(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Option<Object>> {
        Ok(self
            .cx
            .read(kind, namespace, name)
            .await?
            .map(Arc::unwrap_or_clone))
    }

    pub fn uid(&self) -> String {
        self.cx.uid()
    }

    pub fn suffix(&self) -> String {
        self.cx.suffix()
    }

    pub fn time(&self) -> String {
        self.cx.time()
    }

    pub fn time_in(&self, later: Duration) -> String {
        self.cx.time_in(later)
    }
}

#[deprecated(since = "0.1.0", note = "internal")]
pub fn stored_kind(table: &Table, kind: &Arc<Kind>) -> Arc<Kind> {
    let stored = match &kind.definition {
        Some(definition) => table
            .resource(&kind.group, &definition.storage_version, &kind.plural)
            .cloned(),
        None => super::builtin_resource(kind).map(|resource| resource.stored.clone()),
    };
    stored.unwrap_or_else(|| kind.clone())
}
