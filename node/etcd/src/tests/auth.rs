//! Users where no real etcd can be asked: tokens as time passes, certificates, and transactions in one another.

use super::{Shard, put};
use crate::messages::answer::Kind as Answered;
use crate::messages::auth_command::Kind as Auth;
use crate::messages::authpb::Permission;
use crate::messages::authpb::permission::Type;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb as pb;
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::{AuthCommand, Login, NewPassword, Password, Shown};
use crate::refusal::{self, Refused};
use bytes::Bytes;

fn auth(kind: Auth) -> Kind {
    Kind::Auth(AuthCommand { kind: Some(kind) })
}

fn is_answered(shard: &mut Shard, kind: Kind) {
    let answer = shard.ask(kind);
    assert!(!matches!(answer, Answered::Refusal(_)), "{answer:?}");
}

fn is_refused(shard: &mut Shard, kind: Kind, with: Refused) {
    assert_eq!(shard.refusal(kind).1, with.text);
}

/// Ann may write the key `a`, and not read it.
fn with_users() -> Shard {
    let mut shard = Shard::default();
    let name = "writer".to_string();
    is_answered(
        &mut shard,
        auth(Auth::RoleAdd(pb::AuthRoleAddRequest { name: name.clone() })),
    );
    let perm = Some(Permission {
        perm_type: Type::Write.into(),
        key: "a".into(),
        range_end: Bytes::new(),
    });
    is_answered(
        &mut shard,
        auth(Auth::RoleGrantPermission(
            pb::AuthRoleGrantPermissionRequest { name, perm },
        )),
    );
    for (user, role) in [("root", "root"), ("ann", "writer")] {
        let (user, role) = (user.to_string(), role.to_string());
        let new = NewPassword {
            name: user.clone(),
            password: Some(Password::default()),
            no_password: false,
        };
        is_answered(&mut shard, auth(Auth::UserAdd(new)));
        is_answered(
            &mut shard,
            auth(Auth::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user,
                role,
            })),
        );
    }
    is_answered(&mut shard, auth(Auth::Enable(pb::AuthEnableRequest {})));
    shard
}

fn shows(shard: &mut Shard, token: &'static str, name: &str, now_s: u64) {
    let (token, name) = (token.into(), name.to_string());
    shard.shown = Some(Shown { token, name, now_s });
}

fn login(token: &'static str, password: Password) -> Kind {
    let (name, password, token) = ("ann".to_string(), Some(password), token.into());
    auth(Auth::Login(Login {
        name,
        password,
        token,
    }))
}

#[test]
fn a_token_lasts_while_it_is_used_and_a_later_login_deletes_it() {
    let mut shard = with_users();
    let (objects, write) = (shard.objects.len(), || Kind::Put(put("a", "1")));
    is_answered(&mut shard, login("t", Password::default()));
    for now_s in (0..3_000).step_by(299) {
        shows(&mut shard, "t", "", now_s);
        is_answered(&mut shard, write());
    }
    shows(&mut shard, "t", "", 3_600);
    is_refused(&mut shard, write(), refusal::INVALID_TOKEN);
    is_answered(&mut shard, login("s", Password::default()));
    assert_eq!(shard.objects.len(), objects + ["a", "s"].len());
}

#[test]
fn a_password_that_changed_while_it_was_compared_gives_no_token() {
    let old = Password {
        iterations: 1,
        ..Password::default()
    };
    is_refused(&mut with_users(), login("t", old), refusal::AUTH_FAILED);
}

#[test]
fn without_a_token_the_caller_is_the_user_that_his_certificate_names() {
    let mut shard = with_users();
    shows(&mut shard, "", "ann", 0);
    is_answered(&mut shard, Kind::Put(put("a", "1")));
    is_refused(
        &mut shard,
        Kind::Put(put("b", "1")),
        refusal::PERMISSION_DENIED,
    );
    shows(&mut shard, "", "bob", 0);
    is_refused(
        &mut shard,
        Kind::Put(put("a", "1")),
        refusal::PERMISSION_DENIED,
    );
}

#[test]
fn a_transaction_gives_nothing_that_its_operations_would_not() {
    let mut shard = with_users();
    shows(&mut shard, "", "ann", 0);
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp {
            request: Some(request),
        }],
        ..pb::TxnRequest::default()
    };
    let nested = |put| Kind::Txn(txn(Request::RequestTxn(txn(Request::RequestPut(put)))));
    is_answered(&mut shard, nested(put("a", "1")));
    let reads = pb::PutRequest {
        prev_kv: true,
        ..put("a", "2")
    };
    for put in [put("b", "1"), reads] {
        is_refused(&mut shard, nested(put), refusal::PERMISSION_DENIED);
    }
}

#[test]
fn a_user_revokes_a_lease_only_if_permitted_to_write_all_its_keys() {
    let mut shard = with_users();
    shows(&mut shard, "", "root", 0);
    for (key, range_end) in [("b", "c"), ("d", "e")] {
        let perm = Some(Permission {
            perm_type: Type::Write.into(),
            key: key.into(),
            range_end: range_end.into(),
        });
        let name = "writer".to_string();
        let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
        is_answered(&mut shard, auth(Auth::RoleGrantPermission(grant)));
    }
    // The key `c` lies between the ranges, behind more keys than one check reads.
    for (id, between) in [(1, "c"), (2, "e"), (3, "a")] {
        shows(&mut shard, "", "root", 0);
        is_answered(
            &mut shard,
            Kind::Grant(pb::LeaseGrantRequest { id, ttl: 60 }),
        );
        let keys = (0..50).flat_map(|number| [format!("b{number}"), format!("d{number}")]);
        for key in keys.chain([between.to_string()]) {
            let put = pb::PutRequest {
                lease: id,
                ..put(&key, "v")
            };
            is_answered(&mut shard, Kind::Put(put));
        }
        shows(&mut shard, "", "ann", 0);
        let revoke = Kind::Revoke(pb::LeaseRevokeRequest { id });
        match between {
            "a" => is_answered(&mut shard, revoke),
            _ => is_refused(&mut shard, revoke, refusal::PERMISSION_DENIED),
        }
    }
}
