//! Tests that messages are parsed as they were encoded. Other bytes are an error, and never a panic.

use halfmoon_channel::limits::{
    ENTRY_MAX_BYTES, FUNCTION_NAME_MAX_BYTES, INLINE_MAX_BYTES, KEY_MAX_BYTES,
    TABLE_NAME_MAX_BYTES, TEXT_MAX_BYTES,
};
use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{
    Buffer, Cause, Data, EndReason, Finish, Invoke, Level, Operation, Outcome, Refusal, Request,
    ToWorker,
};
use halfmoon_fuzz::Fuzzer;
use proptest::collection::vec;
use proptest::prelude::*;

/// Parts from which any message can be made.
#[derive(Clone, Debug)]
struct Parts {
    table: String,
    key: Vec<u8>,
    function: String,
    text: String,
    bytes: Vec<u8>,
    buffer: Option<Buffer>,
    number: u64,
    wide_number: u128,
    small_number: u32,
    /// Chooses the refusal, the end reason or the log level in a message.
    code: usize,
    random_bytes: [u8; 32],
}

impl Parts {
    fn data(&self) -> Data<'_> {
        self.buffer.map_or(Data::Inline(&self.bytes), Data::Shared)
    }

    /// Every kind of message to a worker, except `GiveUp`.
    fn messages_to_worker(&self) -> Vec<ToWorker<'_>> {
        let invoke = Invoke {
            function: &self.function,
            instance: self.wide_number,
            attempt: self.small_number,
            time_limit_ms: self.number,
            input: self.data(),
        };

        let code = Refusal::ALL[self.code % Refusal::ALL.len()];
        let reason = EndReason::ALL[self.code % EndReason::ALL.len()];
        let outcomes = [
            Outcome::Done,
            Outcome::Value(self.data()),
            Outcome::Absent,
            Outcome::Committed,
            Outcome::Conflict,
            Outcome::Go,
            Outcome::Time(self.number),
            Outcome::Instance(self.wide_number),
            Outcome::Draw(self.random_bytes),
            Outcome::CalleeFailed(self.data()),
            Outcome::Refused { code, text: &self.text },
            Outcome::Ended(reason),
        ];

        let buffer = Buffer {
            offset: self.small_number,
            len: self.small_number,
            generation: self.small_number,
        };
        let mut messages =
            vec![ToWorker::Invoke(invoke), ToWorker::Shutdown, ToWorker::Release(buffer)];
        messages.extend(outcomes.map(|outcome| ToWorker::Reply { id: self.number, outcome }));
        messages
    }

    /// Every kind of message from a worker.
    fn requests(&self) -> Vec<Request<'_>> {
        let (table, key, function) = (self.table.as_str(), self.key.as_slice(), &self.function);
        let input = self.data();
        let operations = [
            Operation::Read { table, key },
            Operation::Write { table, key, value: None },
            Operation::Write { table, key, value: Some(self.data()) },
            Operation::WriteAt { table, key, offset: self.number, bytes: self.data() },
            Operation::TxnBegin,
            Operation::TxnCommit,
            Operation::TxnAbort,
            Operation::Call { function, input },
            Operation::CallBegin { function, input },
            Operation::Join { call: self.number },
            Operation::Spawn { function, input },
            Operation::SideEffectBegin,
            Operation::NamedEffectBegin { name: key },
            Operation::SideEffectDone { result: self.data() },
            Operation::Fence,
            Operation::Now,
            Operation::Random,
            Operation::Secret { name: "key" },
            Operation::LimitNext(StepLimits { max_attempts: 3, retry_for_ms: 4, timeout_ms: 5 }),
            Operation::Shield,
            Operation::NoteUndo,
            Operation::LastSqlStep { secret: "db" },
            Operation::NoteSqlStep { secret: "db", step: b"step" },
            Operation::AboutNext { digest: 7 },
            Operation::IsReplaced,
            Operation::Failing(Cause::ALL[self.code % Cause::ALL.len()]),
            Operation::IsInTransaction,
            Operation::FailNextWait { why: b"why" },
            Operation::KeyNextSpawn { key: b"key" },
            Operation::Ending { undos: 3, has_failed: true, has_panicked: false },
            Operation::NotUndone { function: "refund", input: Data::Inline(b"in"), error: b"no" },
            Operation::NextRound { input: Data::Inline(b"in") },
            Operation::ReadMany { table, keys: self.data() },
        ];

        let level = Level::ALL[self.code % Level::ALL.len()];
        let buffer = Buffer {
            offset: self.small_number,
            len: self.small_number,
            generation: self.small_number,
        };
        let mut requests = vec![
            Request::Hello { version: self.small_number, sdk: &self.text },
            Request::Release(self.buffer.unwrap_or(buffer)),
            Request::Log { level, text: &self.text },
            Request::Finish(Finish::Returned(self.data())),
            Request::Finish(Finish::Failed(self.data())),
            Request::Finish(Finish::Unwound),
            Request::Finish(Finish::Crashed { text: &self.text }),
            Request::Finish(Finish::Retry { after_ms: 7, text: &self.text }),
        ];
        requests.extend(operations.map(|operation| Request::Ask { id: self.number, operation }));
        requests
    }
}

prop_compose! {
    fn buffers()(offset: u32, len: u32, generation: u32) -> Buffer {
        Buffer { offset, len, generation }
    }
}

prop_compose! {
    fn parts()(
        table in "[a-z/é]{0,120}",
        key in vec(any::<u8>(), 0..=KEY_MAX_BYTES),
        function in "[a-z]{0,256}",
        text in "[ -~]{0,1024}",
        bytes in vec(any::<u8>(), 0..=INLINE_MAX_BYTES),
        buffer in proptest::option::of(buffers()),
        numbers: (u64, u128, u32, usize),
        random_bytes: [u8; 32],
    ) -> Parts {
        let (number, wide_number, small_number, code) = numbers;
        Parts {
            table,
            key,
            function,
            text,
            bytes,
            buffer,
            number,
            wide_number,
            small_number,
            code,
            random_bytes,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn messages_are_parsed_as_encoded_and_refused_if_shorter_or_longer(parts in parts(), cut: usize) {
        let mut bytes = Vec::new();
        for message in parts.messages_to_worker() {
            message.encode(&mut bytes).unwrap();
            prop_assert!(bytes.len() <= ENTRY_MAX_BYTES);
            prop_assert_eq!(ToWorker::decode(&bytes).unwrap(), message);
            prop_assert!(ToWorker::decode(&bytes[..cut % bytes.len()]).is_err());
            bytes.push(0);
            prop_assert!(ToWorker::decode(&bytes).is_err());
        }

        for message in parts.requests() {
            message.encode(&mut bytes).unwrap();
            prop_assert!(bytes.len() <= ENTRY_MAX_BYTES);
            prop_assert_eq!(Request::decode(&bytes).unwrap(), message);
            prop_assert!(Request::decode(&bytes[..cut % bytes.len()]).is_err());
            bytes.push(0);
            prop_assert!(Request::decode(&bytes).is_err());
        }
    }

    #[test]
    fn arbitrary_bytes_are_parsed_without_a_panic(bytes in vec(any::<u8>(), 0..200), kind in 0_u8..6) {
        let mut bytes = bytes;
        drop(Request::decode(&bytes));
        drop(ToWorker::decode(&bytes));

        // The first byte of a message is its kind. After a valid one, the other bytes are parsed, too.
        bytes.insert(0, kind);
        drop(Request::decode(&bytes));
        drop(ToWorker::decode(&bytes));
    }

    #[test]
    fn a_damaged_message_is_parsed_without_a_panic(parts in parts(), index: usize, byte: u8) {
        let mut bytes = Vec::new();
        for message in parts.requests() {
            message.encode(&mut bytes).unwrap();
            let index = index % bytes.len();
            bytes[index] = byte;
            drop(Request::decode(&bytes));
        }
    }
}

#[test]
fn a_message_with_a_part_over_its_limit_is_not_encoded() {
    let mut into = Vec::new();
    let name = "n".repeat(TABLE_NAME_MAX_BYTES.max(FUNCTION_NAME_MAX_BYTES) + 1);
    let (key, long) = ([0; KEY_MAX_BYTES + 1], [0; INLINE_MAX_BYTES + 1]);
    let text = "t".repeat(TEXT_MAX_BYTES + 1);
    let requests = [
        Operation::Read { table: &name, key: b"" },
        Operation::Read { table: "", key: &key },
        Operation::Call { function: &name, input: Data::Inline(b"") },
        Operation::SideEffectDone { result: Data::Inline(&long) },
    ];
    for operation in requests {
        Request::Ask { id: 1, operation }.encode(&mut into).unwrap_err();
    }
    Request::Log { level: Level::Info, text: &text }.encode(&mut into).unwrap_err();
}

#[test]
fn the_largest_message_fits_into_an_entry() {
    let (table, key) = ("t".repeat(TABLE_NAME_MAX_BYTES), [0; KEY_MAX_BYTES]);
    let value = Some(Data::Inline(&[0; INLINE_MAX_BYTES]));
    let operation = Operation::Write { table: &table, key: &key, value };
    let mut into = Vec::new();
    Request::Ask { id: 1, operation }.encode(&mut into).unwrap();
    assert!(into.len() <= ENTRY_MAX_BYTES);
}

#[test]
fn channel_messages_survive_fuzzing() {
    let mut samples = Vec::new();
    for buffer in [None, Some(Buffer { offset: 4096, len: 5000, generation: 1 })] {
        let parts = Parts {
            table: "table".to_owned(),
            key: b"key".to_vec(),
            function: "function".to_owned(),
            text: "text".to_owned(),
            bytes: b"bytes".to_vec(),
            buffer,
            number: 1,
            wide_number: 2,
            small_number: 3,
            code: 0,
            random_bytes: [4; 32],
        };
        let mut bytes = Vec::new();
        for message in parts.messages_to_worker() {
            message.encode(&mut bytes).unwrap();
            samples.push(vec![bytes.clone()]);
        }
        for request in parts.requests() {
            request.encode(&mut bytes).unwrap();
            samples.push(vec![bytes.clone()]);
        }
    }

    let mut again = Vec::new();
    Fuzzer::new("channel messages", samples).run(|case| {
        let to_worker = ToWorker::decode(&case[0]).map(|message| {
            message.encode(&mut again).unwrap();
            assert_eq!(ToWorker::decode(&again), Ok(message));
        });
        let request = Request::decode(&case[0]).map(|request| {
            request.encode(&mut again).unwrap();
            assert_eq!(Request::decode(&again), Ok(request));
        });
        to_worker.is_ok() || request.is_ok()
    });
}
