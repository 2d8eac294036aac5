//! The one check of what a token may ask, for every protocol.
//!
//! It rejects a request or confines it to the token's scope, before any handler sees it. A handler
//! only applies the scope to the names that it lists.

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    grant::{Capability, Grant, Scope},
    names::check_name,
    protocol::{Request, Topic, store::Operation},
};
use bytes::Bytes;
use luthier_membership::Role;
use luthier_store::{KeyRange, Op, Txn};

const MAX_NAME_BYTES: usize = 63;

/// The right that a request needs.
enum Need {
    /// The token of this role.
    Role(Role),
    /// An agent's certificate.
    Certificate,
    /// A capability in any scope.
    Scoped(Capability),
    /// A capability without a scope, since the request concerns the whole fleet.
    Unscoped(Capability),
}

fn need(request: &Request) -> Need {
    use Capability::{Operate, Read, Stream, Write};
    match request {
        Request::Get { .. }
        | Request::List { .. }
        | Request::Wait { .. }
        | Request::Summary { .. }
        | Request::Rights => Need::Scoped(Read),
        Request::Watch { topic, .. } => match topic {
            Topic::Work | Topic::Names => Need::Scoped(Read),
            Topic::Agents => Need::Unscoped(Read),
        },
        Request::Create { .. }
        | Request::CreateWithPolicy { .. }
        | Request::CreateWithFixedSettings(_)
        | Request::CreateAll(_)
        | Request::Relocate { .. }
        | Request::Update { .. }
        | Request::Delete { .. }
        | Request::DeleteUnchanged { .. } => Need::Scoped(Write),
        Request::Open { .. } => Need::Scoped(Stream),
        Request::Store(operation) => match operation {
            Operation::Txn(_) if operation.writes() => Need::Scoped(Write),
            Operation::Txn(_)
            | Operation::Range(_)
            | Operation::Open(_)
            | Operation::Follow { .. } => Need::Scoped(Read),
            Operation::Status => Need::Unscoped(Read),
            Operation::Compact(_) => Need::Unscoped(Write),
        },

        Request::Agents
        | Request::Usage { .. }
        | Request::Servers
        | Request::Leader
        | Request::Metrics => Need::Unscoped(Read),
        Request::RemoveAgent { .. }
        | Request::ReleaseAgent { .. }
        | Request::SetAvailability { .. }
        | Request::RemoveServer { .. }
        | Request::MoveServer { .. }
        | Request::ConfirmRestore => Need::Unscoped(Operate),

        // The holder of a server token can have all keys anyway.
        Request::JoinServer
        | Request::JoinServerV2
        | Request::JoinPluggedServer
        | Request::IssueToken { .. }
        | Request::RevokeToken { .. }
        | Request::Tokens
        | Request::BackUp { .. } => Need::Role(Role::Server),
        Request::JoinAgent { .. } => Need::Role(Role::Agent),
        Request::Renew { .. }
        | Request::Heartbeat { .. }
        | Request::RenewLeases { .. }
        | Request::Answer { .. }
        | Request::Network { .. }
        | Request::Report { .. }
        | Request::Reports { .. } => Need::Certificate,
    }
}

/// Rejects `request`, or replaces the names and keys in it with the stored ones. Only the tokens of
/// clients have a `grant`.
pub(super) fn admit(role: Role, grant: Option<&Grant>, request: &mut Request) -> Result<()> {
    let why = match (need(request), grant) {
        (Need::Role(needed), _) if needed == role => return Ok(()),
        (Need::Unscoped(_), Some(grant)) if grant.scope().is_some() => {
            "a token with a scope does not allow this, since it concerns the whole fleet".to_owned()
        }
        (Need::Scoped(needed) | Need::Unscoped(needed), Some(grant)) if grant.allows(needed) => {
            return confine(&grant.prefix(), request);
        }
        (Need::Scoped(needed) | Need::Unscoped(needed), _) if role == Role::Client => {
            format!("the token does not allow this, which needs the capability {needed}")
        }
        (Need::Role(Role::Server), _) => {
            format!("the token for the role {role:?} does not allow this; use the server token")
        }
        _ => format!("the token for the role {role:?} does not allow this"),
    };
    Err(request.error(ErrorKind::Denied, why))
}

fn confine(scope: &Scope, request: &mut Request) -> Result<()> {
    if !scope.is_confined() {
        return Ok(());
    }
    match request {
        Request::Create { name, .. }
        | Request::CreateWithPolicy { name, .. }
        | Request::Get { name }
        | Request::Wait { name, .. }
        | Request::Update { name, .. }
        | Request::Relocate { name, .. }
        | Request::Delete { name, .. }
        | Request::DeleteUnchanged { name, .. } => qualify(scope, name),
        Request::Open { name, run_id } => {
            if let Some(id) = run_id {
                id.insert_str(0, scope.as_str());
            }
            qualify(scope, name)
        }
        // Each creation passes this check as a request of its own.
        Request::CreateAll(_) => Ok(()),
        Request::List { .. } | Request::Watch { .. } | Request::Summary { .. } => Ok(()),
        Request::Rights => Ok(()),
        Request::Store(operation) => confine_operation(scope, operation).ok_or_else(|| {
            let why = "a token with a scope can only use keys of the form COLLECTION/NAME, \
                       with a name that its work could have, and ranges within one collection";
            request.error(ErrorKind::Denied, why)
        }),
        _ => Err(request.error(
            ErrorKind::Denied,
            "a token with a scope does not allow this",
        )),
    }
}

fn qualify(scope: &Scope, name: &mut String) -> Result<()> {
    check_name(name)?;
    let limit = MAX_NAME_BYTES - scope.as_str().len();
    if name.len() > limit {
        let why = format!("a name in this token's scope has at most {limit} characters");
        let subject = format!("the name {name:?}");
        return Err(Error::new(ErrorKind::Invalid, "use", subject, why));
    }
    name.insert_str(0, scope.as_str());
    Ok(())
}

/// Returns `None` if `operation` reaches beyond one collection at a time, or writes a malformed name.
fn confine_operation(scope: &Scope, operation: &mut Operation) -> Option<()> {
    match operation {
        Operation::Range(read) | Operation::Follow { keys: read, .. } => {
            confine_range(scope, &mut read.0.keys)
        }
        Operation::Txn(txn) => confine_txn(scope, &mut txn.0),
        Operation::Open(_) => Some(()),
        Operation::Compact(_) | Operation::Status => None,
    }
}

fn confine_txn(scope: &Scope, txn: &mut Txn) -> Option<()> {
    for compare in &mut txn.when {
        confine_range(scope, &mut compare.keys)?;
    }
    for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
        match op {
            Op::Range(range) => confine_range(scope, &mut range.keys)?,
            Op::Put(put) => {
                // Loops, paths and pages take it for the name of a work.
                let (_, name) = split_key(&put.key)?;
                qualify(scope, &mut String::from_utf8(name.to_vec()).ok()?).ok()?;
                put.key = stored_key(scope, &put.key)?;
            }
            Op::Delete(delete) => confine_range(scope, &mut delete.keys)?,
            Op::Txn(inner) => confine_txn(scope, inner)?,
            _ => return None,
        }
    }
    Some(())
}

fn confine_range(scope: &Scope, keys: &mut KeyRange) -> Option<()> {
    let (collection, _) = split_key(keys.start())?;
    let start = stored_key(scope, keys.start())?;
    *keys = match &*keys {
        KeyRange::One(_) => KeyRange::One(start),
        KeyRange::Between(_, end) if end.starts_with(collection) => {
            KeyRange::Between(start, stored_key(scope, end)?)
        }
        KeyRange::Between(_, end) if Some(end) == end_of(collection).as_ref() => {
            KeyRange::Between(start, end_of(&stored_key(scope, collection)?)?)
        }
        KeyRange::Between(..) | KeyRange::From(_) => return None,
    };
    Some(())
}

/// Returns the first key after all that begin with `prefix`.
fn end_of(prefix: &[u8]) -> Option<Bytes> {
    match KeyRange::prefix(Bytes::copy_from_slice(prefix)) {
        KeyRange::Between(_, end) => Some(end),
        _ => None,
    }
}

fn stored_key(scope: &Scope, key: &[u8]) -> Option<Bytes> {
    let (collection, name) = split_key(key)?;
    Some(
        [collection, scope.as_str().as_bytes(), name]
            .concat()
            .into(),
    )
}

/// Returns the key under which the caller knows a stored key of its scope.
pub(in crate::fleet::server) fn shown_key(scope: &Scope, key: Bytes) -> Bytes {
    let shown = split_key(&key).filter(|_| scope.is_confined());
    let shown = shown.and_then(|(collection, name)| {
        let name = name.strip_prefix(scope.as_str().as_bytes())?;
        Some([collection, name].concat().into())
    });
    shown.unwrap_or(key)
}

/// Splits a key after its first slash.
fn split_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = key.iter().position(|byte| *byte == b'/')?;
    Some(key.split_at(slash + 1))
}
