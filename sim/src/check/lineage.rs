//! Checks that the names of callees and of detached roots would be the same in a restored cluster.
//!
//! The simulator restores no backup. But a backup has the Init of each unfinished root. So names are the same
//! if they follow from that Init and from the program alone, wherever the root is suspended and woken.

use std::collections::BTreeMap;

use halfmoon_protocol::ids;
use halfmoon_wire::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, RunId};

use super::functions::decode;
use super::waits::Finding;

/// The function that makes two calls, and then starts [`HEIR`].
pub(crate) const FOUNDER: &str = "founder";
/// The function whose input begins with a part of the name of its founder's second callee.
pub(crate) const HEIR: &str = "heir";

const SAME_NAMES: &str = "names follow from the first run, and from the number of the call";

/// The first run of each founder that has not started its heir.
#[derive(Default)]
pub(crate) struct LineageLedger(BTreeMap<InstanceId, RunId>);

impl LineageLedger {
    /// Judges the next record of the log.
    pub(crate) fn judge(&mut self, entry: &Entry) -> Result<(), Finding> {
        let is_repeated = matches!(entry.body, Body::Checkpoint { .. } | Body::Finish { .. });
        if let Some(init) =
            entry.init.as_ref().filter(|init| *init.function == *FOUNDER && !is_repeated)
        {
            self.0.insert(init.root, ids::run_of(init));
        }

        let founder = entry.instance;
        let Some(heir) = entry.body.detached().filter(|init| *init.function == *HEIR) else {
            return Ok(());
        };
        let (Some(run), Stored::Inline(input)) = (self.0.remove(&founder), &heir.input) else {
            return Err((SAME_NAMES, format!("{founder} starts {} unexpectedly", heir.root)));
        };

        let name = |call| ids::callee(run, founder, call);
        if heir.root != name(2) || decode(input).first() != Some(&(name(1).0 as i64)) {
            return Err((SAME_NAMES, format!("{founder} starts {}, not {}", heir.root, name(2))));
        }
        Ok(())
    }
}
