//! Passes the calls that create and delete a namespace on to the managers, for clients that reach only nodes.
//!
//! The node checks the caller's rights, and names the caller to a manager, which checks them again. The call goes to the
//! manager's internal port, because the node may not reach the address that the manager advertises to clients either.

use crate::data_node::node::Node;
use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::routing::post;
use futures::future::BoxFuture;
use prost::Message;
use std::marker::PhantomData;
use std::sync::Arc;
use tonic::client::Grpc as Client;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};
use understudy_proto::codec::Messages;
use understudy_proto::{ClientId, RequestId, Sequence, v1};
use understudy_runtime::access::calls::FORWARDED_TO_MANAGERS;
use understudy_runtime::access::{NeedsRights, principal_of};
use understudy_runtime::clock;
use understudy_wire::deadline::call_timeout;

/// Selects the field `request_id` of a message.
type IdField<M> = fn(&mut M) -> &mut Option<v1::RequestId>;

pub fn routes(node: &Arc<Node>) -> Router {
    let [create, delete] = FORWARDED_TO_MANAGERS;
    let create =
        route::<v1::CreateNamespaceRequest, v1::NamespaceInfo>(create, |it| &mut it.request_id);
    let delete = route::<v1::DeleteNamespaceRequest, v1::DeleteNamespaceResponse>(delete, |it| {
        &mut it.request_id
    });
    create.merge(delete).with_state(node.clone())
}

fn route<M, R>(path: &'static str, id: IdField<M>) -> Router<Arc<Node>>
where
    M: Message + NeedsRights + Clone + Default + 'static,
    R: Message + Default + 'static,
{
    let serve = move |State(node), request: HttpRequest| async move {
        let method = ToManagers::<M, R>(node, path, id, PhantomData);
        Grpc::new(Messages::<R, M>::default())
            .unary(method, request)
            .await
    };
    Router::new().route(path, post(serve))
}

/// The method at a path, whose response has the type `R`.
struct ToManagers<M, R>(Arc<Node>, &'static str, IdField<M>, PhantomData<R>);

impl<M, R> UnaryService<M> for ToManagers<M, R>
where
    M: Message + NeedsRights + Clone + 'static,
    R: Message + Default + 'static,
{
    type Response = R;
    type Future = BoxFuture<'static, Result<Response<R>, Status>>;

    fn call(&mut self, mut request: Request<M>) -> Self::Future {
        // The call may go to several managers, and has to run once.
        self.2(request.get_mut()).get_or_insert_with(|| {
            let now_ms = self.0.control.corrected_ms(clock::now());
            understudy_wire::request_id(RequestId {
                client: ClientId::from_parts(now_ms.unwrap_or_else(clock::unix_ms), rand::random()),
                sequence: Sequence(1),
            })
        });
        let (node, path) = (self.0.clone(), PathAndQuery::from_static(self.1));
        Box::pin(async move {
            // The error has to reach the caller before the caller's own timeout.
            let (caller, limit) = (principal_of(&request)?, call_timeout(&request).mul_f32(0.9));
            caller.check(request.get_ref())?;
            let send = |channel| {
                let (mut onward, path) =
                    (caller.forwarded(request.get_ref().clone()), path.clone());
                onward.set_timeout(limit);
                // This channel is always ready.
                async move {
                    Client::new(channel)
                        .unary(onward, path, Messages::<M, R>::default())
                        .await
                }
            };
            Ok(Response::new(node.managers.call_any(limit, send).await?))
        })
    }
}
