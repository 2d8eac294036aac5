//! Transactions, from the protocol and back.

use super::range::{self, Shape};
use crate::{
    proto::{
        self, ResponseHeader,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op, response_op,
    },
    status::{KEY_NOT_FOUND, LEASE_GIVEN, NO_KEY, TOO_MANY_OPS, VALUE_GIVEN},
    wire,
};
use luthier_store::{
    Compare, Delete, Figure, Is, KeyValue, LeaseId, Op, OpResponse, Put, RangeResponse, Revision,
    Txn, TxnResponse,
};
use std::collections::BTreeMap;
use tonic::Status;

/// Of transactions within each other: what [`Txn::check`] allows.
const LEVELS: usize = 16;

/// What is left to do with the answers of a transaction, by their place: on its first side, and on its second. Mostly nothing.
pub(crate) type Shapes = [BTreeMap<usize, Left>; 2];

/// What is left to do with one answer.
#[derive(Debug)]
pub(crate) enum Left {
    Shape(Shape),
    Within(Shapes),
}

/// Reads a transaction that may have `room` operations in a row.
pub(crate) fn read(t: proto::TxnRequest, room: usize) -> Result<(Txn, Shapes), Status> {
    nested(t, room, LEVELS)
}

fn nested(t: proto::TxnRequest, room: usize, levels: usize) -> Result<(Txn, Shapes), Status> {
    let levels = levels.checked_sub(1).ok_or(TOO_MANY_OPS)?;
    let most = t.compare.len().max(t.success.len()).max(t.failure.len());
    let room = room.checked_sub(most).ok_or(TOO_MANY_OPS)?;
    let mut txn = Txn::new();
    txn.when.reserve_exact(t.compare.len());
    for c in t.compare {
        txn.when.push(compare(c)?);
    }
    let side = |requests: Vec<proto::RequestOp>| {
        let (mut ops, mut shapes) = (Vec::with_capacity(requests.len()), BTreeMap::new());
        for request in requests {
            let (op, left) = op(request, room, levels)?;
            shapes.extend(left.map(|left| (ops.len(), left)));
            ops.push(op);
        }
        Ok::<_, Status>((ops, shapes))
    };
    let (then, first) = side(t.success)?;
    let (otherwise, second) = side(t.failure)?;
    (txn.then, txn.otherwise) = (then, otherwise);
    Ok((txn, [first, second]))
}

fn op(op: proto::RequestOp, room: usize, levels: usize) -> Result<(Op, Option<Left>), Status> {
    use request_op::Request;
    Ok(match op.request.ok_or(KEY_NOT_FOUND)? {
        Request::RequestRange(r) => {
            let (request, shape) = range::read(r)?;
            (request.into(), shape.map(Left::Shape))
        }
        Request::RequestPut(p) => (put(p)?.into(), None),
        Request::RequestDeleteRange(d) => (delete(d)?.into(), None),
        Request::RequestTxn(t) => {
            let (txn, shapes) = nested(t, room, levels)?;
            (txn.into(), Some(Left::Within(shapes)))
        }
    })
}

pub(crate) fn put(p: proto::PutRequest) -> Result<Put, Status> {
    if p.key.is_empty() {
        return Err(NO_KEY.into());
    }
    if p.ignore_value && !p.value.is_empty() {
        return Err(VALUE_GIVEN.into());
    }
    if p.ignore_lease && p.lease != 0 {
        return Err(LEASE_GIVEN.into());
    }
    let mut put = Put::new(p.key, p.value).with_lease(LeaseId(p.lease));
    put.prev = p.prev_kv;
    put.ignore_value = p.ignore_value;
    put.ignore_lease = p.ignore_lease;
    Ok(put)
}

pub(crate) fn delete(d: proto::DeleteRangeRequest) -> Result<Delete, Status> {
    if d.key.is_empty() {
        return Err(NO_KEY.into());
    }
    let mut delete = Delete::new(wire::keys(d.key, d.range_end));
    delete.prev = d.prev_kv;
    Ok(delete)
}

fn compare(c: proto::Compare) -> Result<Compare, Status> {
    if c.key.is_empty() {
        return Err(NO_KEY.into());
    }
    let unknown = |_| Status::invalid_argument("etcdserver: unknown comparison");
    let is = match CompareResult::try_from(c.result).map_err(unknown)? {
        CompareResult::Equal => Is::Equal,
        CompareResult::NotEqual => Is::NotEqual,
        CompareResult::Greater => Is::Greater,
        CompareResult::Less => Is::Less,
    };
    let target = CompareTarget::try_from(c.target).map_err(unknown)?;
    let number = match (target, &c.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(n)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(n)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    };
    // No figure but a lease is negative, and none is the largest there is: so the one can be said with the other.
    let (is, count) = match (u64::try_from(number), is) {
        (Ok(n), is) => (is, n),
        (Err(_), is) if target == CompareTarget::Lease => (is, 0),
        (Err(_), Is::Greater | Is::NotEqual) => (Is::NotEqual, u64::MAX),
        (Err(_), Is::Less | Is::Equal) => (Is::Equal, u64::MAX),
    };
    let (is, with) = match (target, c.target_union) {
        (CompareTarget::Version, _) => (is, Figure::Version(count)),
        (CompareTarget::Create, _) => (is, Figure::Created(Revision(count))),
        (CompareTarget::Mod, _) => (is, Figure::Modified(Revision(count))),
        (CompareTarget::Lease, _) => (is, Figure::Lease(LeaseId(number))),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => (is, Figure::Value(value)),
        (CompareTarget::Value, _) => (is, Figure::Value(bytes::Bytes::new())),
    };
    Ok(Compare::new(wire::keys(c.key, c.range_end), is, with))
}

/// The answer of a whole transaction. As with etcd, its parts before the first change name the revision before it.
pub(crate) fn txn_answer(
    header: Option<ResponseHeader>,
    t: TxnResponse,
    shapes: &Shapes,
) -> proto::TxnResponse {
    let before = t
        .revision
        .0
        .saturating_sub(t.responses.iter().any(changed).into());
    proto::TxnResponse {
        header,
        ..nested_answer(t, shapes, &mut Revision(before))
    }
}

fn changed(r: &OpResponse) -> bool {
    match r {
        OpResponse::Put(_) | OpResponse::Delete(1.., _) => true,
        OpResponse::Txn(t) => t.responses.iter().any(changed),
        _ => false,
    }
}

fn nested_answer(t: TxnResponse, shapes: &Shapes, at: &mut Revision) -> proto::TxnResponse {
    let shapes = &shapes[usize::from(!t.succeeded)];
    let responses = t.responses.into_iter().enumerate().map(|(place, r)| {
        if !matches!(r, OpResponse::Txn(_)) && changed(&r) {
            *at = t.revision;
        }
        op_answer(r, shapes.get(&place), at)
    });
    proto::TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded: t.succeeded,
        responses: responses.collect(),
    }
}

fn op_answer(r: OpResponse, left: Option<&Left>, at: &mut Revision) -> proto::ResponseOp {
    use response_op::Response;
    let header = Some(ResponseHeader {
        revision: wire::signed(at.0),
        ..ResponseHeader::default()
    });
    let response = match (r, left) {
        (OpResponse::Range(mut r), left) => {
            if let Some(Left::Shape(shape)) = left {
                shape.apply(&mut r);
            }
            Response::ResponseRange(range_answer(header, r))
        }
        (OpResponse::Put(prev), _) => Response::ResponsePut(put_answer(header, prev)),
        (OpResponse::Delete(n, prev), _) => {
            Response::ResponseDeleteRange(delete_answer(header, n, prev))
        }
        (OpResponse::Txn(t), Some(Left::Within(shapes))) => {
            Response::ResponseTxn(nested_answer(t, shapes, at))
        }
        _ => return proto::ResponseOp::default(), // of a store newer than this crate
    };
    proto::ResponseOp {
        response: Some(response),
    }
}

pub(crate) fn range_answer(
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

pub(crate) fn put_answer(
    header: Option<ResponseHeader>,
    prev: Option<KeyValue>,
) -> proto::PutResponse {
    proto::PutResponse {
        header,
        prev_kv: prev.map(Into::into),
    }
}

pub(crate) fn delete_answer(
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

/// A transaction holds every other request and answer of the KV service.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::requests, status::refuse};
    use luthier_fuzz::fuzz;
    use luthier_store::{Answer, Command, Keys, RangeRequest, State};
    use prost::Message;

    fn request() -> Vec<u8> {
        let all = RangeRequest::new(Keys::all()).with_limit(2);
        let txn = Txn::new()
            .when(Compare::version("a", 1))
            .when(Compare::value("b", "v"))
            .then(Put::new("a", "w").with_prev())
            .then(all.clone().with_revision(Revision(3)).with_keys_only())
            .then(Txn::new().then(Delete::new(Keys::prefix("b")).with_prev()))
            .otherwise(all);
        requests::txn(txn).expect("good").encode_to_vec()
    }

    fn serve(bytes: &[u8]) -> Result<proto::TxnResponse, Status> {
        let request = Message::decode(bytes).map_err(|_| Status::internal("no message"))?;
        let (txn, shapes) = read(request, 128)?;
        let mut state = State::new();
        for key in ["a", "b", "c"] {
            let put = Txn::new().then(Put::new(key, "v"));
            state.apply(&Command::Txn(put)).expect("good");
        }
        match state.apply(&Command::Txn(txn)).map_err(|e| refuse(&e))? {
            Answer::Txn(done) => Ok(txn_answer(None, done, &shapes)),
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
        let seed = serve(&request()).expect("good").encode_to_vec();
        fuzz("response", vec![seed], |bytes| {
            let answer = Message::decode(bytes).map_err(|_| "no message")?;
            let answer = requests::txn_answer(answer, Revision(1));
            Ok::<_, &str>(format!(
                "{} {}",
                answer.succeeded,
                answer.first_kv().is_some()
            ))
        });
    }
}
