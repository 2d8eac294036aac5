//! The Auth service.

use super::ServerState;
use crate::{
    proto::{
        AuthManagementRequest, AuthManagementResponse, AuthStatusRequest, AuthStatusResponse,
        AuthenticateRequest, AuthenticateResponse, auth_server::Auth,
    },
    status::{AUTH_NOT_ENABLED, to_status},
};
use luthier_store::Store;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// An Auth service that reports authentication as disabled.
#[derive(Clone, Debug)]
pub(super) struct AuthService(pub(super) Arc<ServerState>);

macro_rules! impl_disabled_auth { ($($method:ident)*) => {
    #[tonic::async_trait]
    impl Auth for AuthService {
        async fn auth_status(
            &self,
            _: Request<AuthStatusRequest>,
        ) -> Result<Response<AuthStatusResponse>, Status> {
            let status = self.0.store.status().await.map_err(|e| to_status(&e))?;
            Ok(Response::new(AuthStatusResponse {
                header: self.0.header(status.revision),
                enabled: false,
                auth_revision: 1,
            }))
        }
        async fn authenticate(
            &self,
            _: Request<AuthenticateRequest>,
        ) -> Result<Response<AuthenticateResponse>, Status> {
            Err(AUTH_NOT_ENABLED.into())
        }
        $(async fn $method(
            &self,
            _: Request<AuthManagementRequest>,
        ) -> Result<Response<AuthManagementResponse>, Status> {
            Err(AUTH_NOT_ENABLED.into())
        })*
    }
} }

impl_disabled_auth! {
    auth_enable auth_disable
    user_add user_get user_list user_delete user_change_password user_grant_role user_revoke_role
    role_add role_get role_list role_delete role_grant_permission role_revoke_permission
}
