//! The verb `create`.
//!
//! Sources: `k8s.io/apiserver/pkg/endpoints/handlers/create.go` and
//! `k8s.io/apiserver/pkg/registry/rest/create.go`.

use super::{
    Call, Reply, decode,
    metadata::{metadata, text},
    pipeline::{Plan, Written},
};
use crate::{
    request::check_write_options,
    storage::{Committed, Object},
};
use bytes::Bytes;
use luthier_object::{
    kinds::Kind,
    limits::Attempts,
    status::{Result, Status},
    tree::Tree,
};

/// The number of generated names that are tried.
const MAX_NAME_ATTEMPTS: usize = 8;
/// The maximum length of a generated name's prefix, so that the name fits a DNS label.
const MAX_NAME_PREFIX_BYTES: usize = 58;
const MANAGED_FIELDS: [&str; 2] = ["metadata", "managedFields"];

impl Call {
    pub(super) async fn create(&self, body: Bytes) -> Result<Reply> {
        check_write_options(&self.request.query, "CreateOptions")?;
        let new = self.read_new(&body)?;
        self.create_object(new).await.map(Written::into_reply)
    }

    /// Returns the object of a body with its defaults and managedFields. For a request that repeats
    /// a recent one, that is a copy with its own name and time.
    fn read_new(&self, body: &Bytes) -> Result<Tree> {
        let recent = self.resource.decoded.as_deref();
        let recent = recent.filter(|_| self.subresource().is_empty());
        if let Some(mut new) = recent.and_then(|recent| recent.get(&self.request, body)) {
            if let Some(own) = new.path(&MANAGED_FIELDS).and_then(|all| new.first(all)) {
                new.set(own, "time", &self.cx.time());
            }
            return Ok(new);
        }

        let mut new = decode(&self.request, &self.kind, body.clone())?;
        self.resource.set_defaults(&mut new);
        // The entries that a client sends have times of their own.
        let is_template = new.path(&["metadata", "generateName"]).is_some()
            && new.path(&MANAGED_FIELDS).is_none();
        self.match_namespace(&mut new)?;
        self.take_ownership(&mut new, None)?;
        if let Some(recent) = recent.filter(|_| is_template && self.request.warnings().is_empty()) {
            recent.insert(&self.request, body, &new);
        }
        Ok(new)
    }

    /// Creates an object that the server has built, and returns it as stored.
    pub(crate) async fn insert(&self, mut new: Tree) -> Result<Tree> {
        self.resource.normalize(&mut new)?;
        self.match_namespace(&mut new)?;
        self.take_ownership(&mut new, None)?;
        self.create_object(new).await.map(Written::into_tree)
    }

    async fn create_object(&self, mut new: Tree) -> Result<Written> {
        self.admit_mutations(&mut new, None).await?;
        let at = metadata(&mut new);
        let (mut name, prefix) = (text(&new, at, "name"), text(&new, at, "generateName"));
        if self.resource.has_default_name && name.is_empty() && prefix.is_empty() {
            name = self.cx.uid();
            new.set(at, "name", &name);
        }
        if !name.is_empty() || prefix.is_empty() {
            return self.create_named(&name, &new).await;
        }
        let prefix = &prefix[..prefix.floor_char_boundary(MAX_NAME_PREFIX_BYTES)];
        let mut attempt = 1;
        loop {
            let name = prefix.to_owned() + &self.cx.suffix();
            new.set(at, "name", &name);
            match self.create_named(&name, &new).await {
                Err(e) if e.reason == "AlreadyExists" && attempt < MAX_NAME_ATTEMPTS => {
                    attempt += 1;
                }
                Err(mut e) if e.reason == "AlreadyExists" => {
                    e.message +=
                        ", the server was not able to generate a unique name for the object";
                    return Err(e.with_retry_after(1));
                }
                done => return done,
            }
        }
    }

    /// Stores a mutated object, and retries when one of its allocations was taken concurrently.
    async fn create_named(&self, name: &str, mutated: &Tree) -> Result<Written> {
        let mut attempts = Attempts::default();
        loop {
            attempts.count()?;
            let mut tree = mutated.clone();
            let Plan::Put(encoded, claims) = self.plan(&mut tree, None).await? else {
                return Err(Status::internal("a create has nothing to store"));
            };
            let version = tree.text(tree.root(), &["metadata", "resourceVersion"]);
            if version.parse::<u64>().is_ok_and(|version| version > 0) {
                let why = "resourceVersion should not be set on objects to be created";
                return Err(Status::new(500, "", why));
            }
            let stored = if self.request.dry_run() {
                tree = self.as_read_back(tree).await?;
                match self.newest(name).await? {
                    Some(old) => return Err(already_exists(&self.kind, &old)),
                    None => None,
                }
            } else {
                match self.commit(name, 0, Some(encoded), &claims).await? {
                    Committed::Done(_, stored) => stored,
                    Committed::Otherwise(Some(old)) => {
                        return Err(already_exists(&self.kind, &old));
                    }
                    Committed::Otherwise(None) | Committed::Taken => continue,
                }
            };
            return Ok(Written {
                code: 201,
                tree,
                stored,
            });
        }
    }
}

/// Returns the 409 for a create of the name that `old` has.
pub(crate) fn already_exists(kind: &Kind, old: &Object) -> Status {
    let mut status = Status::already_exists(&kind.group, &kind.plural, old.name());
    if old.is_terminating() {
        status.message = format!("object is being deleted: {}", status.message);
    }
    status
}
