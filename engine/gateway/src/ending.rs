//! The end of the gateway. Every request that has arrived is answered before its connection closes.

use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::{IntoResponse, Response};
use tokio::sync::watch;

use super::answer::Problem;

/// Whether the engine can answer requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EngineState {
    Running,
    /// The engine is about to end, so clients should use another one. Each connection closes after its next
    /// answer.
    Stopping,
    /// The engine answers nothing any more.
    Stopped,
}

/// Makes sure that a request is answered, even if its body is still arriving when the engine ends.
pub(super) async fn answer(
    mut engine_state: watch::Receiver<EngineState>,
    response: impl Future<Output = Response>,
) -> Response {
    let mut response = tokio::select! {
        // If the answer is ready when the engine stops, it is sent.
        biased;
        response = response => response,
        _ = engine_state.wait_for(|state| *state == EngineState::Stopped) => {
            Problem::unavailable("the engine has stopped, and has not begun this request")
                .into_response()
        }
    };

    if *engine_state.borrow() != EngineState::Running {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}
