//! Ranges and transactions.

use crate::test_server::{TestServer, serve};
use futures::StreamExt;
use luthier_store::{Store, StoreExt};
use luthier_store_etcd::{
    Channel, ServerOptions,
    proto::{
        CompactionRequest, Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest,
        LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        kv_client::KvClient,
        lease_client::LeaseClient,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
};
use tonic::Code;

impl TestServer {
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }
    async fn txn(&self, txn: TxnRequest) -> TxnResponse {
        self.kv()
            .txn(txn)
            .await
            .expect("the transaction is valid")
            .into_inner()
    }
    async fn keys(&self, request: RangeRequest) -> (Vec<String>, bool, i64) {
        let found = self
            .kv()
            .range(request)
            .await
            .expect("the read succeeds")
            .into_inner();
        let name = |kv: &KeyValue| String::from_utf8_lossy(&kv.key).into_owned();
        (
            found.kvs.iter().map(name).collect(),
            found.more,
            found.count,
        )
    }
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    }
}

fn put(key: &'static str, value: &'static str) -> Request {
    Request::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

fn get(key: &'static str) -> Request {
    Request::RequestRange(RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    })
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Builds the transaction that a Kubernetes API server uses for every write: `then` runs if the
/// key's mod revision is `seen`.
fn guarded(key: &'static str, seen: i64, then: Request, otherwise: Option<Request>) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: key.into(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(seen)),
            ..Compare::default()
        }],
        success: vec![op(then)],
        failure: otherwise.into_iter().map(op).collect(),
    }
}

fn txn_of(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

#[tokio::test]
async fn kubernetes_create_update_delete_and_compact_txns_behave_as_in_etcd() {
    let s = serve(ServerOptions::default()).await;
    let created = s
        .txn(guarded("/registry/a", 0, put("/registry/a", "1"), None))
        .await;
    assert!(created.succeeded);
    let created_at = created.header.expect("responses have a header").revision;
    let again = s
        .txn(guarded("/registry/a", 0, put("/registry/a", "2"), None))
        .await;
    assert!(!again.succeeded && again.responses.is_empty());
    assert_eq!(
        again.header.expect("responses have a header").revision,
        created_at,
        "nothing was written"
    );

    let update = |seen| {
        guarded(
            "/registry/a",
            seen,
            put("/registry/a", "3"),
            Some(get("/registry/a")),
        )
    };
    let updated = s.txn(update(created_at)).await;
    assert!(updated.succeeded);
    let stale = s.txn(update(created_at)).await;
    let Some(Response::ResponseRange(found)) = &stale.responses[0].response else {
        panic!("expected a range response: {stale:?}");
    };
    assert_eq!(
        (&found.kvs[0].value[..], found.kvs[0].mod_revision),
        (&b"3"[..], created_at + 1)
    );

    let delete = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "/registry/a".into(),
        ..DeleteRangeRequest::default()
    });
    let deleted = s
        .txn(guarded(
            "/registry/a",
            created_at + 1,
            delete,
            Some(get("/registry/a")),
        ))
        .await;
    assert!(
        matches!(&deleted.responses[0].response, Some(Response::ResponseDeleteRange(d)) if d.deleted == 1)
    );

    // API servers elect the next compactor by the version of one key.
    let compacts = |version| TxnRequest {
        compare: vec![Compare {
            key: "compact_rev_key".into(),
            target: CompareTarget::Version.into(),
            target_union: Some(TargetUnion::Version(version)),
            ..Compare::default()
        }],
        success: vec![op(put("compact_rev_key", "9"))],
        failure: vec![op(get("compact_rev_key"))],
    };
    assert!(s.txn(compacts(0)).await.succeeded);
    assert!(!s.txn(compacts(0)).await.succeeded);
    assert!(s.txn(compacts(1)).await.succeeded);
}

#[tokio::test]
async fn range_is_limited_sorted_and_filtered_and_counts_all_keys() {
    let s = serve(ServerOptions::default()).await;
    let first = s.put("c", "1").await;
    for (k, v) in [("a", "3"), ("b", "2"), ("a", "0"), ("d", "9")] {
        s.put(k, v).await;
    }
    let names = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let sorted = |target: SortTarget, order: SortOrder| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        ..all()
    };
    for (request, keys, more) in [
        (RangeRequest { limit: 2, ..all() }, "a b", true),
        (RangeRequest { limit: 4, ..all() }, "a b c d", false),
        (
            RangeRequest {
                revision: first + 1,
                ..all()
            },
            "a c",
            false,
        ),
        (
            RangeRequest {
                limit: 1,
                ..sorted(SortTarget::Create, SortOrder::None)
            },
            "c",
            true,
        ),
        (
            sorted(SortTarget::Key, SortOrder::Descend),
            "d c b a",
            false,
        ),
        (sorted(SortTarget::Mod, SortOrder::Ascend), "c b a d", false),
        (
            sorted(SortTarget::Version, SortOrder::Descend),
            "a b c d",
            false,
        ),
        (
            RangeRequest {
                keys_only: true,
                ..sorted(SortTarget::Value, SortOrder::Ascend)
            },
            "a c b d",
            false,
        ),
        (
            RangeRequest {
                min_mod_revision: first + 2,
                max_mod_revision: first + 3,
                ..all()
            },
            "a b",
            false,
        ),
        (
            RangeRequest {
                max_create_revision: first + 1,
                ..all()
            },
            "a c",
            false,
        ),
    ] {
        let (found, cut, count) = s.keys(request.clone()).await;
        assert_eq!((found, cut), (names(keys), more), "{request:?}");
        let total = if request.revision == 0 { 4 } else { 2 };
        assert_eq!(
            count, total,
            "the count ignores limits and filters: {request:?}"
        );
    }
    let only = s
        .keys(RangeRequest {
            count_only: true,
            ..all()
        })
        .await;
    assert_eq!(only, (vec![], false, 4));
}

#[tokio::test]
async fn page_count_is_the_number_of_remaining_keys() {
    let s = serve(ServerOptions::default()).await;
    for k in ["p/1", "p/2", "p/3", "p/4", "p/5", "p/6", "p/7", "q"] {
        s.put(k, "").await;
    }
    let mut page = RangeRequest {
        key: "p/".into(),
        range_end: "p0".into(),
        limit: 3,
        ..RangeRequest::default()
    };
    for (keys, count) in [(3, 7), (3, 4), (1, 1)] {
        let found = s
            .kv()
            .range(page.clone())
            .await
            .expect("the read succeeds")
            .into_inner();
        assert_eq!((found.kvs.len(), found.count), (keys, count));
        if page.revision == 0 {
            page.revision = found.header.expect("responses have a header").revision;
        }
        page.key = [&found.kvs[keys - 1].key[..], &[0]].concat().into();
        s.store.delete("p/5").await.expect("the write succeeds"); // After the list's revision.
    }
}

#[tokio::test]
async fn range_and_range_stream_return_the_same_keys() {
    let s = serve(ServerOptions::default()).await;
    for n in 0..240 {
        let puts = (0..100).map(|i| luthier_store::Put::new(format!("k{n:03}{i:02}"), vec![7; 40]));
        let txn = puts.fold(luthier_store::Txn::new(), luthier_store::Txn::then);
        s.store.txn(txn).await.expect("the write succeeds");
    }
    let whole = s
        .kv()
        .range(all())
        .await
        .expect("the read succeeds")
        .into_inner();
    assert_eq!(
        (whole.kvs.len(), whole.count, whole.more),
        (24_000, 24_000, false)
    );
    for limit in [0, 700] {
        let request = RangeRequest { limit, ..all() };
        let whole = s
            .kv()
            .range(request.clone())
            .await
            .expect("the read succeeds")
            .into_inner();
        let parts = s
            .kv()
            .range_stream(request)
            .await
            .expect("the read succeeds")
            .into_inner();
        let parts: Vec<_> = parts
            .map(|p| {
                p.expect("the stream continues")
                    .range_response
                    .expect("the field is set")
            })
            .collect()
            .await;
        let (last, before) = parts.split_last().expect("there is at least one chunk");
        assert!(before.len() > 1 && before.iter().all(|p| p.header.is_none() && p.count == 0));
        assert_eq!(
            (last.header, last.count, last.more),
            (whole.header, whole.count, whole.more)
        );
        let kvs: Vec<_> = parts.into_iter().flat_map(|p| p.kvs).collect();
        assert!(kvs == whole.kvs, "the same keys in the same order");
    }
}

#[tokio::test]
async fn errors_have_etcd_codes_and_messages() {
    let s = serve(ServerOptions::default()).await;
    for v in ["1", "2", "3"] {
        s.put("k", v).await;
    }
    let now = s.put("k", "4").await;
    s.store
        .compact(luthier_store::Revision(now as u64 - 1))
        .await
        .expect("the compaction succeeds");
    let mut kv = s.kv();
    let mut lease = LeaseClient::new(s.channel());
    let range = |revision| RangeRequest { revision, ..all() };
    let large = |n: usize| PutRequest {
        key: "large".into(),
        value: vec![0; n].into(),
        ..PutRequest::default()
    };
    let ops = |n| TxnRequest {
        success: vec![op(get("k")); n],
        ..TxnRequest::default()
    };
    let nested = TxnRequest {
        success: vec![op(Request::RequestTxn(ops(127))); 2],
        ..TxnRequest::default()
    };
    let twice = TxnRequest {
        success: vec![op(put("x", "1")), op(put("x", "2"))],
        ..TxnRequest::default()
    };
    let unsorted = RangeRequest {
        sort_target: 9,
        ..all()
    };
    let keep = PutRequest {
        key: "none".into(),
        ignore_value: true,
        ..PutRequest::default()
    };
    let both = PutRequest {
        value: "v".into(),
        ..keep.clone()
    };
    let leased = PutRequest {
        key: "k".into(),
        lease: 77,
        ..PutRequest::default()
    };
    let compact = |revision| CompactionRequest {
        revision,
        physical: true,
    };
    let grant = |ttl| LeaseGrantRequest { ttl, id: 5 };
    lease
        .lease_grant(grant(60))
        .await
        .expect("the lease is granted");
    use Code::{FailedPrecondition, InvalidArgument, NotFound, OutOfRange};
    for (rejected, code, text) in [
        (
            kv.range(range(now - 2)).await.err(),
            OutOfRange,
            "mvcc: required revision has been compacted",
        ),
        (
            kv.range(range(now + 1)).await.err(),
            OutOfRange,
            "mvcc: required revision is a future revision",
        ),
        (
            kv.range(RangeRequest::default()).await.err(),
            InvalidArgument,
            "key is not provided",
        ),
        (
            kv.range(unsorted).await.err(),
            InvalidArgument,
            "invalid sort option",
        ),
        (
            kv.put(PutRequest::default()).await.err(),
            InvalidArgument,
            "key is not provided",
        ),
        (kv.put(keep).await.err(), InvalidArgument, "key not found"),
        (
            kv.put(both).await.err(),
            InvalidArgument,
            "value is provided",
        ),
        (
            kv.put(leased).await.err(),
            NotFound,
            "requested lease not found",
        ),
        (
            kv.put(large(3 << 19)).await.err(),
            InvalidArgument,
            "request is too large",
        ),
        (
            kv.txn(ops(129)).await.err(),
            InvalidArgument,
            "too many operations in txn request",
        ),
        (
            kv.txn(nested).await.err(),
            InvalidArgument,
            "too many operations in txn request",
        ),
        (
            kv.txn(twice).await.err(),
            InvalidArgument,
            "duplicate key given in txn request",
        ),
        (
            kv.compact(compact(now - 1)).await.err(),
            OutOfRange,
            "mvcc: required revision has been compacted",
        ),
        (
            kv.compact(compact(now + 1)).await.err(),
            OutOfRange,
            "mvcc: required revision is a future revision",
        ),
        (
            lease.lease_grant(grant(60)).await.err(),
            FailedPrecondition,
            "lease already exists",
        ),
        (
            lease.lease_grant(grant(i64::MAX)).await.err(),
            OutOfRange,
            "too large lease TTL",
        ),
        (
            lease.lease_revoke(LeaseRevokeRequest { id: 9 }).await.err(),
            NotFound,
            "requested lease not found",
        ),
    ] {
        let rejected = rejected.unwrap_or_else(|| panic!("expected the error: {text}"));
        assert_eq!(
            (rejected.code(), rejected.message()),
            (code, &format!("etcdserver: {text}")[..])
        );
    }
    let beyond = kv
        .put(large(3 << 20))
        .await
        .expect_err("the request exceeds the transport's limit");
    assert_eq!(beyond.code(), Code::ResourceExhausted);
    kv.put(large((3 << 19) - 64))
        .await
        .expect("a request below the limit is accepted");
    kv.txn(ops(128)).await.expect("128 operations are accepted");
}

#[tokio::test]
async fn txn_read_before_first_write_reports_previous_revision() {
    let s = serve(ServerOptions::default()).await;
    let before = s.put("a", "1").await;
    let read = || Request::RequestRange(all());
    let done = s
        .txn(txn_of([
            read(),
            Request::RequestTxn(txn_of([put("b", "1")])),
            read(),
        ]))
        .await;
    let named = done
        .responses
        .into_iter()
        .filter_map(|r| match r.response? {
            Response::ResponseRange(found) => Some(found.header?.revision),
            _ => None,
        });
    assert_eq!(named.collect::<Vec<_>>(), [before, before + 1]);
}

#[tokio::test]
async fn txn_nested_too_deep_is_rejected_as_too_many_operations() {
    let s = serve(ServerOptions::default()).await;
    let nested =
        |levels| (1..levels).fold(txn_of([]), |inner, _| txn_of([Request::RequestTxn(inner)]));
    s.txn(nested(16)).await;
    let rejected = s.kv().txn(nested(17)).await.unwrap_err();
    assert!(
        rejected.message().contains("too many operations"),
        "{rejected}"
    );
}

#[tokio::test]
async fn compaction_to_negative_revision_is_rejected() {
    let s = serve(ServerOptions::default()).await;
    let request = CompactionRequest {
        revision: -4,
        physical: true,
    };
    assert_eq!(
        s.kv().compact(request).await.unwrap_err().code(),
        Code::OutOfRange
    );
}
