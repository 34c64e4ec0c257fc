use super::*;
use crate::error::RetryAdvice;

#[test]
fn only_a_failed_connection_proves_that_nothing_was_sent() {
    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
    assert!(never_sent(&SendRequestError::Connect(ConnectError::Io(refused))));
    assert!(never_sent(&SendRequestError::Connect(ConnectError::Timeout)));
    assert!(!never_sent(&SendRequestError::Connect(ConnectError::Disconnected)));
    assert!(!never_sent(&SendRequestError::Timeout));
    let reset = io::Error::from(io::ErrorKind::ConnectionReset);
    assert!(!never_sent(&SendRequestError::Send(reset)));
}

#[test]
fn an_owner_is_named_in_a_header() {
    let parse = |text: &'static str| parse_owner(&HeaderValue::from_static(text));
    assert_eq!((parse("7"), parse("16383:3")), (Some(None), Some(Some(3))));
    assert_eq!((parse("1:"), parse("1:x"), parse("1:2:3")), (None, None, None));
}

fn seen(status: u16, word: Option<&'static str>, body: &str) -> Option<Error> {
    let word = word.map(HeaderValue::from_static);
    refusal(StatusCode::from_u16(status).unwrap(), word.as_ref(), body.as_bytes())
}

#[test]
fn some_errors_are_worth_another_attempt_and_others_are_answers() {
    let problem = r#"{"type":"closed","title":"x","status":503,"detail":"it is closed","hint":"open it"}"#;
    let error = seen(503, None, problem).unwrap();
    assert_eq!(
        (error.code(), error.hint_text(), is_dead(&error)),
        (ErrorCode::Closed, Some("open it"), true)
    );
    // The answer to HEAD has no body.
    assert!(!is_dead(&seen(503, Some("moved"), "").unwrap()));
    assert_eq!(seen(504, Some("unknown_outcome"), "").unwrap().code(), ErrorCode::UnknownOutcome);
    assert!(seen(503, Some("overloaded"), "").is_none());
    assert!(seen(503, Some("value_unrecoverable"), "").is_none());
    assert!(seen(503, None, "<html>").is_none());
    assert!(seen(404, Some("not_found"), "").is_none() && seen(200, None, "{}").is_none());
    for kind in ErrorCode::ALL.into_iter().filter(|kind| *kind != ErrorCode::UnknownOutcome) {
        if seen(error::status(kind).as_u16(), Some(kind.as_str()), "").is_some() {
            assert_ne!(kind.retry_advice(), RetryAdvice::OutcomeUnknown, "{kind:?}");
        }
    }
}
