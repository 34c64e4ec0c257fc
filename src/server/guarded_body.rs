//! Ties a resource to the lifetime of a streamed response body.

use actix_web::HttpResponse;
use actix_web::body::{BodySize, BoxBody, MessageBody};
use bytes::Bytes;
use std::pin::Pin;
use std::task::{Context, Poll};

struct GuardedBody<G> {
    body: BoxBody,
    _guard: G,
}

/// Keeps `guard` until the body of `response` has been produced. Drops it immediately unless the body is a stream.
pub fn keep_while_streaming<G: Unpin + 'static>(response: HttpResponse, guard: G) -> HttpResponse {
    if response.body().size().is_eof() {
        return response;
    }
    response.map_body(|_, body| match body.try_into_bytes() {
        Ok(bytes) => BoxBody::new(bytes),
        Err(body) => BoxBody::new(GuardedBody { body, _guard: guard }),
    })
}

impl<G: Unpin> MessageBody for GuardedBody<G> {
    type Error = <BoxBody as MessageBody>::Error;

    fn size(&self) -> BodySize {
        self.body.size()
    }

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Self::Error>>> {
        Pin::new(&mut self.body).poll_next(context)
    }
}
