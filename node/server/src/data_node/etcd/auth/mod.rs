//! etcd's `Auth` service. The primary stores users and roles and checks their permissions. This node hashes passwords
//! and creates tokens. `permit` checks permissions for the other services, and `password_callers` admits clients.

pub mod password_callers;
mod passwords;
pub mod permit;

use super::caller::{EtcdCaller, etcd_caller, hash_of_token};
use super::shard::{CommandError, EtcdShard};
use super::status::{Reply, failed, status};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::sync::Arc;
use tonic::{Request, Response, Status};
use understudy_etcd::messages::auth_command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::auth_server::Auth;
use understudy_etcd::messages::{AuthAnswer, Login, NewPassword};
use understudy_etcd::refusal;

type Header = Option<pb::ResponseHeader>;

#[derive(Debug)]
pub struct AuthService {
    shard: Arc<EtcdShard>,
    verified_tokens: password_callers::VerifiedTokens,
}

impl AuthService {
    pub fn new(shard: Arc<EtcdShard>) -> Self {
        Self {
            shard,
            verified_tokens: Default::default(),
        }
    }

    async fn forward_auth<M>(
        &self,
        request: Request<M>,
        kind: fn(M) -> Kind,
    ) -> Result<(AuthAnswer, Header), Status> {
        let caller = etcd_caller(&request)?;
        Ok(self
            .execute_auth(&caller, kind(request.into_inner()))
            .await?)
    }

    /// Hashes a new password, but only if the caller is root. An empty password means no password.
    async fn new_password(
        &self,
        caller: &EtcdCaller,
        name: String,
        password: String,
        hashed: &str,
    ) -> Result<NewPassword, Status> {
        self.check_root(caller).await?;
        if !hashed.is_empty() {
            return Err(Status::invalid_argument(
                "bcrypt hashes are not accepted; send the password itself",
            ));
        }
        let password = match password.is_empty() {
            true => None,
            false => Some(passwords::hash(password).await?),
        };
        Ok(NewPassword {
            name,
            password,
            no_password: false,
        })
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Reply<pb::AuthEnableResponse> {
        let (_, header) = self.forward_auth(request, Kind::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Reply<pb::AuthDisableResponse> {
        let (_, header) = self.forward_auth(request, Kind::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Reply<pb::AuthStatusResponse> {
        let (response, header) = self.forward_auth(request, Kind::Status).await?;
        let state = response.state.unwrap_or_default();
        Ok(Response::new(pb::AuthStatusResponse {
            header,
            enabled: state.is_on,
            auth_revision: state.changes + 1,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Reply<pb::AuthenticateResponse> {
        // Any caller with a read grant may log in, so the node stores the token under its own identity.
        let head = self.shard.head(&etcd_caller(&request)?.identity).await;
        if !head.map_err(failed)?.auth_enabled {
            return Err(status(refusal::AUTH_NOT_ENABLED));
        }
        let node_caller = EtcdCaller::without_user(self.shard.own_principal());
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let stored = match self
            .execute_auth(&node_caller, Kind::PasswordOf(name.clone()))
            .await
        {
            Ok((response, _)) => response.password,
            Err(CommandError::Refused(why)) if why.message() == refusal::AUTH_FAILED.text => None,
            Err(error) => return Err(error.into()),
        };
        if !passwords::is_correct(password, stored.clone()).await? {
            return Err(status(refusal::AUTH_FAILED));
        }
        let token = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>());
        let login = Login {
            name,
            password: stored,
            token: hash_of_token(token.as_bytes()),
        };
        let (_, header) = self.execute_auth(&node_caller, Kind::Login(login)).await?;
        Ok(Response::new(pb::AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Reply<pb::AuthUserAddResponse> {
        let (caller, req) = (etcd_caller(&request)?, request.into_inner());
        let new = self.new_password(&caller, req.name, req.password, &req.hashed_password);
        let no_password = req.options.is_some_and(|options| options.no_password);
        let new = NewPassword {
            no_password,
            ..new.await?
        };
        let (_, header) = self.execute_auth(&caller, Kind::UserAdd(new)).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Reply<pb::AuthUserGetResponse> {
        let (response, header) = self.forward_auth(request, Kind::UserGet).await?;
        let roles = response.names;
        Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Reply<pb::AuthUserListResponse> {
        let (response, header) = self.forward_auth(request, Kind::UserList).await?;
        let users = response.names;
        Ok(Response::new(pb::AuthUserListResponse { header, users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Reply<pb::AuthUserDeleteResponse> {
        let (_, header) = self.forward_auth(request, Kind::UserDelete).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Reply<pb::AuthUserChangePasswordResponse> {
        let (caller, req) = (etcd_caller(&request)?, request.into_inner());
        let new = self.new_password(&caller, req.name, req.password, &req.hashed_password);
        let (_, header) = self
            .execute_auth(&caller, Kind::UserChangePassword(new.await?))
            .await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Reply<pb::AuthUserGrantRoleResponse> {
        let (_, header) = self.forward_auth(request, Kind::UserGrantRole).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Reply<pb::AuthUserRevokeRoleResponse> {
        let (_, header) = self.forward_auth(request, Kind::UserRevokeRole).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Reply<pb::AuthRoleAddResponse> {
        let (_, header) = self.forward_auth(request, Kind::RoleAdd).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Reply<pb::AuthRoleGetResponse> {
        let (response, header) = self.forward_auth(request, Kind::RoleGet).await?;
        let perm = response.permissions;
        Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Reply<pb::AuthRoleListResponse> {
        let (response, header) = self.forward_auth(request, Kind::RoleList).await?;
        let roles = response.names;
        Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Reply<pb::AuthRoleDeleteResponse> {
        let (_, header) = self.forward_auth(request, Kind::RoleDelete).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Reply<pb::AuthRoleGrantPermissionResponse> {
        let (_, header) = self
            .forward_auth(request, Kind::RoleGrantPermission)
            .await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse {
            header,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Reply<pb::AuthRoleRevokePermissionResponse> {
        let (_, header) = self
            .forward_auth(request, Kind::RoleRevokePermission)
            .await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse {
            header,
        }))
    }
}
