//! Reads the bodies of requests, within the memory that an engine has for them.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use halfmoon_api::ErrorCode;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::answer::Problem;

/// The memory for all bodies whose requests have no answer yet. It is enough for the largest binary and many
/// inputs.
pub(super) const BODIES_MAX_BYTES: usize = 512 * 1024 * 1024;

/// The memory of one engine for bodies.
#[derive(Clone, Debug)]
pub(super) struct BodyMemory {
    /// A semaphore with one permit for each free byte.
    free_bytes: Arc<Semaphore>,
}

/// A body that has arrived.
#[derive(Debug)]
pub(super) struct ReceivedBody {
    pub(super) bytes: Vec<u8>,
    /// The reservation of memory for `bytes`. Keep it until the request is answered, because the bytes take
    /// memory until then.
    pub(super) reserved: OwnedSemaphorePermit,
}

impl BodyMemory {
    pub(super) fn new(bytes: usize) -> Self {
        Self { free_bytes: Arc::new(Semaphore::new(bytes)) }
    }

    /// Reads a body of at most `max_bytes`. Memory is reserved for each piece as it arrives, so a slow client
    /// takes little from others.
    pub(super) async fn read(
        &self,
        request: Request,
        max_bytes: usize,
    ) -> Result<ReceivedBody, Problem> {
        // A body that is too long is refused at once, and not after it has arrived.
        let announced = request.headers().get(CONTENT_LENGTH).and_then(|len| len.to_str().ok());
        let announced: usize = announced.and_then(|len| len.parse().ok()).unwrap_or(0);
        if announced > max_bytes {
            return Err(too_large(max_bytes));
        }
        if announced > self.free_bytes.available_permits() {
            return Err(full());
        }

        let mut body = request.into_body();
        let (mut bytes, mut reserved) = (Vec::new(), self.reserve(0)?);
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Problem::bad_request(format!("the body broke off: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };

            if bytes.len() + data.len() > max_bytes {
                return Err(too_large(max_bytes));
            }
            reserved.merge(self.reserve(data.len())?);
            bytes.extend_from_slice(&data);
        }
        Ok(ReceivedBody { bytes, reserved })
    }

    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Problem> {
        let bytes = u32::try_from(bytes).map_err(|_| full())?;
        Arc::clone(&self.free_bytes).try_acquire_many_owned(bytes).map_err(|_| full())
    }
}

fn too_large(max_bytes: usize) -> Problem {
    let why = format!("the body has more than {max_bytes} bytes");
    Problem::new(ErrorCode::TooLarge, why)
}

fn full() -> Problem {
    Problem::unavailable("the memory for request bodies is used up by other requests")
}
