//! Response bodies.

use bytes::Bytes;
use core::convert::Infallible;
use futures_lite::{Stream, StreamExt as _};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use serde::Serialize;

/// The body of a response. It never fails.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

pub(crate) fn text(status: StatusCode, content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    response(status, content_type, Full::new(text.into()).boxed_unsync())
}

pub(crate) fn json(status: StatusCode, content_type: &'static str, value: &impl Serialize) -> Response<Body> {
    text(status, content_type, line(value))
}

/// Returns a stream of JSON lines.
pub(crate) fn lines(lines: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let frames = lines.map(|line| Ok(Frame::data(line)));
    response(
        StatusCode::OK,
        "application/x-ndjson",
        StreamBody::new(frames).boxed_unsync(),
    )
}

/// Returns a value as one line of JSON.
pub(crate) fn line(value: &impl Serialize) -> Bytes {
    // Serializing into a vector fails only for maps with non-string keys, and no response has one.
    let mut line = serde_json::to_vec(value).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));

    response
}
