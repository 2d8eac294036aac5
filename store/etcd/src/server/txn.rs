//! Conversion of transactions from protobuf, and of their responses to protobuf.

use super::range::{self, RangeOptions};
use crate::{
    proto::{
        self, ResponseHeader,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op, response_op,
    },
    status::{EMPTY_KEY, KEY_NOT_FOUND, LEASE_PROVIDED, TOO_MANY_OPS, VALUE_PROVIDED},
    wire,
};
use luthier_store::{
    self as store, Compare, CompareOp, Delete, KeyValue, LeaseId, Op, OpResponse, Put,
    RangeResponse, Revision, Txn, TxnResponse,
};
use std::collections::BTreeMap;
use tonic::Status;

/// Maximum nesting depth of transactions, as in [`Txn::check`].
const MAX_DEPTH: usize = 16;

/// The post-processing for the success and failure branches, by operation index. Usually empty.
pub(crate) type PostProcessing = [BTreeMap<usize, PostStep>; 2];

/// The post-processing for one operation's response.
#[derive(Debug)]
pub(crate) enum PostStep {
    Range(RangeOptions),
    Nested(PostProcessing),
}

/// Converts a transaction with at most `max_ops` operations per branch. A nested transaction gets
/// what its parent leaves over.
pub(crate) fn read(t: proto::TxnRequest, max_ops: usize) -> Result<(Txn, PostProcessing), Status> {
    nested(t, max_ops, MAX_DEPTH)
}

fn nested(
    t: proto::TxnRequest,
    max_ops: usize,
    levels: usize,
) -> Result<(Txn, PostProcessing), Status> {
    let levels = levels.checked_sub(1).ok_or(TOO_MANY_OPS)?;
    let ops_used = t.compare.len().max(t.success.len()).max(t.failure.len());
    let max_ops = max_ops.checked_sub(ops_used).ok_or(TOO_MANY_OPS)?;
    let mut txn = Txn::new();
    txn.when.reserve_exact(t.compare.len());
    for c in t.compare {
        txn.when.push(compare(c)?);
    }
    let branch = |requests: Vec<proto::RequestOp>| {
        let mut ops = Vec::with_capacity(requests.len());
        let mut post_processing = BTreeMap::new();
        for request in requests {
            let (op, step) = op(request, max_ops, levels)?;
            post_processing.extend(step.map(|step| (ops.len(), step)));
            ops.push(op);
        }
        Ok::<_, Status>((ops, post_processing))
    };
    let (then, first) = branch(t.success)?;
    let (otherwise, second) = branch(t.failure)?;
    (txn.then, txn.otherwise) = (then, otherwise);
    Ok((txn, [first, second]))
}

fn op(
    op: proto::RequestOp,
    max_ops: usize,
    levels: usize,
) -> Result<(Op, Option<PostStep>), Status> {
    use request_op::Request;
    Ok(match op.request.ok_or(KEY_NOT_FOUND)? {
        Request::RequestRange(r) => {
            let (request, options) = range::read(r)?;
            (request.into(), options.map(PostStep::Range))
        }
        Request::RequestPut(p) => (put(p)?.into(), None),
        Request::RequestDeleteRange(d) => (delete(d)?.into(), None),
        Request::RequestTxn(t) => {
            let (txn, post_processing) = nested(t, max_ops, levels)?;
            (txn.into(), Some(PostStep::Nested(post_processing)))
        }
    })
}

pub(crate) fn put(p: proto::PutRequest) -> Result<Put, Status> {
    if p.key.is_empty() {
        return Err(EMPTY_KEY.into());
    }
    if p.ignore_value && !p.value.is_empty() {
        return Err(VALUE_PROVIDED.into());
    }
    if p.ignore_lease && p.lease != 0 {
        return Err(LEASE_PROVIDED.into());
    }
    let mut put = Put::new(p.key, p.value).with_lease(LeaseId(p.lease));
    put.prev = p.prev_kv;
    put.ignore_value = p.ignore_value;
    put.ignore_lease = p.ignore_lease;
    Ok(put)
}

pub(crate) fn delete(d: proto::DeleteRangeRequest) -> Result<Delete, Status> {
    if d.key.is_empty() {
        return Err(EMPTY_KEY.into());
    }
    let mut delete = Delete::new(wire::keys(d.key, d.range_end));
    delete.prev = d.prev_kv;
    Ok(delete)
}

fn compare(c: proto::Compare) -> Result<Compare, Status> {
    if c.key.is_empty() {
        return Err(EMPTY_KEY.into());
    }
    let unknown = |_| Status::invalid_argument("etcdserver: unknown comparison");
    let is = match CompareResult::try_from(c.result).map_err(unknown)? {
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::NotEqual => CompareOp::NotEqual,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
    };
    let target = CompareTarget::try_from(c.target).map_err(unknown)?;
    let number = match (target, &c.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(n)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(n)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    };
    // The store compares unsigned numbers, which never equal `u64::MAX`. So a comparison with a
    // negative number becomes an always-true or always-false one with `u64::MAX`. Only lease IDs
    // can be negative.
    let (is, count) = match (u64::try_from(number), is) {
        (Ok(n), is) => (is, n),
        (Err(_), is) if target == CompareTarget::Lease => (is, 0),
        (Err(_), CompareOp::Greater | CompareOp::NotEqual) => (CompareOp::NotEqual, u64::MAX),
        (Err(_), CompareOp::Less | CompareOp::Equal) => (CompareOp::Equal, u64::MAX),
    };
    let (is, with) = match (target, c.target_union) {
        (CompareTarget::Version, _) => (is, store::CompareTarget::Version(count)),
        (CompareTarget::Create, _) => (is, store::CompareTarget::Created(Revision(count))),
        (CompareTarget::Mod, _) => (is, store::CompareTarget::Modified(Revision(count))),
        (CompareTarget::Lease, _) => (is, store::CompareTarget::Lease(LeaseId(number))),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => {
            (is, store::CompareTarget::Value(value))
        }
        (CompareTarget::Value, _) => (is, store::CompareTarget::Value(bytes::Bytes::new())),
    };
    Ok(Compare::new(wire::keys(c.key, c.range_end), is, with))
}

/// Converts a transaction response. As in etcd, responses before the first write carry the previous
/// revision.
pub(crate) fn txn_response(
    header: Option<ResponseHeader>,
    t: TxnResponse,
    post_processing: &PostProcessing,
) -> proto::TxnResponse {
    let before = t
        .revision
        .0
        .saturating_sub(t.responses.iter().any(changed).into());
    proto::TxnResponse {
        header,
        ..nested_response(t, post_processing, &mut Revision(before))
    }
}

fn changed(r: &OpResponse) -> bool {
    match r {
        OpResponse::Put(_) | OpResponse::Delete(1.., _) => true,
        OpResponse::Txn(t) => t.responses.iter().any(changed),
        _ => false,
    }
}

fn nested_response(
    t: TxnResponse,
    post_processing: &PostProcessing,
    at: &mut Revision,
) -> proto::TxnResponse {
    let post_processing = &post_processing[usize::from(!t.succeeded)];
    let responses = t.responses.into_iter().enumerate().map(|(index, r)| {
        if !matches!(r, OpResponse::Txn(_)) && changed(&r) {
            *at = t.revision;
        }
        op_response(r, post_processing.get(&index), at)
    });
    proto::TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded: t.succeeded,
        responses: responses.collect(),
    }
}

fn op_response(r: OpResponse, step: Option<&PostStep>, at: &mut Revision) -> proto::ResponseOp {
    use response_op::Response;
    let header = Some(ResponseHeader {
        revision: wire::signed(at.0),
        ..ResponseHeader::default()
    });
    let response = match (r, step) {
        (OpResponse::Range(mut r), step) => {
            if let Some(PostStep::Range(options)) = step {
                options.apply(&mut r);
            }
            Response::ResponseRange(range_response(header, r))
        }
        (OpResponse::Put(prev), _) => Response::ResponsePut(put_response(header, prev)),
        (OpResponse::Delete(n, prev), _) => {
            Response::ResponseDeleteRange(delete_response(header, n, prev))
        }
        (OpResponse::Txn(t), Some(PostStep::Nested(post_processing))) => {
            Response::ResponseTxn(nested_response(t, post_processing, at))
        }
        _ => return proto::ResponseOp::default(), // A variant that this crate does not know.
    };
    proto::ResponseOp {
        response: Some(response),
    }
}

pub(crate) fn range_response(
    header: Option<ResponseHeader>,
    r: RangeResponse,
) -> proto::RangeResponse {
    proto::RangeResponse {
        header,
        kvs: r.kvs.into_iter().map(Into::into).collect(),
        more: r.more,
        count: wire::signed(r.count),
    }
}

pub(crate) fn put_response(
    header: Option<ResponseHeader>,
    prev: Option<KeyValue>,
) -> proto::PutResponse {
    proto::PutResponse {
        header,
        prev_kv: prev.map(Into::into),
    }
}

pub(crate) fn delete_response(
    header: Option<ResponseHeader>,
    deleted: u64,
    prev: Vec<KeyValue>,
) -> proto::DeleteRangeResponse {
    proto::DeleteRangeResponse {
        header,
        deleted: wire::signed(deleted),
        prev_kvs: prev.into_iter().map(Into::into).collect(),
    }
}

/// Fuzzing transactions covers the KV service's range, put and delete messages too.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::requests, status::to_status};
    use luthier_fuzz::fuzz;
    use luthier_store::{ApplyResult, Command, KeyRange, RangeRequest, State};
    use prost::Message;

    fn request() -> Vec<u8> {
        let all = RangeRequest::new(KeyRange::all()).with_limit(2);
        let txn = Txn::new()
            .when(Compare::version("a", 1))
            .when(Compare::value("b", "v"))
            .then(Put::new("a", "w").with_prev())
            .then(all.clone().with_revision(Revision(3)).with_keys_only())
            .then(Txn::new().then(Delete::new(KeyRange::prefix("b")).with_prev()))
            .otherwise(all);
        requests::txn(txn)
            .expect("etcd supports every operation")
            .encode_to_vec()
    }

    fn serve(bytes: &[u8]) -> Result<proto::TxnResponse, Status> {
        let request = Message::decode(bytes).map_err(|_| Status::internal("no message"))?;
        let (txn, post_processing) = read(request, 128)?;
        let mut state = State::new();
        for key in ["a", "b", "c"] {
            let put = Txn::new().then(Put::new(key, "v"));
            state.apply(&Command::Txn(put)).expect("the put succeeds");
        }
        match state.apply(&Command::Txn(txn)).map_err(|e| to_status(&e))? {
            ApplyResult::Txn(done) => Ok(txn_response(None, done, &post_processing)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn fuzz_requests() {
        fuzz("request", vec![request()], |bytes| {
            serve(bytes).map(|a| a.succeeded.to_string())
        });
    }

    #[test]
    fn fuzz_responses() {
        let seed = serve(&request())
            .expect("the seed request is valid")
            .encode_to_vec();
        fuzz("response", vec![seed], |bytes| {
            let response = Message::decode(bytes).map_err(|_| "no message")?;
            let response = requests::txn_response(response, Revision(1));
            Ok::<_, &str>(format!(
                "{} {}",
                response.succeeded,
                response.first_kv().is_some()
            ))
        });
    }
}
