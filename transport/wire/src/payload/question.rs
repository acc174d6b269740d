//! The *question* of a step. A replay finds a recorded answer by its place. If a mended loop begins one
//! element earlier, each element would get the answer of its neighbour. So a step says what it has answered.
//! Since version [`QUESTIONS`](crate::version::QUESTIONS).

use crate::{DecodeError, Reader, Writer, broken};

/// This kind comes before that of a step with a question.
const KIND: u8 = 36;

/// What a function has asked for with one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Question {
    /// A hash of the arguments.
    pub digest: u64,
    /// The beginning of the function's version.
    pub version: u64,
}

impl Question {
    /// Whether the recorded answer to this question counts for `now`. The replays of one version are not
    /// compared: an argument such as the time may differ, and the order of its steps cannot.
    #[must_use]
    pub fn answers(self, now: Self) -> bool {
        self.digest == now.digest || self.version == now.version && !broken!(OwnQuestionsCompared)
    }

    pub(super) fn encode(self, out: &mut Writer<'_>) {
        out.u8(KIND).u64(self.digest).u64(self.version);
    }

    /// Parses a question, if one comes next.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        if reader.rest().first() != Some(&KIND) {
            return Ok(None);
        }
        reader.u8()?;
        Ok(Some(Self { digest: reader.u64()?, version: reader.u64()? }))
    }
}
