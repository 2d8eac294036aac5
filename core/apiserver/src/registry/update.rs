//! The verbs `update` and `patch`.

use super::{
    Call,
    commit::{Claims, Committed},
    create::{metadata, text},
    options, prepare, service,
};
use crate::{
    cache::{Object, fill_required_times},
    hooks::{self, Operation},
    http::ApiResponse,
    limits::Attempts,
    server::key_of,
    status::{BadValue, FieldError, Result, Status},
    tree::Tree,
};
use async_trait::async_trait;
use bytes::Bytes;
use http::header;

/// A change to an object. It is applied again whenever a concurrent write wins the
/// compare-and-swap.
#[async_trait]
pub(crate) trait Change: Send + Sync {
    /// Returns the desired object. `old` is `None` if the object is missing and may be created.
    async fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree>;

    /// Returns whether a missing object is created.
    fn creates(&self) -> bool {
        false
    }

    /// Returns a uid that the object must have.
    fn uid(&self) -> Option<&str> {
        None
    }
}

/// The outcome of an update.
pub(super) struct Updated {
    pub(super) object: Tree,
    pub(super) created: bool,
}

enum Next {
    /// Write the object, with its encoded text and its allocations.
    Write(Tree, Bytes, Claims),
    /// Nothing changed.
    Keep(Tree),
    /// Delete the terminating object, whose last finalizer was removed.
    Delete(Tree),
}

/// The change of a PUT: a whole replacement object.
pub(crate) struct Given {
    new: Tree,
    uid: Option<String>,
    creates: bool,
}

impl Given {
    pub(crate) fn new(mut new: Tree, creates: bool) -> Self {
        let at = metadata(&mut new);
        let uid = Some(text(&new, at, "uid")).filter(|u| !u.is_empty());
        Self { new, uid, creates }
    }
}

#[async_trait]
impl Change for Given {
    async fn apply(&self, _call: &Call, _old: Option<&Tree>) -> Result<Tree> {
        Ok(self.new.clone())
    }
    fn creates(&self) -> bool {
        self.creates
    }
    fn uid(&self) -> Option<&str> {
        self.uid.as_deref()
    }
}

struct Patch {
    body: Bytes,
    creates: bool,
}

#[async_trait]
impl Change for Patch {
    async fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let mut new = hooks::patch(&call.server, &call.request, &call.kind, old, &self.body)?;
        hooks::set_defaults(&call.server, &call.kind, &mut new);
        call.match_name(&mut new)?;
        call.match_namespace(&mut new)?;
        Ok(new)
    }
    fn creates(&self) -> bool {
        self.creates
    }
}

impl Call {
    pub(super) async fn put(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "UpdateOptions")?;
        let mut new = hooks::decode(&self.server, &self.request, &self.kind, body)?;
        hooks::set_defaults(&self.server, &self.kind, &mut new);
        self.match_namespace(&mut new)?;
        self.match_name(&mut new)?;
        let creates = self.kind.behaviour.create_on_update && self.subresource().is_empty();
        let done = self.update(&Given::new(new, creates)).await?;
        self.answer(if done.created { 201 } else { 200 }, done.object)
    }

    pub(super) async fn patch(&self, body: Bytes) -> Result<ApiResponse> {
        let media = self.request.header(header::CONTENT_TYPE).unwrap_or("");
        hooks::check_patch(&self.kind, media)?;
        let applies = media.starts_with("application/apply-patch");
        options::check_patch(&self.request.query, applies)?;
        let creates = applies && self.subresource().is_empty();
        let done = self.update(&Patch { body, creates }).await?;
        self.answer(if done.created { 201 } else { 200 }, done.object)
    }

    fn match_name(&self, new: &mut Tree) -> Result<()> {
        let at = metadata(new);
        let (given, wanted) = (text(new, at, "name"), self.name());
        if given.is_empty() {
            return Err(Status::bad_request(format!(
                "the name of the object ({wanted} based on URL) was undeterminable: name must be provided"
            )));
        }
        if given != wanted {
            return Err(Status::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({wanted})"
            )));
        }
        Ok(())
    }

    /// Updates the object in the request's path, and retries when a concurrent write wins.
    pub(super) async fn update(&self, change: &dyn Change) -> Result<Updated> {
        let name = self.name().to_owned();
        let key = key_of(self.namespace(), &name);
        let view = self.server.view();
        let mut old: Option<Object> = view
            .collection(&self.resource)
            .get_key(&key)
            .map(|o| (**o).clone());
        let (mut current, mut attempts) = (false, Attempts::default());
        loop {
            attempts.count()?;
            let revision = old.as_ref().map_or(0, Object::revision);
            let tree = match &old {
                Some(old) => Some(self.tree(old).await?),
                None => None,
            };
            let next = self.next(change, old.as_ref(), tree.as_ref()).await;
            if !current && !matches!(next, Ok(Next::Write(..) | Next::Delete(_))) {
                // The cached object may be stale, and a rejection must not be based on stale data.
                let newest = self
                    .server
                    .read(&self.stored, self.namespace(), &name)
                    .await?;
                current = true;
                if newest.as_ref().map_or(0, Object::revision) != revision {
                    old = newest;
                    continue;
                }
            }
            let (mut new, text, claims) = match next? {
                Next::Keep(object) => {
                    let created = false;
                    return Ok(Updated { object, created });
                }
                Next::Write(new, text, claims) => (new, Some(text), claims),
                Next::Delete(new) => {
                    let claims = service::release(self, &new);
                    (new, None, claims)
                }
            };
            let created = old.is_none();
            if self.request.dry_run() {
                return Ok(Updated {
                    object: new,
                    created,
                });
            }
            let deleted = text.is_none();
            match self.commit(&key, revision, text, &claims).await? {
                Committed::Done(done) => {
                    if !deleted {
                        let at = metadata(&mut new);
                        new.set(at, "resourceVersion", &done.to_string());
                    }
                    return Ok(Updated {
                        object: new,
                        created,
                    });
                }
                Committed::Otherwise(found) => {
                    old = found;
                    current = true;
                }
                Committed::Taken => {}
            }
        }
    }

    async fn next(
        &self,
        change: &dyn Change,
        object: Option<&Object>,
        old: Option<&Tree>,
    ) -> Result<Next> {
        let (Some(object), Some(old)) = (object, old) else {
            if !change.creates() {
                return Err(self.not_found(self.name()));
            }
            return self.first(change).await;
        };
        let name = self.name();
        let uid = old.path(&["metadata", "uid"]).and_then(|at| old.str(at));
        if let (Some(wanted), Some(uid)) = (change.uid(), uid)
            && wanted != uid
        {
            let place = upstream_key(&self.resource, &key_of(self.namespace(), name));
            return Err(self.conflict(
                name,
                format!(
                    "StorageError: invalid object, Code: 4, Key: {place}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}"
                ),
            ));
        }
        let mut new = change.apply(self, Some(old)).await?;
        let write = self.write(Operation::Update, name, Some(old));
        crate::admission::restrict_unmasked(&write, &new)?;
        prepare::reset(self, &mut new, old);
        hooks::own_fields(&self.server, &write, &mut new);
        hooks::mutate(&self.server, &write, &mut new).await?;
        let at = metadata(&mut new);
        let version = text(&new, at, "resourceVersion");
        match &*version {
            "" | "0" if self.kind.behaviour.unconditional_update => {}
            "" | "0" => {
                let why = "must be specified for an update";
                let shown = BadValue::plain("0");
                let error = FieldError::invalid("metadata.resourceVersion", shown, why);
                let (group, plural) = (&self.kind.group, &self.kind.plural);
                return Err(Status::invalid(group, plural, name, vec![error]));
            }
            v if *v == object.revision().to_string() => {}
            _ => {
                return Err(self.conflict(
                    name,
                    "the object has been modified; please apply your changes to the latest version and try again",
                ));
            }
        }
        let now = object.revision().to_string();
        new.set(at, "resourceVersion", &now);
        let claims = service::claim(self, &mut new, Some(old))?;
        prepare::update(self, &mut new, old)?;
        self.refuse(name, hooks::validate(&self.server, &write, &new))?;
        fill_required_times(&self.resource, &mut new);
        prepare::ignore_times(&mut new, old);
        // Before admission, which charges quotas.
        let text = match prepare::is_finished(self, &new, old) {
            true => None,
            false => Some(self.encode_checked(&new, Some(object)).await?),
        };
        hooks::admit(&self.server, &write, Some(&new)).await?;
        let Some(text) = text else {
            return Ok(Next::Delete(new));
        };
        if text == *object.stored() || new.equal(new.root(), old, old.root()) {
            return Ok(Next::Keep(new));
        }
        Ok(Next::Write(new, text, claims))
    }

    /// Prepares an object that PUT or apply creates.
    async fn first(&self, change: &dyn Change) -> Result<Next> {
        let mut info = self.request.info.clone();
        info.verb = "create".into();
        hooks::authorize_as(&self.server, &self.request, &info)?;
        let mut new = change.apply(self, None).await?;
        self.match_namespace(&mut new)?;
        let at = metadata(&mut new);
        let name = self.name();
        new.set(at, "name", name);
        prepare::reset_new(self, &mut new);
        let write = self.write(Operation::Create, name, None);
        hooks::own_fields(&self.server, &write, &mut new);
        hooks::mutate(&self.server, &write, &mut new).await?;
        let at = metadata(&mut new);
        new.set(at, "uid", &self.server.uid());
        new.set(at, "creationTimestamp", &self.server.time());
        new.remove(at, "resourceVersion");
        let claims = service::claim(self, &mut new, None)?;
        prepare::create(self, &mut new)?;
        self.refuse(name, hooks::validate(&self.server, &write, &new))?;
        fill_required_times(&self.resource, &mut new);
        let text = self.encode_checked(&new, None).await?;
        hooks::admit(&self.server, &write, Some(&new)).await?;
        Ok(Next::Write(new, text, claims))
    }
}

/// Returns the etcd key that Kubernetes uses for an object, which appears in its messages.
fn upstream_key(resource: &str, key: &str) -> String {
    let plural = resource.rsplit('/').next().unwrap_or(resource);
    let folder = match resource {
        "/nodes" => "minions",
        "/services" => "services/specs",
        "/endpoints" => "services/endpoints",
        "/replicationcontrollers" => "controllers",
        "networking.k8s.io/ingresses" => "ingress",
        r if r.starts_with("apiextensions") || r.starts_with("apiregistration") => r,
        _ => plural,
    };
    format!("/registry/{folder}/{key}")
}
