//! Conversion of store requests to protobuf, and of protobuf responses back.

use crate::{
    proto::{
        self,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    wire,
};
use luthier_store::{
    self as store, Compare, CompareOp, Delete, Error, ErrorKind, KeyValue, Op, OpResponse, Put,
    RangeRequest, RangeResponse, Result, Revision, Txn, TxnResponse,
};

pub(super) fn range(r: RangeRequest) -> proto::RangeRequest {
    let (key, range_end) = wire::range_of(r.keys);
    proto::RangeRequest {
        key,
        range_end,
        revision: r.at.map_or(0, |at| wire::signed(at.0)),
        limit: wire::signed(r.limit as u64),
        keys_only: r.keys_only,
        count_only: r.count_only,
        serializable: r.stale,
        ..proto::RangeRequest::default()
    }
}

pub(crate) fn txn(t: Txn) -> Result<proto::TxnRequest> {
    let ops = |ops: Vec<Op>| ops.into_iter().map(op).collect::<Result<_>>();
    Ok(proto::TxnRequest {
        compare: t.when.into_iter().map(compare).collect::<Result<_>>()?,
        success: ops(t.then)?,
        failure: ops(t.otherwise)?,
    })
}

fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "txn")
        .with_subject("an operation that etcd does not support")
}

fn op(op: Op) -> Result<proto::RequestOp> {
    let request = match op {
        Op::Range(r) => Request::RequestRange(range(r)),
        Op::Put(p) => Request::RequestPut(put(p)),
        Op::Delete(d) => Request::RequestDeleteRange(delete(d)),
        Op::Txn(t) => Request::RequestTxn(txn(t)?),
        _ => return Err(unsupported()),
    };
    Ok(proto::RequestOp {
        request: Some(request),
    })
}

fn put(p: Put) -> proto::PutRequest {
    proto::PutRequest {
        key: p.key,
        // etcd rejects a value together with `ignore_value`.
        value: if p.ignore_value {
            bytes::Bytes::new()
        } else {
            p.value
        },
        lease: if p.ignore_lease { 0 } else { p.lease.0 },
        prev_kv: p.prev,
        ignore_value: p.ignore_value,
        ignore_lease: p.ignore_lease,
    }
}

fn delete(d: Delete) -> proto::DeleteRangeRequest {
    let (key, range_end) = wire::range_of(d.keys);
    proto::DeleteRangeRequest {
        key,
        range_end,
        prev_kv: d.prev,
    }
}

fn compare(c: Compare) -> Result<proto::Compare> {
    let result = match c.is {
        CompareOp::Equal => CompareResult::Equal,
        CompareOp::NotEqual => CompareResult::NotEqual,
        CompareOp::Less => CompareResult::Less,
        CompareOp::Greater => CompareResult::Greater,
    };
    let number = |r: Revision| wire::signed(r.0);
    let (target, with) = match c.with {
        store::CompareTarget::Created(r) => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(r)),
        ),
        store::CompareTarget::Modified(r) => {
            (CompareTarget::Mod, TargetUnion::ModRevision(number(r)))
        }
        store::CompareTarget::Version(n) => (
            CompareTarget::Version,
            TargetUnion::Version(wire::signed(n)),
        ),
        store::CompareTarget::Value(v) => (CompareTarget::Value, TargetUnion::Value(v)),
        store::CompareTarget::Lease(id) => (CompareTarget::Lease, TargetUnion::Lease(id.0)),
        _ => return Err(unsupported()),
    };
    let (key, range_end) = wire::range_of(c.keys);
    Ok(proto::Compare {
        key,
        range_end,
        result: result.into(),
        target: target.into(),
        target_union: Some(with),
    })
}

pub(super) fn revision(header: Option<proto::ResponseHeader>) -> Revision {
    Revision(wire::unsigned(header.unwrap_or_default().revision))
}

fn kvs(kvs: Vec<proto::KeyValue>) -> Vec<KeyValue> {
    kvs.into_iter().map(Into::into).collect()
}

pub(super) fn range_response(r: proto::RangeResponse, at: Revision) -> RangeResponse {
    RangeResponse::new(at, kvs(r.kvs)).with_count(wire::unsigned(r.count), r.more)
}

/// Converts a transaction response. All nested responses get the revision `at`.
pub(crate) fn txn_response(t: proto::TxnResponse, at: Revision) -> TxnResponse {
    let one = |r: proto::ResponseOp| match r.response? {
        Response::ResponseRange(r) => Some(OpResponse::Range(range_response(r, at))),
        Response::ResponsePut(p) => Some(OpResponse::Put(p.prev_kv.map(Into::into))),
        Response::ResponseDeleteRange(d) => {
            let deleted = wire::unsigned(d.deleted);
            Some(OpResponse::Delete(deleted, kvs(d.prev_kvs)))
        }
        Response::ResponseTxn(t) => Some(OpResponse::Txn(txn_response(t, at))),
    };
    let responses = t.responses.into_iter().filter_map(one).collect();
    TxnResponse::new(t.succeeded, at, responses)
}
