//! Why a request to a bucket has failed, and whether it helps to send it again.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};
use reqwest::StatusCode;

/// A message shows at most this many characters of the store's answer.
const ANSWER_MAX_CHARS: usize = 400;

/// A request that has failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    pub(crate) why: String,
}

/// What follows from a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FailureKind {
    /// The same request may succeed later.
    Temporary,
    /// The store does not understand the request, or does not offer all that it asks for.
    NotUnderstood,
    /// The keys do not allow the request.
    Forbidden,
    /// The request would fail again, for another reason.
    Lasting,
}

impl Failure {
    /// Finds the failure in an error of the library.
    pub(super) fn of(error: &object_store::Error) -> Self {
        if let Some(failure) = causes(error).find_map(|cause| cause.downcast_ref::<Self>()) {
            return failure.clone();
        }
        let is_forbidden = matches!(error, object_store::Error::PermissionDenied { .. });
        let kind = if is_forbidden { FailureKind::Forbidden } else { FailureKind::Lasting };
        Self { kind, why: with_causes(error) }
    }

    /// The failure of a connection to `server`.
    pub(super) fn of_connection(server: &str, error: reqwest::Error) -> Self {
        let is_lasting = error.is_builder() || error.is_redirect();
        // The address of a request for keys may have a secret in it.
        let why = with_causes(&error.without_url());

        // The error of TLS is wrapped in ways that only its text gets through.
        let (is_lasting, hint) = if why.contains("UnknownIssuer") || why.contains("BadSignature") {
            (true, "; name the file of the certificate's authority in AWS_CA_BUNDLE")
        } else if why.contains("InvalidContentType") {
            (true, "; it does not seem to use TLS, so its address begins with http://")
        } else {
            (is_lasting || why.contains("invalid peer certificate"), "")
        };
        let kind = if is_lasting { FailureKind::Lasting } else { FailureKind::Temporary };
        Self { kind, why: format!("{server}: {why}{hint}") }
    }

    /// Whether an answer with this status is for [`Self::of_answer`]. The library handles the others.
    pub(super) fn is_for(status: StatusCode) -> bool {
        status.is_server_error() || matches!(status.as_u16(), 400 | 408 | 429)
    }

    /// The failure that `server` has answered with.
    pub(super) fn of_answer(server: &str, status: StatusCode, answer: &[u8]) -> Self {
        let answer = String::from_utf8_lossy(answer);
        let kind = match status.as_u16() {
            // Amazon S3 says so if the request has come too slowly, or only in part.
            400 if answer.contains("RequestTimeout") || answer.contains("IncompleteBody") => {
                FailureKind::Temporary
            }
            400 | 501 => FailureKind::NotUnderstood,
            // The store is full.
            507 => FailureKind::Lasting,
            _ => FailureKind::Temporary,
        };

        let answer = answer.split_whitespace().collect::<Vec<_>>().join(" ");
        let answer: String = answer.chars().take(ANSWER_MAX_CHARS).collect();
        Self { kind, why: format!("{server} answers {status} {answer}").trim_end().to_owned() }
    }
}

/// The library does not send a request again after an error of this kind. But it goes on with an answer that
/// has broken off, from where it was.
impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self::new(HttpErrorKind::Unknown, failure)
    }
}

/// An error, its cause, the cause of that, and so on.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The text of an error, with those of its causes that it does not have already.
pub(super) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in causes(error).map(ToString::to_string) {
        if !text.contains(&cause) {
            text += &format!(": {cause}");
        }
    }
    text
}
