//! Reads one object directly from the store.

use super::Call;
use crate::{
    http::ApiResponse,
    status::{Result, Status, go_quote},
};
use std::sync::Arc;

impl Call {
    pub(super) async fn get(&self) -> Result<ApiResponse> {
        if let Some(computed) = self
            .server
            .computed
            .iter()
            .find(|c| Arc::ptr_eq(&c.kind, &self.kind))
        {
            let object = computed.get(&self.server, self.namespace(), self.name());
            return self.answer(200, object.await?);
        }
        if let Some(asked) = self.request.query.some("resourceVersion") {
            let revision = version(asked).map_err(|message| Status::new(500, "", message))?;
            self.server.reached(revision).await?;
        }
        let name = self.name();
        let found = self
            .server
            .read(&self.stored, self.namespace(), name)
            .await?;
        let object = found.ok_or_else(|| self.not_found(name))?;
        if self.sends_stored() && !self.is_older(&object) {
            return Ok(ApiResponse::json(200, object.json()));
        }
        self.answer(200, self.tree(&object).await?)
    }
}

/// Returns a `resourceVersion` as a number; Kubernetes' wording if it is none.
pub(super) fn version(text: &str) -> std::result::Result<u64, String> {
    text.parse().map_err(|_| {
        let shown = go_quote(text);
        format!(
            "resourceVersion: Invalid value: {shown}: strconv.ParseUint: parsing {shown}: invalid syntax"
        )
    })
}
