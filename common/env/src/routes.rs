//! [`Routes`]: what a listener serves.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::{BoxFuture, ready};
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::{Service, ServiceExt};

use crate::net::BoxError;

/// The response to a request. tonic's generated servers return this type, so it is passed on as it is.
pub type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

type Handler = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// Returns a future that is ready with `response`.
pub fn respond(response: Response<Body>) -> ResponseFuture {
    Box::pin(ready(Ok(response)))
}

/// Passes each request to the gRPC service that its path names, without allocating. Cheap to clone.
///
/// Any other request goes to the fallback, or gets `UNIMPLEMENTED` if there is none.
#[derive(Clone, Default)]
pub struct Routes {
    services: Arc<Vec<(&'static str, Handler)>>,
    fallback: Option<Handler>,
}

/// A gRPC service in the form of tonic's generated servers. It must always be ready for a request.
pub trait GrpcServer:
    Service<Request<Body>, Future = ResponseFuture> + NamedService + Clone + Send + Sync + 'static
{
}

impl<S> GrpcServer for S where
    S: Service<Request<Body>, Future = ResponseFuture> + NamedService + Clone + Send + Sync + 'static
{
}

impl Routes {
    /// Returns the routes of one service.
    pub fn new(service: impl GrpcServer) -> Self {
        let mut routes = Self::default();
        routes.add_service(service);
        routes
    }

    /// Returns routes whose fallback is `handler`. It runs in the task of the connection, so it must leave
    /// all slow work to the future that it returns.
    pub fn from_fn(handler: impl Fn(Request<Body>) -> ResponseFuture + Send + Sync + 'static) -> Self {
        Self { services: Arc::default(), fallback: Some(Arc::new(handler)) }
    }

    /// Returns routes whose fallback is any tower service, such as an axum router.
    pub fn from_service<S, B>(service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible, Future: Send>,
        S: Clone + Send + Sync + 'static,
        B: tonic::codegen::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        Self::from_fn(move |request| {
            Box::pin(service.clone().oneshot(request).map_ok(|response| response.map(Body::new)))
        })
    }

    /// Adds `service`. Earlier clones of these routes do not get it.
    pub fn add_service<S: GrpcServer>(&mut self, service: S) -> &mut Self {
        let handler: Handler = Arc::new(move |request| service.clone().call(request));
        Arc::make_mut(&mut self.services).push((S::NAME, handler));
        self
    }

    /// Starts to serve `request`.
    pub fn serve(&self, request: Request<Body>) -> ResponseFuture {
        let name = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
        let service = name.and_then(|(name, _)| self.services.iter().find(|(own, _)| *own == name));
        match service.map(|(_, handler)| handler).or(self.fallback.as_ref()) {
            Some(handler) => handler(request),
            None => respond(Status::unimplemented("").into_http()),
        }
    }
}

impl Service<Request<Body>> for Routes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        self.serve(request)
    }
}
