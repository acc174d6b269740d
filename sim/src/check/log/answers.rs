//! Judges the answers to appends.

use halfmoon_client::Appended;
use halfmoon_wire::{Condition, SeqNum};

use super::{ANSWER, AppendName, History, REAL_TIME, REFUSAL, index_of};

impl History {
    /// Judges the answer to an append.
    pub fn answered(&mut self, name: AppendName, answer: &Appended) {
        let index = usize::try_from(name.0).unwrap_or(usize::MAX);
        let Some(append) = self.appends.get(index) else { return };
        match *answer {
            Appended::At(seq) => {
                let record = self.records.get(index_of(seq));
                if record.and_then(|record| record.append) != Some(index) {
                    let what = format!("append {index} is answered {seq}, and is not there");
                    self.report(ANSWER, what);
                } else if seq <= append.after {
                    let after = append.after;
                    let what =
                        format!("append {index} began after {after} was known, and is at {seq}");
                    self.report(REAL_TIME, what);
                }
                self.counts.appended += 1;
                self.learned(seq);
                return;
            }
            Appended::Conflict { condition, winner } => {
                self.judge_conflict(index, condition, winner);
            }
            Appended::Gap { condition, length } => self.judge_gap(index, condition, length),
            Appended::RootGone { safe_point } => self.judge_root_gone(index, safe_point),
            Appended::Evicted => {
                if self.evictions.is_empty() {
                    self.report(REFUSAL, format!("append {index}: no engine was evicted"));
                }
            }
            Appended::Invalid => {
                self.report(REFUSAL, format!("append {index} is refused as invalid"));
            }
        }

        self.counts.refused += 1;
        let append = &mut self.appends[index];
        append.is_refused = true;
        if let Some(seq) = append.seq {
            self.report(REFUSAL, format!("append {index} is refused, and is record {seq}"));
        }
    }

    /// Judges the refusal of an append because one of its conditions does not hold. `winner` is the record
    /// that has broken the condition. `winner` is zero if the tag is shorter than the condition expects.
    fn judge_conflict(&mut self, index: usize, condition: u16, winner: SeqNum) {
        let append = &self.appends[index];
        let number = usize::from(condition);
        let Some(failed) = append.conditions.get(number) else {
            return self.report(REFUSAL, format!("append {index} has no condition {condition}"));
        };

        let winner_in = |tag| {
            let places = self.tags.get(&tag)?;
            places.iter().rev().find(|record| record.seq == winner)
        };

        let is_justified = match *failed {
            // A conflict without a winner means that the tag is too short. The append must not have this tag
            // itself, because the refusal would then be a `Gap`. The tag must have been too short already for
            // the append's engine, unless the tag was trimmed since.
            Condition::Length { tag, length } if winner == SeqNum::ZERO => {
                !append.tags.contains(&tag)
                    && (append.lengths[number] < length || self.was_trimmed(tag, append.horizon))
            }
            Condition::Length { tag, length } => {
                winner_in(tag).is_some_and(|record| record.place == length)
            }
            Condition::NothingAfter { tag, after } => winner > after && winner_in(tag).is_some(),
            Condition::NotBefore { .. } => winner == SeqNum::ZERO,
            Condition::LastIs { .. } => unreachable!("only functions follow commits"),
        };

        if !is_justified {
            let what = format!(
                "append {index} lost {failed:?} to {winner}; the log reaches {}",
                self.end()
            );
            self.report(REFUSAL, what);
        }

        self.learned(winner);
    }

    /// Judges the refusal of an append that would leave a gap in a tag. The tag has only `found` records,
    /// fewer than the condition expects.
    fn judge_gap(&mut self, index: usize, condition: u16, found: u64) {
        let append = &self.appends[index];
        let number = usize::from(condition);
        let is_justified = append.conditions.get(number).is_some_and(|failed| match *failed {
            // The tag cannot be shorter than the append's engine knew it, unless it was trimmed since.
            Condition::Length { tag, length } => {
                append.tags.contains(&tag)
                    && found < length
                    && (found >= append.lengths[number] || self.was_trimmed(tag, append.horizon))
            }
            Condition::NothingAfter { .. }
            | Condition::NotBefore { .. }
            | Condition::LastIs { .. } => false,
        });

        if !is_justified {
            self.report(REFUSAL, format!("append {index}: condition {condition} has no gap"));
        }
    }

    /// Judges the refusal of an append because its root, or one of its conditions, is older than the safe
    /// point.
    fn judge_root_gone(&mut self, index: usize, safe_point: SeqNum) {
        let append = &self.appends[index];
        let is_below = |condition: &Condition| match condition {
            Condition::NothingAfter { after, .. } => *after < safe_point,
            Condition::Length { .. } | Condition::NotBefore { .. } | Condition::LastIs { .. } => {
                false
            }
        };
        let is_justified = append.horizon < safe_point || append.conditions.iter().any(is_below);
        if !is_justified || safe_point > self.safe_point {
            let what = format!("append {index} is wrongly refused for safe point {safe_point}");
            self.report(REFUSAL, what);
        }
    }
}
