//! The messages of a worker, copied out of shared memory. Long values are not copied here. The modules
//! `buffers` and `long_value` add them later.

use halfmoon_channel::{Buffer, Data, Finish, Level, Request};
use halfmoon_host::operation::{Finished, Message};
use halfmoon_host::value::Value;

/// A message of a worker.
pub(super) enum WorkerMessage {
    /// The channel has handled this message already.
    Handled,
    Log(Level, String),
    Function(FunctionMessage),
}

/// A message of a function.
pub(super) struct FunctionMessage {
    pub(super) message: Message,
    /// Where the message's input, value or result lies, if it is not in the message yet.
    pub(super) buffer: Option<Buffer>,
}

impl WorkerMessage {
    /// Copies the content of the message.
    pub(super) fn copy(request: Request<'_>) -> Self {
        let mut buffer = None;
        let message = match request {
            Request::Hello { .. } | Request::Release(_) => return Self::Handled,
            Request::Log { level, text } => return Self::Log(level, text.to_owned()),
            Request::Ask { id, operation } => {
                let copy_value = |data| copy_inline(data, &mut buffer);
                Message::Ask(id, operation.map(str::to_owned, <[u8]>::to_vec, copy_value))
            }
            Request::Finish(finish) => Message::Finish(match finish {
                Finish::Returned(data) => Finished::Returned(copy_inline(data, &mut buffer)),
                Finish::Failed(data) => Finished::Failed(copy_inline(data, &mut buffer)),
                Finish::Unwound => Finished::Unwound,
                Finish::Crashed { text } => Finished::Crashed(text.to_owned()),
                Finish::Retry { after_ms, text } => {
                    Finished::Retry { why: text.to_owned(), after_ms }
                }
            }),
        };
        Self::Function(FunctionMessage { message, buffer })
    }
}

/// Copies a value that is inside its message. If it is in a buffer instead, notes the buffer, and returns an
/// empty value for now.
fn copy_inline(data: Data<'_>, buffer: &mut Option<Buffer>) -> Value {
    match data {
        Data::Inline(bytes) => bytes.to_vec().into(),
        Data::Shared(shared) => {
            *buffer = Some(shared);
            Value::default()
        }
    }
}

/// Puts the input, value or result of a message into it.
pub(super) fn set_value(message: &mut Message, value: Value) {
    if let Some(place) = message.value_mut() {
        *place = value;
    }
}

/// The system's errors for a file that the sandbox denies to workers, or does not exist.
const MISSED_FILE_ERRORS: [&str; 3] =
    ["Permission denied", "No such file or directory", "Read-only file system"];

/// The system's error, if a function has failed because it could not use a file.
pub(super) fn missed_file(message: &Message) -> Option<&'static str> {
    let find_in = |text: &str| MISSED_FILE_ERRORS.into_iter().find(|error| text.contains(error));
    match message {
        Message::Finish(Finished::Failed(value)) => {
            find_in(&String::from_utf8_lossy(&value.bytes()))
        }
        Message::Finish(Finished::Crashed(text) | Finished::Retry { why: text, .. }) => {
            find_in(text)
        }
        Message::Finish(Finished::Returned(_) | Finished::Unwound) | Message::Ask(..) => None,
    }
}
