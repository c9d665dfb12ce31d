//! Ends the bodies of a call when its caller loses access.
//!
//! Requests are guarded as well as responses. Otherwise a caller could send the headers of a call, wait until
//! it has been locked out, and then send the body.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use crate::auth::caller::Principal;
use crate::auth::layer::http_error;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    Request,
    GrpcResponse,
    HttpResponse,
    /// Server-sent events, of which each frame holds whole ones.
    EventStream,
}

struct GuardedBody {
    /// `None` once the body has been ended.
    inner: Option<Body>,
    kind: BodyKind,
    principal: Arc<Principal>,
    has_sent_data: bool,
    /// Created when the body first has to wait, which the body of a unary call rarely does.
    revoked: Option<BoxFuture<'static, Status>>,
}

/// Returns a body that passes `body` on for as long as `principal` is good.
pub(crate) fn guard(body: Body, kind: BodyKind, principal: Arc<Principal>) -> Body {
    Body::new(GuardedBody { inner: Some(body), kind, principal, has_sent_data: false, revoked: None })
}

impl GuardedBody {
    fn end(&mut self, denial: &Status) -> Result<Frame<Bytes>, Status> {
        self.inner = None;
        if self.kind == BodyKind::EventStream {
            let (_, error) = http_error(denial);
            return Ok(Frame::data(format!("event: failure\ndata: {error}\n\n").into()));
        }
        // This is not a denial, because earlier messages of the call may have been executed.
        let status = Status::unavailable(format!("the node ended the call ({})", denial.message()));
        if self.kind != BodyKind::GrpcResponse {
            return Err(status);
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
    }
}

impl http_body::Body for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        let denial = match Pin::new(inner).poll_frame(cx) {
            Poll::Pending => {
                let revoked = this.revoked.get_or_insert_with(|| this.principal.clone().revoked().boxed());
                ready!(revoked.poll_unpin(cx))
            }
            Poll::Ready(frame) => {
                // The reply to a unary call is let through: its outcome would otherwise be unknown.
                let is_data = matches!(&frame, Some(Ok(frame)) if frame.is_data());
                let must_check = this.kind == BodyKind::Request || (is_data && this.has_sent_data);
                this.has_sent_data |= is_data;
                match must_check.then(|| this.principal.check()) {
                    Some(Err(denial)) => denial,
                    _ => return Poll::Ready(frame),
                }
            }
        };
        Poll::Ready(Some(this.end(&denial)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}
