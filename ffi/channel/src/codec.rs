//! Encodes and parses messages. `operation.rs` does the same for operations and their outcomes. A received
//! message is never trusted.

use halfmoon_wire::{DecodeError, Reader, Writer};

use crate::arena::Buffer;
use crate::limits::{
    ENTRY_MAX_BYTES, FUNCTION_NAME_MAX_BYTES, INLINE_MAX_BYTES, KEY_MAX_BYTES,
    TABLE_NAME_MAX_BYTES, TEXT_MAX_BYTES,
};
use crate::message::{Data, Finish, Invoke, Level, Operation, Outcome, Request, Slot, ToWorker};

/// A part of a message is longer than its limit, so the message was not sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} has {len} bytes; at most {limit} are allowed")]
pub struct TooLong {
    /// The part.
    pub what: &'static str,
    /// The part's length.
    pub len: usize,
    /// The part's limit.
    pub limit: usize,
}

/// The result of encoding a part of a message.
pub(crate) type EncodeResult = Result<(), TooLong>;

/// Writes the parts of a message, and checks the limit of each. Numbers have no limit, so they go directly to
/// the [`Writer`].
pub(crate) struct Encoder<'a>(pub(crate) Writer<'a>);

impl Encoder<'_> {
    fn bytes(&mut self, what: &'static str, bytes: &[u8], limit: usize) -> EncodeResult {
        if bytes.len() > limit {
            return Err(TooLong { what, len: bytes.len(), limit });
        }
        self.0.bytes(bytes);
        Ok(())
    }

    /// Writes the number of an operation's kind.
    pub(crate) fn kind(&mut self, kind: u8) -> &mut Self {
        self.0.u8(kind);
        self
    }

    pub(crate) fn table(&mut self, table: &str) -> EncodeResult {
        self.bytes("the table's name", table.as_bytes(), TABLE_NAME_MAX_BYTES)
    }

    pub(crate) fn key(&mut self, key: &[u8]) -> EncodeResult {
        self.bytes("the key", key, KEY_MAX_BYTES)
    }

    pub(crate) fn function(&mut self, name: &str) -> EncodeResult {
        self.bytes("the function's name", name.as_bytes(), FUNCTION_NAME_MAX_BYTES)
    }

    pub(crate) fn text(&mut self, text: &str) -> EncodeResult {
        self.bytes("a text", text.as_bytes(), TEXT_MAX_BYTES)
    }

    pub(crate) fn data(&mut self, data: Data<'_>) -> EncodeResult {
        match data {
            Data::Inline(bytes) => {
                self.0.u8(0);
                self.bytes("an inline value", bytes, INLINE_MAX_BYTES)
            }
            Data::Shared(buffer) => {
                self.0.u8(1);
                self.buffer(buffer);
                Ok(())
            }
        }
    }

    /// Writes a call: the number of its kind, the function, and the input.
    pub(crate) fn call(&mut self, kind: u8, function: &str, input: Data<'_>) -> EncodeResult {
        self.0.u8(kind);
        self.function(function)?;
        self.data(input)
    }

    fn buffer(&mut self, buffer: Buffer) {
        self.0.u32(buffer.offset).u32(buffer.len).u32(buffer.generation);
    }
}

/// Parses the parts of a message. Numbers are read directly from the [`Reader`].
pub(crate) struct Decoder<'a>(pub(crate) Reader<'a>);

impl<'a> Decoder<'a> {
    pub(crate) fn table(&mut self) -> Result<&'a str, DecodeError> {
        self.0.text(TABLE_NAME_MAX_BYTES)
    }

    pub(crate) fn key(&mut self) -> Result<&'a [u8], DecodeError> {
        self.0.bytes(KEY_MAX_BYTES)
    }

    pub(crate) fn function(&mut self) -> Result<&'a str, DecodeError> {
        self.0.text(FUNCTION_NAME_MAX_BYTES)
    }

    pub(crate) fn text(&mut self) -> Result<&'a str, DecodeError> {
        self.0.text(TEXT_MAX_BYTES)
    }

    pub(crate) fn data(&mut self) -> Result<Data<'a>, DecodeError> {
        if self.0.flag()? {
            Ok(Data::Shared(self.buffer()?))
        } else {
            Ok(Data::Inline(self.0.bytes(INLINE_MAX_BYTES)?))
        }
    }

    fn buffer(&mut self) -> Result<Buffer, DecodeError> {
        Ok(Buffer { offset: self.0.u32()?, len: self.0.u32()?, generation: self.0.u32()? })
    }

    /// Reads a byte, and turns it into a value with `from_code`.
    pub(crate) fn code<T>(
        &mut self,
        from_code: impl FnOnce(u8) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let code = self.0.u8()?;
        from_code(code).ok_or_else(|| self.0.invalid_value(u64::from(code)))
    }

    /// The error for a code that does not exist.
    pub(crate) fn invalid_value<T>(&self, code: u8) -> Result<T, DecodeError> {
        Err(self.0.invalid_value(u64::from(code)))
    }

    pub(crate) fn random_bytes(&mut self) -> Result<[u8; 32], DecodeError> {
        let bytes = self.0.raw(32)?;
        Ok(*bytes.first_chunk().expect("32 bytes were taken"))
    }
}

/// A buffer for one encoded message. It never grows, because every message fits.
pub(crate) fn message_buffer() -> Vec<u8> {
    Vec::with_capacity(ENTRY_MAX_BYTES)
}

/// The first byte of a message that names its slot. The slot's number comes next, and then the message
/// itself. No other message begins with this byte.
const SLOT_FOLLOWS: u8 = 0xff;

/// Replaces `into` with the prefix that names a message's slot. Messages of the first slot have no prefix.
fn write_slot(slot: Slot, into: &mut Vec<u8>) {
    into.clear();
    if slot != Slot::FIRST {
        Writer(into).u8(SLOT_FOLLOWS).u32(slot.number());
    }
}

/// Parses the prefix that names a message's slot. Returns the slot, and the rest of the message.
pub(crate) fn parse_slot(bytes: &[u8]) -> Result<(Slot, &[u8]), DecodeError> {
    let Some((&SLOT_FOLLOWS, rest)) = bytes.split_first() else {
        return Ok((Slot::FIRST, bytes));
    };
    let mut from = Reader::new(rest, "name of a slot");
    let number = from.u32()?;
    let slot = Slot::from_number(number).ok_or_else(|| from.invalid_value(number.into()))?;
    Ok((slot, from.rest()))
}

impl ToWorker<'_> {
    /// Replaces `into` with the message.
    pub fn encode(&self, into: &mut Vec<u8>) -> Result<(), TooLong> {
        self.encode_in(Slot::FIRST, into)
    }

    /// Replaces `into` with the message for a slot.
    pub(crate) fn encode_in(&self, slot: Slot, into: &mut Vec<u8>) -> Result<(), TooLong> {
        write_slot(slot, into);
        let mut to = Encoder(Writer(into));
        match self {
            Self::Invoke(invoke) => {
                to.0.u8(1).u128(invoke.instance).u32(invoke.attempt).u64(invoke.time_limit_ms);
                to.function(invoke.function)?;
                to.data(invoke.input)
            }
            Self::Reply { id, outcome } => {
                to.0.u8(2).u64(*id);
                outcome.encode(&mut to)
            }
            Self::Shutdown => {
                to.0.u8(3);
                Ok(())
            }
            Self::Release(buffer) => {
                to.0.u8(4);
                to.buffer(*buffer);
                Ok(())
            }
            Self::GiveUp => {
                to.0.u8(5);
                Ok(())
            }
        }
    }

    /// Parses a message.
    pub fn decode(bytes: &[u8]) -> Result<ToWorker<'_>, DecodeError> {
        let mut from = Decoder(Reader::new(bytes, "message to a worker"));
        let message = match from.0.u8()? {
            1 => {
                let (instance, attempt) = (from.0.u128()?, from.0.u32()?);
                let (time_limit_ms, function) = (from.0.u64()?, from.function()?);
                let input = from.data()?;
                ToWorker::Invoke(Invoke { function, instance, attempt, time_limit_ms, input })
            }
            2 => ToWorker::Reply { id: from.0.u64()?, outcome: Outcome::decode(&mut from)? },
            3 => ToWorker::Shutdown,
            4 => ToWorker::Release(from.buffer()?),
            5 => ToWorker::GiveUp,
            other => return from.invalid_value(other),
        };
        from.0.finish()?;
        Ok(message)
    }
}

/// The first byte of a [`Request::Release`].
const RELEASE: u8 = 3;

/// Whether these are the bytes of a [`Request::Release`].
pub(crate) fn is_release(message: &[u8]) -> bool {
    message.first() == Some(&RELEASE)
}

impl Request<'_> {
    /// Replaces `into` with the message.
    pub fn encode(&self, into: &mut Vec<u8>) -> Result<(), TooLong> {
        self.encode_in(Slot::FIRST, into)
    }

    /// Replaces `into` with the message of a slot.
    pub(crate) fn encode_in(&self, slot: Slot, into: &mut Vec<u8>) -> Result<(), TooLong> {
        write_slot(slot, into);
        let mut to = Encoder(Writer(into));
        match self {
            Self::Hello { version, sdk } => {
                to.0.u8(1).u32(*version);
                to.text(sdk)
            }
            Self::Ask { id, operation } => {
                to.0.u8(2).u64(*id);
                operation.encode(&mut to)
            }
            Self::Release(buffer) => {
                to.0.u8(RELEASE);
                to.buffer(*buffer);
                Ok(())
            }
            Self::Log { level, text } => {
                to.0.u8(4).u8(level.code());
                to.text(text)
            }
            Self::Finish(finish) => {
                to.0.u8(5);
                encode_finish(&mut to, finish)
            }
        }
    }

    /// Parses a message.
    pub fn decode(bytes: &[u8]) -> Result<Request<'_>, DecodeError> {
        let mut from = Decoder(Reader::new(bytes, "message from a worker"));
        let message = match from.0.u8()? {
            1 => Request::Hello { version: from.0.u32()?, sdk: from.text()? },
            2 => Request::Ask { id: from.0.u64()?, operation: Operation::decode(&mut from)? },
            RELEASE => Request::Release(from.buffer()?),
            4 => Request::Log { level: from.code(Level::from_code)?, text: from.text()? },
            5 => Request::Finish(decode_finish(&mut from)?),
            other => return from.invalid_value(other),
        };
        from.0.finish()?;
        Ok(message)
    }
}

fn encode_finish(to: &mut Encoder<'_>, finish: &Finish<'_>) -> EncodeResult {
    match *finish {
        Finish::Returned(data) => {
            to.0.u8(1);
            to.data(data)
        }
        Finish::Failed(data) => {
            to.0.u8(2);
            to.data(data)
        }
        Finish::Unwound => {
            to.0.u8(3);
            Ok(())
        }
        Finish::Crashed { text } => {
            to.0.u8(4);
            to.text(text)
        }
        Finish::Retry { after_ms, text } => {
            to.0.u8(5).u64(after_ms);
            to.text(text)
        }
    }
}

fn decode_finish<'a>(from: &mut Decoder<'a>) -> Result<Finish<'a>, DecodeError> {
    Ok(match from.0.u8()? {
        1 => Finish::Returned(from.data()?),
        2 => Finish::Failed(from.data()?),
        3 => Finish::Unwound,
        4 => Finish::Crashed { text: from.text()? },
        5 => Finish::Retry { after_ms: from.0.u64()?, text: from.text()? },
        other => return from.invalid_value(other),
    })
}
