//! gRPC reflection (v1 and v1alpha) and the standard health service, which let tools call a server without the `.proto`
//! files.
//!
//! Python's reflection package supports only v1alpha and grpcurl prefers v1, so both are served. Reflection includes
//! `google.rpc.ErrorInfo`, so that tools can display error details.

use crate::admin::{Admin, Readiness};
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tonic_reflection::server::Builder;
use tonic_types::pb;

/// Returns the reflection services, to be added to a server's routes. Fails only if the built-in descriptors are
/// corrupt.
pub fn reflection_services() -> Result<Vec<AddService>, String> {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(understudy_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = builder().build_v1().map_err(|error| error.to_string())?;
    let v1alpha = builder()
        .build_v1alpha()
        .map_err(|error| error.to_string())?;
    Ok(vec![
        Box::new(move |routes: &mut RoutesBuilder| {
            routes.add_service(v1);
        }),
        Box::new(move |routes: &mut RoutesBuilder| {
            routes.add_service(v1alpha);
        }),
    ])
}

/// Adds one service to the routes.
pub type AddService = Box<dyn FnOnce(&mut RoutesBuilder) + Send>;

/// Adds reflection and `grpc.health.v1` to a public server. The empty service name means the entire process, which is
/// SERVING while it is ready.
///
/// ```ignore
/// let mut routes = RoutesBuilder::default();
/// routes.add_service(ObjectsServer::new(objects));
/// add_standard_services(&mut routes, &admin).await?;
/// Server::builder().add_routes(routes.routes()).serve_with_incoming_shutdown(incoming, stop).await
/// ```
pub async fn add_standard_services(
    routes: &mut RoutesBuilder,
    admin: &Admin,
) -> Result<(), String> {
    for register in reflection_services()? {
        register(routes);
    }
    let (health, service) = tonic_health::server::health_reporter();
    let mut changes = admin.readiness_changes();
    let readiness = changes.borrow_and_update().clone();
    report(&health, &readiness).await;
    routes.add_service(service);
    // The task ends when the `Admin` is dropped.
    tokio::spawn(async move {
        while changes.changed().await.is_ok() {
            let readiness = changes.borrow_and_update().clone();
            report(&health, &readiness).await;
        }
    });
    Ok(())
}

async fn report(health: &HealthReporter, readiness: &Readiness) {
    let status = match readiness {
        Readiness::Ready => ServingStatus::Serving,
        Readiness::NotReady(_) => ServingStatus::NotServing,
    };
    health.set_service_status("", status).await;
}
