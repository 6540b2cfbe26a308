//! The gRPC methods of the etcd API, with their paths in the JSON gateway.

#[derive(Debug)]
pub struct Method {
    /// The gRPC path, `/package.Service/Method`.
    pub path: &'static str,
    pub shape: Shape,
    /// The gateway's paths, relative to `/v3/`.
    pub routes: &'static [&'static str],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Unary,
    ServerStream,
    BidiStream,
}

impl Method {
    /// Returns the names of the service and of the method.
    pub fn names(&self) -> (&'static str, &'static str) {
        let names = self.path[1..].split_once('/');
        names.expect("a gRPC path has two parts")
    }
}

/// Returns the position in [`METHODS`] of the method with this gRPC path.
pub fn index_of(path: &str) -> Option<usize> {
    METHODS.iter().position(|method| method.path == path)
}

macro_rules! methods {
    ($($shape:ident $path:literal => $($route:literal)|+;)+) => {
        &[$(Method { path: $path, shape: Shape::$shape, routes: &[$($route),+] }),+]
    };
}

/// Frequent methods come first, because lookups are linear.
pub const METHODS: &[Method] = methods! {
    Unary "/etcdserverpb.KV/Range" => "kv/range";
    Unary "/etcdserverpb.KV/Put" => "kv/put";
    Unary "/etcdserverpb.KV/DeleteRange" => "kv/deleterange";
    Unary "/etcdserverpb.KV/Txn" => "kv/txn";
    Unary "/etcdserverpb.KV/Compact" => "kv/compaction";
    Unary "/etcdserverpb.Lease/LeaseGrant" => "lease/grant";
    Unary "/etcdserverpb.Lease/LeaseRevoke" => "lease/revoke" | "kv/lease/revoke";
    Unary "/etcdserverpb.Lease/LeaseTimeToLive" => "lease/timetolive" | "kv/lease/timetolive";
    Unary "/etcdserverpb.Lease/LeaseLeases" => "lease/leases" | "kv/lease/leases";
    Unary "/etcdserverpb.Cluster/MemberList" => "cluster/member/list";
    Unary "/etcdserverpb.Cluster/MemberAdd" => "cluster/member/add";
    Unary "/etcdserverpb.Cluster/MemberRemove" => "cluster/member/remove";
    Unary "/etcdserverpb.Cluster/MemberUpdate" => "cluster/member/update";
    Unary "/etcdserverpb.Cluster/MemberPromote" => "cluster/member/promote";
    Unary "/etcdserverpb.Maintenance/Status" => "maintenance/status";
    Unary "/etcdserverpb.Maintenance/Alarm" => "maintenance/alarm";
    Unary "/etcdserverpb.Maintenance/Defragment" => "maintenance/defragment";
    Unary "/etcdserverpb.Maintenance/Hash" => "maintenance/hash";
    Unary "/etcdserverpb.Maintenance/HashKV" => "maintenance/hashkv";
    Unary "/etcdserverpb.Maintenance/MoveLeader" => "maintenance/transfer-leadership";
    Unary "/v3lockpb.Lock/Lock" => "lock/lock";
    Unary "/v3lockpb.Lock/Unlock" => "lock/unlock";
    Unary "/v3electionpb.Election/Campaign" => "election/campaign";
    Unary "/v3electionpb.Election/Proclaim" => "election/proclaim";
    Unary "/v3electionpb.Election/Leader" => "election/leader";
    Unary "/v3electionpb.Election/Resign" => "election/resign";
    Unary "/etcdserverpb.Auth/AuthEnable" => "auth/enable";
    Unary "/etcdserverpb.Auth/AuthDisable" => "auth/disable";
    Unary "/etcdserverpb.Auth/AuthStatus" => "auth/status";
    Unary "/etcdserverpb.Auth/Authenticate" => "auth/authenticate";
    Unary "/etcdserverpb.Auth/UserAdd" => "auth/user/add";
    Unary "/etcdserverpb.Auth/UserGet" => "auth/user/get";
    Unary "/etcdserverpb.Auth/UserList" => "auth/user/list";
    Unary "/etcdserverpb.Auth/UserDelete" => "auth/user/delete";
    Unary "/etcdserverpb.Auth/UserChangePassword" => "auth/user/changepw";
    Unary "/etcdserverpb.Auth/UserGrantRole" => "auth/user/grant";
    Unary "/etcdserverpb.Auth/UserRevokeRole" => "auth/user/revoke";
    Unary "/etcdserverpb.Auth/RoleAdd" => "auth/role/add";
    Unary "/etcdserverpb.Auth/RoleGet" => "auth/role/get";
    Unary "/etcdserverpb.Auth/RoleList" => "auth/role/list";
    Unary "/etcdserverpb.Auth/RoleDelete" => "auth/role/delete";
    Unary "/etcdserverpb.Auth/RoleGrantPermission" => "auth/role/grant";
    Unary "/etcdserverpb.Auth/RoleRevokePermission" => "auth/role/revoke";
    BidiStream "/etcdserverpb.Watch/Watch" => "watch";
    BidiStream "/etcdserverpb.Lease/LeaseKeepAlive" => "lease/keepalive";
    ServerStream "/etcdserverpb.Maintenance/Snapshot" => "maintenance/snapshot";
    ServerStream "/v3electionpb.Election/Observe" => "election/observe";
};
