//! Tests of authentication that cannot be compared with a real etcd: token expiry, certificates and nested
//! transactions.

use super::{Shard, put};
use crate::messages::answer::Kind as ResponseKind;
use crate::messages::auth_command::Kind as Auth;
use crate::messages::authpb::Permission;
use crate::messages::authpb::permission::Type;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb as pb;
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::{AuthCommand, Login, NewPassword, Password, Shown};
use crate::refusal::{self, Refused};

fn auth(kind: Auth) -> Kind {
    Kind::Auth(AuthCommand { kind: Some(kind) })
}

fn assert_ok(shard: &mut Shard, kind: Kind) {
    let response = shard.call_etcd(kind);
    assert!(
        !matches!(response, ResponseKind::Refusal(_)),
        "{response:?}"
    );
}

fn assert_refused(shard: &mut Shard, kind: Kind, with: Refused) {
    assert_eq!(shard.refusal(kind).1, with.text);
}

fn assert_denied(shard: &mut Shard, kind: Kind) {
    assert_refused(shard, kind, refusal::PERMISSION_DENIED);
}

fn administer(shard: &mut Shard, kind: Auth) {
    assert_ok(shard, auth(kind));
}

/// Lets the role `writer` write a key or a range.
fn permit_writes(shard: &mut Shard, key: &'static str, range_end: &'static str) {
    let perm = Some(Permission {
        perm_type: Type::Write.into(),
        key: key.into(),
        range_end: range_end.into(),
    });
    let name = "writer".to_string();
    let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
    administer(shard, Auth::RoleGrantPermission(grant));
}

/// Returns a shard with authentication enabled. User `ann` may write the key `a`, but not read it.
fn with_users() -> Shard {
    let mut shard = Shard::default();
    let name = "writer".to_string();
    administer(&mut shard, Auth::RoleAdd(pb::AuthRoleAddRequest { name }));
    permit_writes(&mut shard, "a", "");
    for (user, role) in [("root", "root"), ("ann", "writer")] {
        let (user, role) = (user.to_string(), role.to_string());
        let new = NewPassword {
            name: user.clone(),
            password: Some(Password::default()),
            no_password: false,
        };
        administer(&mut shard, Auth::UserAdd(new));
        let grant = pb::AuthUserGrantRoleRequest { user, role };
        administer(&mut shard, Auth::UserGrantRole(grant));
    }
    administer(&mut shard, Auth::Enable(pb::AuthEnableRequest {}));
    shard
}

fn set_credentials(shard: &mut Shard, token: &'static str, name: &str, now_s: u64) {
    let (token, name) = (token.into(), name.to_string());
    shard.credentials = Some(Shown { token, name, now_s });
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
    assert_ok(&mut shard, login("t", Password::default()));
    for now_s in (0..3_000).step_by(299) {
        set_credentials(&mut shard, "t", "", now_s);
        assert_ok(&mut shard, write());
    }
    set_credentials(&mut shard, "t", "", 3_600);
    assert_refused(&mut shard, write(), refusal::INVALID_TOKEN);
    assert_ok(&mut shard, login("s", Password::default()));
    assert_eq!(shard.objects.len(), objects + ["a", "s"].len());
}

#[test]
fn a_password_that_changed_while_it_was_compared_gives_no_token() {
    let old = Password {
        iterations: 1,
        ..Password::default()
    };
    assert_refused(&mut with_users(), login("t", old), refusal::AUTH_FAILED);
}

#[test]
fn without_a_token_the_certificate_names_the_user() {
    let mut shard = with_users();
    set_credentials(&mut shard, "", "ann", 0);
    assert_ok(&mut shard, Kind::Put(put("a", "1")));
    assert_denied(&mut shard, Kind::Put(put("b", "1")));
    set_credentials(&mut shard, "", "bob", 0);
    assert_denied(&mut shard, Kind::Put(put("a", "1")));
}

#[test]
fn a_transaction_needs_the_permissions_of_its_operations() {
    let mut shard = with_users();
    set_credentials(&mut shard, "", "ann", 0);
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp {
            request: Some(request),
        }],
        ..pb::TxnRequest::default()
    };
    let nested = |put| Kind::Txn(txn(Request::RequestTxn(txn(Request::RequestPut(put)))));
    assert_ok(&mut shard, nested(put("a", "1")));
    let reads = pb::PutRequest {
        prev_kv: true,
        ..put("a", "2")
    };
    for put in [put("b", "1"), reads] {
        assert_denied(&mut shard, nested(put));
    }
}

#[test]
fn a_user_revokes_a_lease_only_if_permitted_to_write_all_its_keys() {
    let mut shard = with_users();
    set_credentials(&mut shard, "", "root", 0);
    permit_writes(&mut shard, "b", "c");
    permit_writes(&mut shard, "d", "e");
    // The key `c` lies between the ranges, behind more keys than one check reads.
    for (id, between) in [(1, "c"), (2, "e"), (3, "a")] {
        set_credentials(&mut shard, "", "root", 0);
        assert_ok(
            &mut shard,
            Kind::Grant(pb::LeaseGrantRequest { id, ttl: 60 }),
        );
        let keys = (0..50).flat_map(|number| [format!("b{number}"), format!("d{number}")]);
        for key in keys.chain([between.to_string()]) {
            let put = pb::PutRequest {
                lease: id,
                ..put(&key, "v")
            };
            assert_ok(&mut shard, Kind::Put(put));
        }
        set_credentials(&mut shard, "", "ann", 0);
        let revoke = Kind::Revoke(pb::LeaseRevokeRequest { id });
        match between {
            "a" => assert_ok(&mut shard, revoke),
            _ => assert_denied(&mut shard, revoke),
        }
    }
}
