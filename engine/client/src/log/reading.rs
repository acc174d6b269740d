//! Reads records from storage nodes. If a node is late, the next one is asked, too. The first answer counts,
//! however late it comes.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_wire::{Epoch, Message, NodeId, SeqNum};

use crate::core::{Core, PendingAnswer};
use crate::requests::{Hold, Peer, Reply};

/// How long one node may take to answer a read before another one is asked, in ns.
const READ_TIMEOUT_NS: u64 = 250_000_000;

/// A node that has not answered for this long is asked again, in ns. The time doubles with each question. The
/// answers to earlier questions still count.
const ASK_AGAIN_NS: u64 = 2_000_000_000;

/// The most questions that one node has open. Further ones replace the latest.
const QUESTIONS_PER_NODE_MAX: usize = 4;

/// What a storage node answers if it is asked for the log from some position on.
pub(crate) enum LogPart {
    /// The node's epoch, and records. The first record is at the requested position.
    Records(Epoch, Vec<u8>),
    /// The requested record is trimmed. The node's log begins after this position.
    Trimmed(SeqNum),
    /// The node has no record at the requested position, or its lane is down.
    Nothing,
}

/// A read of the log from one position on. It goes in *rounds*, and each round asks all members in turn.
pub(crate) struct LogRead {
    core: Rc<Core>,
    from: SeqNum,
    max_bytes: u32,
    /// The members that this round has not asked yet, the last one first.
    unasked: Vec<NodeId>,
    /// The questions without an answer, also those of earlier rounds.
    questions: Vec<Question>,
}

struct Question {
    node: NodeId,
    /// The epoch that the node has to be in. A node in another epoch may have another log.
    epoch: Epoch,
    asked_ns: u64,
    answer: PendingAnswer,
}

impl LogRead {
    pub(crate) fn new(core: &Rc<Core>, from: SeqNum, max_bytes: u32) -> Self {
        Self { core: core.clone(), from, max_bytes, unasked: Vec::new(), questions: Vec::new() }
    }

    /// Begins a round.
    pub(crate) fn begin_round(&mut self) {
        self.unasked = self.core.storage_nodes_from_random();
        self.unasked.reverse();
    }

    /// Returns the next answer, and the node that has sent it. `None` at the end of the round.
    pub(crate) async fn next_answer(&mut self) -> Option<(NodeId, LogPart)> {
        let executor = self.core.executor.clone();
        loop {
            let node = self.unasked.pop()?;
            self.ask(node);
            if self.questions.iter().all(|question| question.node != node) {
                continue;
            }

            let until_ns = executor.now_ns().saturating_add(READ_TIMEOUT_NS);
            let answer = poll_fn(|context| self.poll_answer(context));
            if let Ok(answer) = executor.timeout_at(until_ns, answer).await {
                return Some(answer);
            }
        }
    }

    /// Asks a node, unless it was asked a short time ago, or its lane is down.
    fn ask(&mut self, node: NodeId) {
        let (now_ns, epoch) = (self.core.executor.now_ns(), self.core.epoch());
        let is_to_node = |question: &Question| question.node == node;
        if let Some(latest) = self.questions.iter().rposition(is_to_node) {
            let count = self.questions.iter().filter(|question| is_to_node(question)).count();
            if now_ns.saturating_sub(self.questions[latest].asked_ns) < ASK_AGAIN_NS << (count - 1)
            {
                return;
            }
            if count >= QUESTIONS_PER_NODE_MAX {
                self.questions.remove(latest);
            }
        }

        let (from, max_bytes) = (self.from, self.max_bytes);
        let answer = self.core.ask(Peer::Storage(node), Hold::default(), None, |token, out| {
            Message::ReadLog { token, epoch, as_sealed: false, from, max_bytes }.encode(out);
        });
        self.questions.extend(answer.map(|answer| Question {
            node,
            epoch,
            asked_ns: now_ns,
            answer,
        }));
    }

    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<(NodeId, LogPart)> {
        for index in 0..self.questions.len() {
            let Poll::Ready(reply) = Pin::new(&mut self.questions[index].answer).poll(context)
            else {
                continue;
            };
            let Question { node, epoch, .. } = self.questions.remove(index);
            let part = match reply {
                Ok(Reply::Log { epoch: theirs, first, records }) if theirs == epoch => {
                    if first > self.from {
                        LogPart::Trimmed(first.prev())
                    } else if first == self.from && !records.is_empty() {
                        LogPart::Records(epoch, records)
                    } else {
                        LogPart::Nothing
                    }
                }
                Ok(_) | Err(_) => LogPart::Nothing,
            };
            return Poll::Ready((node, part));
        }

        Poll::Pending
    }
}
