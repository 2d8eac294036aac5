//! The user's kinds of objects. Each is JSON at `PLURAL/NAME` in the client's store, where a
//! [`Mirror`](luthier_orchestrator::Mirror) finds it.

use crate::{
    api_error::ApiError,
    strict::{self, Mistake},
    views::{ObjectView, Schemas},
};
use luthier_merge::reencode;
use luthier_orchestrator::fleet::kit::check_name;
use luthier_store::{
    Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Revision, Store, StoreExt, Txn,
};
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

pub(crate) type Object = ObjectView<Value>;

/// A type of objects.
#[derive(Copy, Clone)]
pub(crate) struct Kind {
    pub(crate) plural: &'static str,
    pub(crate) schemas: Schemas,
    /// Checks an input against the type, and returns it as the type writes it.
    pub(crate) check: fn(&Value) -> Result<Value, Mistake>,
    /// Returns whether two values differ at most in omitted defaults and in the order of sets.
    pub(crate) is_same: fn(&Value, &Value) -> bool,
    /// Returns a stored value as the type writes it.
    reencode: fn(&[u8]) -> serde_json::Result<Value>,
}

/// The objects of one page of a list.
pub(crate) struct Page {
    pub(crate) objects: Vec<Object>,
    /// The names of those that do not decode, each with the reason.
    pub(crate) undecodable: Vec<(String, String)>,
    pub(crate) revision: u64,
    /// The name after which the list goes on, unless it is complete.
    pub(crate) next: Option<String>,
}

impl Kind {
    pub(crate) fn new<T: DeserializeOwned + Serialize + JsonSchema>(plural: &'static str) -> Self {
        Self {
            plural,
            schemas: Schemas::of::<T, ObjectView<T>>(),
            check: |input| {
                let typed: T = strict::decode(input)?;
                serde_json::to_value(typed).map_err(|cause| Mistake {
                    path: vec![],
                    message: cause.to_string(),
                })
            },
            is_same: |a, b| luthier_merge::is_same(&a.to_string(), &b.to_string(), &reencode::<T>),
            reencode: |stored| serde_json::to_value(serde_json::from_slice::<T>(stored)?),
        }
    }

    pub(crate) fn keys(&self) -> KeyRange {
        KeyRange::prefix(format!("{}/", self.plural))
    }

    pub(crate) fn name_of(&self, kv: &KeyValue) -> String {
        String::from_utf8_lossy(&kv.key[self.plural.len() + 1..]).into_owned()
    }

    pub(crate) fn decode(&self, kv: &KeyValue) -> Result<Object, ApiError> {
        let name = self.name_of(kv);
        let spec = (self.reencode)(&kv.value).map_err(|cause| {
            let why = format!("this version of the program cannot decode {name}: {cause}");
            ApiError::new(422, why)
        })?;
        Ok(Object {
            name,
            revision: kv.modified.0,
            spec,
        })
    }

    pub(crate) async fn get(&self, store: &dyn Store, name: &str) -> Result<Object, ApiError> {
        let stored = store.get(self.key(name)?).await?;
        self.decode(&stored.ok_or_else(|| self.missing(name))?)
    }

    /// Returns the revision of an object that exists, even if it does not decode.
    pub(crate) async fn revision(&self, store: &dyn Store, name: &str) -> Result<u64, ApiError> {
        let stored = store.get(self.key(name)?).await?;
        Ok(stored.ok_or_else(|| self.missing(name))?.modified.0)
    }

    /// Returns at most `limit` objects after a name, as they were at a revision, or else the first.
    pub(crate) async fn page(
        &self,
        store: &dyn Store,
        after: Option<(u64, &str)>,
        limit: usize,
    ) -> Result<Page, ApiError> {
        let mut request = RangeRequest::new(self.keys()).with_limit(limit);
        if let Some((revision, name)) = after {
            request.keys = (request.keys).after(format!("{}/{name}", self.plural).as_bytes());
            request.at = Some(Revision(revision));
        }
        let revision = request.at;
        let found = store.range(request).await?;

        let last = found.kvs.last().filter(|_| found.more);
        let mut objects = vec![];
        let mut undecodable = vec![];
        for kv in &found.kvs {
            match self.decode(kv) {
                Ok(object) => objects.push(object),
                Err(error) => undecodable.push((self.name_of(kv), error.to_string())),
            }
        }
        Ok(Page {
            objects,
            undecodable,
            revision: revision.unwrap_or(found.revision).0,
            next: last.map(|kv| self.name_of(kv)),
        })
    }

    /// Stores a [checked](Self::check) `spec`. With `seen`, the object must be at that revision, and
    /// 0 means that it must not exist. Returns `None` if that does not hold.
    pub(crate) async fn put(
        &self,
        store: &dyn Store,
        name: &str,
        spec: Value,
        seen: Option<u64>,
    ) -> Result<Option<Object>, ApiError> {
        let key = self.key(name)?;
        let txn = unchanged(&key, seen).then(Put::new(key, spec.to_string()));
        let response = store.txn(txn).await?;
        Ok(response.succeeded.then(|| Object {
            name: name.to_owned(),
            revision: response.revision.0,
            spec,
        }))
    }

    /// Deletes an object that exists. With `seen`, it must be at that revision.
    pub(crate) async fn delete(
        &self,
        store: &dyn Store,
        name: &str,
        seen: Option<u64>,
    ) -> Result<(), ApiError> {
        self.revision(store, name).await?;
        let key = self.key(name)?;
        let txn = unchanged(&key, seen).then(Delete::new(KeyRange::one(key)));
        let response = store.txn(txn).await?;
        if !response.succeeded {
            return Err(ApiError::stale(name));
        }
        Ok(())
    }

    fn key(&self, name: &str) -> Result<String, ApiError> {
        check_name(name)?;
        Ok(format!("{}/{name}", self.plural))
    }

    fn missing(&self, name: &str) -> ApiError {
        ApiError::new(
            404,
            format!("there is no {name:?} among the {}", self.plural),
        )
    }
}

fn unchanged(key: &str, seen: Option<u64>) -> Txn {
    let compare = seen.map(|revision| Compare::modified(key.to_owned(), Revision(revision)));
    compare.into_iter().fold(Txn::new(), Txn::when)
}
