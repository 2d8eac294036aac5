//! The verb `create`.

use super::{Call, commit::Committed, options, prepare, service};
use crate::{
    cache::{Object, encode, fill_required_times},
    hooks::{self, Operation},
    http::ApiResponse,
    limits::{self, Attempts, MAX_NAME_BYTES},
    server::key_of,
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};
use bytes::Bytes;

/// The number of generated names that are tried.
const MAX_NAME_ATTEMPTS: usize = 8;
/// The maximum length of a generated name's prefix, so that the name fits a DNS label.
const MAX_NAME_PREFIX_BYTES: usize = 58;

impl Call {
    pub(super) async fn create(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "CreateOptions")?;
        let mut new = hooks::decode(&self.server, &self.request, &self.kind, body)?;
        hooks::set_defaults(&self.server, &self.kind, &mut new);
        if self.kind.storage_hash.is_empty() && self.subresource().is_empty() {
            let answer = hooks::review(&self.server, &self.request, &self.kind, &new)?;
            return self.answer(201, answer);
        }
        wipe(&mut new);
        self.match_namespace(&mut new)?;
        let made = self.insert(new).await?;
        self.answer(201, made)
    }

    /// Runs all stages for a new object, and returns it as stored.
    pub(super) async fn insert(&self, mut new: Tree) -> Result<Tree> {
        let at = metadata(&mut new);
        let name = text(&new, at, "name");
        prepare::reset_new(self, &mut new);
        let write = self.write(Operation::Create, &name, None);
        hooks::own_fields(&self.server, &write, &mut new);
        hooks::mutate(&self.server, &write, &mut new).await?;
        let metadata = metadata(&mut new);
        let name = text(&new, metadata, "name");
        let base = text(&new, metadata, "generateName");
        if !name.is_empty() || base.is_empty() {
            return self.insert_named(new).await;
        }
        let mut cut = base.len().min(MAX_NAME_PREFIX_BYTES);
        while !base.is_char_boundary(cut) {
            cut -= 1;
        }
        let mut attempt = 1;
        loop {
            let mut named = new.clone();
            let name = base[..cut].to_owned() + &self.server.suffix();
            named.set(metadata, "name", &name);
            match self.insert_named(named).await {
                Err(e) if e.reason == "AlreadyExists" && attempt < MAX_NAME_ATTEMPTS => {
                    attempt += 1;
                }
                Err(e) if e.reason == "AlreadyExists" => {
                    let of = crate::status::qualified(&self.kind.group, &self.kind.plural);
                    let message = format!(
                        "{of} \"{name}\" already exists, the server was not able to generate a unique name for the object"
                    );
                    return Err(Status { message, ..e }.with_retry_after(1));
                }
                done => return done,
            }
        }
    }

    async fn insert_named(&self, new: Tree) -> Result<Tree> {
        let mut attempts = Attempts::default();
        loop {
            attempts.count()?;
            if let Some(done) = self.try_insert(new.clone()).await? {
                return Ok(done);
            }
        }
    }

    /// Tries to create the object once. Returns `None` if one of its allocations was taken
    /// concurrently.
    async fn try_insert(&self, mut new: Tree) -> Result<Option<Tree>> {
        let metadata = metadata(&mut new);
        new.set(metadata, "uid", &self.server.uid());
        new.set(metadata, "creationTimestamp", &self.server.time());
        let name = text(&new, metadata, "name");
        let version = text(&new, metadata, "resourceVersion");
        let claims = service::claim(self, &mut new, None)?;
        prepare::create(self, &mut new)?;
        let write = self.write(Operation::Create, &name, None);
        self.refuse(&name, hooks::validate(&self.server, &write, &new))?;
        fill_required_times(&self.resource, &mut new);
        // Before admission, which charges quotas.
        let text = self.encode_checked(&new, None).await?;
        hooks::admit(&self.server, &write, Some(&new)).await?;
        if !matches!(&*version, "" | "0") {
            let why = "resourceVersion should not be set on objects to be created";
            return Err(Status::new(500, "", why));
        }
        let key = key_of(self.namespace(), &name);
        if self.request.dry_run() {
            let there = self.server.read(&self.stored, self.namespace(), &name);
            return match there.await? {
                Some(old) => Err(self.exists(&name, &old)),
                None => Ok(Some(new)),
            };
        }
        match self.commit(&key, 0, Some(text), &claims).await? {
            Committed::Done(revision) => {
                new.set(metadata, "resourceVersion", &revision.to_string());
                Ok(Some(new))
            }
            Committed::Otherwise(Some(old)) => Err(self.exists(&name, &old)),
            Committed::Otherwise(None) | Committed::Taken => Ok(None),
        }
    }

    fn exists(&self, name: &str, old: &Object) -> Status {
        let mut status = Status::already_exists(&self.kind.group, &self.kind.plural, name);
        let old = old.tree();
        if old.path(&["metadata", "deletionTimestamp"]).is_some() {
            status.message = format!("object is being deleted: {}", status.message);
        }
        status
    }

    /// Runs [`encode`](Self::encode) for a client's write, and enforces the limits on objects.
    pub(super) async fn encode_checked(&self, new: &Tree, old: Option<&Object>) -> Result<Bytes> {
        if old.is_none() && new.text(new.root(), &["metadata", "name"]).len() > MAX_NAME_BYTES {
            let error = FieldError::too_long("metadata.name", MAX_NAME_BYTES);
            self.refuse("", vec![error])?;
        }
        let text = self.encode(new).await?;
        limits::check_stored(&text, old.map(|old| &old.stored()[..]))?;
        Ok(text)
    }

    /// Encodes an object of the requested version for the store. No limits apply, so that every
    /// stored object can be marked for deletion.
    pub(super) async fn encode(&self, tree: &Tree) -> Result<Bytes> {
        let text = if std::sync::Arc::ptr_eq(&self.kind, &self.stored) || self.skips_conversion() {
            encode(tree)
        } else {
            let mut stored = tree.clone();
            hooks::convert(&self.server, &self.kind, &self.stored, &mut stored).await?;
            encode(&stored)
        };
        text.ok_or_else(|| Status::internal("no metadata"))
    }

    pub(super) fn refuse(&self, name: &str, errors: Vec<FieldError>) -> Result<()> {
        if errors.is_empty() {
            return Ok(());
        }
        // Events of both groups are of one kind.
        let group = match &*self.kind.group {
            "events.k8s.io" => "",
            group => group,
        };
        Err(Status::invalid(group, &self.kind.kind, name, errors))
    }

    /// Sets the object's namespace to the request's, and rejects a different one.
    pub(super) fn match_namespace(&self, new: &mut Tree) -> Result<()> {
        let metadata = metadata(new);
        let given = text(new, metadata, "namespace");
        let wanted = self.namespace();
        if given.is_empty() {
            if !wanted.is_empty() {
                new.set(metadata, "namespace", wanted);
            }
        } else if wanted.is_empty() {
            // Kubernetes drops it silently where a kind has no namespaces.
            new.remove(metadata, "namespace");
        } else if given != wanted {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        Ok(())
    }
}

/// Returns the object's metadata, creating it if it is missing.
pub(super) fn metadata(tree: &mut Tree) -> NodeId {
    tree.object_at(tree.root(), "metadata")
}

/// Returns a string field; empty if it is absent.
pub(super) fn text(tree: &Tree, at: NodeId, name: &str) -> String {
    tree.field_str(at, name).unwrap_or_default().into_owned()
}

fn wipe(new: &mut Tree) {
    let metadata = metadata(new);
    for name in [
        "creationTimestamp",
        "uid",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
    ] {
        new.remove(metadata, name);
    }
}
