//! Maps errors to HTTP responses.
//!
//! Every error is a problem document (RFC 9457) with a stable error code. A 4xx, 503 or 507 status means that
//! nothing was written; only 504 means that the outcome is unknown.

use crate::api::Problem;
use crate::error::{Error, ErrorCode, RetryAdvice};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::http::header::{CONTENT_TYPE, HeaderName, RETRY_AFTER, WWW_AUTHENTICATE};

/// The media type of problem documents.
pub const PROBLEM: &str = "application/problem+json";

/// `Catstore-Error` carries the error code, because the response to `HEAD` has no body.
const ERROR: HeaderName = HeaderName::from_static("catstore-error");

fn status(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::NotFound => StatusCode::NOT_FOUND,
        ErrorCode::ConditionFailed => StatusCode::PRECONDITION_FAILED,
        ErrorCode::BadRequest
        | ErrorCode::KeyEmpty
        | ErrorCode::KeyTooLong
        | ErrorCode::CrossSlot
        | ErrorCode::Usage => StatusCode::BAD_REQUEST,
        ErrorCode::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        ErrorCode::LengthRequired => StatusCode::LENGTH_REQUIRED,
        ErrorCode::ValueTooLarge | ErrorCode::RequestTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorCode::OutOfRange => StatusCode::RANGE_NOT_SATISFIABLE,
        ErrorCode::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
        ErrorCode::Unauthorized => StatusCode::UNAUTHORIZED,
        ErrorCode::Forbidden => StatusCode::FORBIDDEN,
        ErrorCode::CursorExpired => StatusCode::GONE,
        ErrorCode::Conflict | ErrorCode::Locked => StatusCode::CONFLICT,
        ErrorCode::DiskFull | ErrorCode::DatabaseFull => StatusCode::INSUFFICIENT_STORAGE,
        ErrorCode::UnknownOutcome => StatusCode::GATEWAY_TIMEOUT,
        // A possibly transient failure of this node or its group.
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn problem(error: &Error) -> Problem {
    let status = status(error.code());
    Problem::new(error, status.canonical_reason().unwrap_or("Error").to_owned(), status.as_u16())
}

/// Serializes a complete error response, for a connection that is rejected before actix handles it.
pub fn raw_response(error: &Error) -> String {
    let status = status(error.code());
    let body = serde_json::to_string(&problem(error)).unwrap_or_default();
    let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: {PROBLEM}");
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Builds the response to a failed request.
pub fn respond(error: &Error) -> HttpResponse {
    let mut response = HttpResponse::build(status(error.code()));
    response.insert_header((CONTENT_TYPE, PROBLEM)).insert_header((ERROR, error.code().as_str()));
    if error.code() == ErrorCode::Unauthorized {
        response.insert_header((WWW_AUTHENTICATE, "Bearer"));
        // This makes browsers prompt for a password, which is the token.
        response.append_header((WWW_AUTHENTICATE, "Basic realm=\"catstore\", charset=\"UTF-8\""));
    }
    if error.code().retry_advice() == RetryAdvice::Later || error.code().is_misdirected() {
        response.insert_header((RETRY_AFTER, "1"));
    }
    response.body(serde_json::to_vec(&problem(error)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_outcome_is_504() {
        for kind in ErrorCode::ALL {
            let status = status(kind).as_u16();
            assert_eq!(status == 504, kind.retry_advice() == RetryAdvice::OutcomeUnknown, "{kind:?}");
            assert!((400..500).contains(&status) || matches!(status, 503 | 504 | 507), "{kind:?}");
        }
    }

    #[test]
    fn problem_includes_cause_and_hint() {
        let error = Error::new(ErrorCode::Io, "cannot do it")
            .cause(std::io::Error::other("the reason"))
            .hint("do this");
        let problem = problem(&error);
        assert_eq!(problem.kind, "io");
        assert_eq!(problem.detail, "cannot do it: the reason");
        assert_eq!(problem.hint.as_deref(), Some("do this"));
        let response = respond(&Error::new(ErrorCode::Unauthorized, "no"));
        assert_eq!(response.headers().get("www-authenticate").unwrap(), "Bearer");
    }
}
