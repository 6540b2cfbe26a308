//! etcd's errors, with their exact codes and texts, which clients compare.

use crate::messages::Refusal;
use understudy_proto::failure::Failure;

/// The reason why a request was aborted.
#[derive(Clone, PartialEq, Debug)]
pub enum Abort {
    /// etcd would refuse the request with this error.
    Refused(Refused),
    /// The primary could not evaluate the request.
    Failed(Failure),
}

/// One of etcd's errors: the gRPC code and the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    pub code: i32,
    pub text: &'static str,
}

impl From<Refused> for Abort {
    fn from(refused: Refused) -> Abort {
        Abort::Refused(refused)
    }
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Abort {
        Abort::Failed(failure)
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Refusal {
        Refusal {
            code: refused.code,
            text: refused.text.to_string(),
        }
    }
}

macro_rules! refusals {
    ($($name:ident = $code:literal, $text:literal;)*) => {
        $(pub const $name: Refused = Refused { code: $code, text: $text };)*
    };
}

refusals! {
    EMPTY_KEY = 3, "etcdserver: key is not provided";
    KEY_NOT_FOUND = 3, "etcdserver: key not found";
    VALUE_PROVIDED = 3, "etcdserver: value is provided";
    LEASE_PROVIDED = 3, "etcdserver: lease is provided";
    TOO_MANY_OPS = 3, "etcdserver: too many operations in txn request";
    DUPLICATE_KEY = 3, "etcdserver: duplicate key given in txn request";
    INVALID_SORT = 3, "etcdserver: invalid sort option";
    REQUEST_TOO_LARGE = 3, "etcdserver: request is too large";
    COMPACTED = 11, "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REVISION = 11, "etcdserver: mvcc: required revision is a future revision";
    LEASE_NOT_FOUND = 5, "etcdserver: requested lease not found";
    LEASE_EXISTS = 9, "etcdserver: lease already exists";
    LEASE_TTL_TOO_LARGE = 11, "etcdserver: too large lease TTL";
    MEMBER_NOT_FOUND = 5, "etcdserver: member not found";
    MEMBER_BAD_URLS = 3, "etcdserver: given member URLs are invalid";
    MEMBER_NOT_LEARNER = 9, "etcdserver: can only promote a learner member";
    NO_SPACE = 8, "etcdserver: mvcc: database space exceeded";
    TIMEOUT = 14, "etcdserver: request timed out";
    NOT_LEADER = 9, "etcdserver: not leader";
    BAD_LEADER_TRANSFEREE = 9, "etcdserver: bad leader transferee";
    NO_LEADER = 14, "etcdserver: no leader";
    STOPPED = 14, "etcdserver: server stopped";
    NOT_CAPABLE = 14, "etcdserver: not capable";
    AUTH_NOT_ENABLED = 9, "etcdserver: authentication is not enabled";
    PERMISSION_DENIED = 7, "etcdserver: permission denied";
    TOO_MANY_REQUESTS = 8, "etcdserver: too many requests";
    NO_ROOT_USER = 9, "etcdserver: root user does not exist";
    NO_ROOT_ROLE = 9, "etcdserver: root user does not have root role";
    USER_EXISTS = 9, "etcdserver: user name already exists";
    USER_EMPTY = 3, "etcdserver: user name is empty";
    USER_NOT_FOUND = 9, "etcdserver: user name not found";
    ROLE_EXISTS = 9, "etcdserver: role name already exists";
    ROLE_EMPTY = 3, "etcdserver: role name is empty";
    ROLE_NOT_FOUND = 9, "etcdserver: role name not found";
    ROLE_NOT_GRANTED = 9, "etcdserver: role is not granted to the user";
    PERMISSION_NOT_GIVEN = 3, "etcdserver: permission not given";
    PERMISSION_NOT_GRANTED = 9, "etcdserver: permission is not granted to the role";
    AUTH_FAILED = 3, "etcdserver: authentication failed, invalid user ID or password";
    INVALID_TOKEN = 16, "etcdserver: invalid auth token";
    INVALID_AUTH_MANAGEMENT = 3, "etcdserver: invalid auth management";
}
