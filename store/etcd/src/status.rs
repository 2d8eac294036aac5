//! Conversion between store errors and etcd's gRPC errors, which clients match by code and message.

use luthier_store::{Error, ErrorKind, MemberRefusal, Revision};
use tonic::{Code, Status};

/// The gRPC code and message of an etcd error.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdError(Code, &'static str);

impl EtcdError {
    pub(crate) fn is(self, status: &Status) -> bool {
        (status.code(), status.message()) == (self.0, self.1)
    }
}

impl From<EtcdError> for Status {
    fn from(EtcdError(code, text): EtcdError) -> Self {
        Self::new(code, text)
    }
}

macro_rules! etcd_errors { ($($name:ident $code:ident $text:literal)*) => {
    $(pub(crate) const $name: EtcdError = EtcdError(Code::$code, concat!("etcdserver: ", $text));)*
} }

etcd_errors! {
    EMPTY_KEY InvalidArgument "key is not provided"
    KEY_NOT_FOUND InvalidArgument "key not found"
    VALUE_PROVIDED InvalidArgument "value is provided"
    LEASE_PROVIDED InvalidArgument "lease is provided"
    TOO_MANY_OPS InvalidArgument "too many operations in txn request"
    DUPLICATE_KEY InvalidArgument "duplicate key given in txn request"
    BAD_SORT InvalidArgument "invalid sort option"
    COMPACTED OutOfRange "mvcc: required revision has been compacted"
    FUTURE OutOfRange "mvcc: required revision is a future revision"
    NO_SPACE ResourceExhausted "mvcc: database space exceeded"
    LEASE_NOT_FOUND NotFound "requested lease not found"
    LEASE_EXISTS FailedPrecondition "lease already exists"
    LEASE_TOO_LONG OutOfRange "too large lease TTL"
    MEMBER_NOT_FOUND NotFound "member not found"
    PEER_URL_EXISTS FailedPrecondition "Peer URLs already exists"
    BAD_URLS InvalidArgument "given member URLs are invalid"
    LEARNER_BEHIND FailedPrecondition "can only promote a learner member which is in sync with leader"
    NOT_LEADER FailedPrecondition "not leader"
    MEMBER_NOT_LEARNER FailedPrecondition "can only promote a learner member"
    TOO_FEW_STARTED FailedPrecondition "re-configuration failed due to not enough started members"
    TOO_LARGE InvalidArgument "request is too large"
    TOO_MANY_REQUESTS ResourceExhausted "too many requests"
    RESPONSE_DROPPED ResourceExhausted "the write was applied, but there is no room for its response"
    AUTH_NOT_ENABLED FailedPrecondition "authentication is not enabled"
    AUTH_FAILED InvalidArgument "authentication failed, invalid user ID or password"
    INVALID_AUTH_TOKEN Unauthenticated "invalid auth token"
    AUTH_NO_USER InvalidArgument "user name is empty"
    AUTH_OLD_REVISION InvalidArgument "revision of auth store is old"
    NO_LEADER Unavailable "no leader"
    TIMED_OUT Unavailable "request timed out"
    CORRUPT DataLoss "corrupt cluster"
    BAD_TRANSFEREE FailedPrecondition "bad leader transferee"
    BAD_DOWNGRADE InvalidArgument "invalid downgrade target version"
}

/// Converts a store error to the status that etcd would return.
pub(crate) fn to_status(error: &Error) -> Status {
    let etcd_error = match error.kind() {
        ErrorKind::Compacted { .. } => COMPACTED,
        ErrorKind::Future { .. } => FUTURE,
        ErrorKind::Unavailable => NO_LEADER,
        ErrorKind::Indeterminate => TIMED_OUT,
        ErrorKind::NoSpace => NO_SPACE,
        ErrorKind::TooLarge if error.op() == "read" => {
            return Status::resource_exhausted(error.to_string());
        }
        ErrorKind::TooLarge => TOO_LARGE,
        ErrorKind::Invalid if error.op() == "grant" => LEASE_EXISTS,
        ErrorKind::Invalid => DUPLICATE_KEY,
        ErrorKind::KeyNotFound => KEY_NOT_FOUND,
        ErrorKind::LeaseNotFound => LEASE_NOT_FOUND,
        ErrorKind::Corrupt => CORRUPT,
        ErrorKind::Member(MemberRefusal::NotFound) => MEMBER_NOT_FOUND,
        ErrorKind::Member(MemberRefusal::AddressTaken) => PEER_URL_EXISTS,
        ErrorKind::Member(MemberRefusal::NotLearner) => MEMBER_NOT_LEARNER,
        ErrorKind::Member(MemberRefusal::LearnerBehind) => LEARNER_BEHIND,
        ErrorKind::Member(MemberRefusal::QuorumAtRisk) => TOO_FEW_STARTED,
        ErrorKind::Member(MemberRefusal::NotLeader) => NOT_LEADER,
        ErrorKind::Member(MemberRefusal::NotVoter) => BAD_TRANSFEREE,
        ErrorKind::Unsupported => return Status::unimplemented(error.to_string()),
        _ => return Status::unknown(luthier_env::error_chain(error)),
    };
    etcd_error.into()
}

/// Converts a gRPC status from etcd to a store error.
///
/// If `writes` is set, the request may have been applied, so an unknown outcome becomes
/// `Indeterminate` instead of `Unavailable`.
pub(crate) fn from_status(status: Status, op: &'static str, writes: bool) -> Error {
    let oldest = Revision::default(); // The caller fills in the revision.
    let kind = match status.code() {
        _ if COMPACTED.is(&status) => ErrorKind::Compacted { oldest },
        _ if FUTURE.is(&status) => ErrorKind::Future { current: oldest },
        _ if NO_SPACE.is(&status) => ErrorKind::NoSpace,
        _ if RESPONSE_DROPPED.is(&status) => ErrorKind::Indeterminate,
        // Rejected before execution.
        _ if TOO_MANY_REQUESTS.is(&status) => ErrorKind::Unavailable,
        _ if NO_LEADER.is(&status) => ErrorKind::Unavailable,
        Code::ResourceExhausted => ErrorKind::TooLarge,
        _ if TOO_LARGE.is(&status) || TOO_MANY_OPS.is(&status) => ErrorKind::TooLarge,
        _ if KEY_NOT_FOUND.is(&status) => ErrorKind::KeyNotFound,
        _ if AUTH_FAILED.is(&status) => ErrorKind::Unavailable,
        Code::InvalidArgument => ErrorKind::Invalid,
        _ if LEASE_EXISTS.is(&status) => ErrorKind::Invalid,
        _ if LEASE_NOT_FOUND.is(&status) => ErrorKind::LeaseNotFound,
        Code::DataLoss => ErrorKind::Corrupt,
        Code::Unimplemented => ErrorKind::Unsupported,
        Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition => {
            ErrorKind::Unavailable
        }
        _ if writes => ErrorKind::Indeterminate,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, op)
        .with_subject(status.message())
        .with_source(status)
}

/// Returns whether the auth token is missing or stale, so that logging in again may help.
pub(crate) fn needs_login(status: &Status) -> bool {
    [INVALID_AUTH_TOKEN, AUTH_OLD_REVISION, AUTH_NO_USER]
        .iter()
        .any(|r| r.is(status))
}
