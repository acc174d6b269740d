//! Exchanges node infos with the other engines, in the metadata store: which processors each one uses, which
//! programs start there, and which roots it offers. A thread of its own asks the store.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use halfmoon_meta::node_info::{self, NodeInfo, Writer};
use halfmoon_meta::{MetaStore, machine};
use halfmoon_transport::Wake;
use halfmoon_wire::{NodeId, Role};
use halfmoon_workers::probes::Starts;
use halfmoon_workers::workers::Workers;
use serde::{Deserialize, Serialize};

/// The pause between two looks at the others' node infos.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// The same while this engine waits for answers, and after its start, when others may start, too.
const LOOK_SOON: Duration = Duration::from_millis(400);
/// How long it looks so often.
const SOON_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct EngineInfo {
    /// Engines that have the same text here share their processors.
    processors: String,
    starts: Starts,
}

impl NodeInfo for EngineInfo {
    const PREFIX: &str = "engines/";
}

/// The thread, which ends when this is dropped.
pub(super) struct Neighbours {
    me: NodeId,
    to_say: SyncSender<Starts>,
    said: Starts,
    /// How many other engines share this one's processors, and what all others say.
    heard: Receiver<(usize, Vec<(NodeId, Starts)>)>,
}

impl Neighbours {
    pub(super) fn start(
        meta: Arc<dyn MetaStore>,
        me: NodeId,
        waker: impl Wake,
    ) -> io::Result<Self> {
        let ((to_say, said), (hears, heard)) = (sync_channel(1), sync_channel(1));
        let tell = move |news| {
            if hears.try_send(news).is_ok() {
                waker.wake();
            }
        };
        thread::Builder::new()
            .name("neighbours".to_owned())
            .spawn(move || run(&*meta, me, &said, tell))?;
        Ok(Self { me, to_say, said: Starts::default(), heard })
    }

    /// Passes the news on, both ways. `processors` is the number of those that this process may use.
    pub(super) fn exchange(&mut self, workers: &Workers, processors: usize) {
        if let Ok((sharing, others)) = self.heard.try_recv() {
            workers.use_processors(processors.div_ceil(1 + sharing));
            workers.hear_of_starts(self.me, &others);
        }
        let starts = workers.starts();
        if starts != self.said && self.to_say.try_send(starts.clone()).is_ok() {
            self.said = starts;
        }
    }
}

fn run(
    meta: &dyn MetaStore,
    me: NodeId,
    said: &Receiver<Starts>,
    tell: impl Fn((usize, Vec<(NodeId, Starts)>)),
) {
    let mut own = EngineInfo { processors: machine::processors_id(), starts: Starts::default() };
    let (mut writer, mut soon_until) = (Writer::new(Role::Engine, me), Instant::now() + SOON_FOR);
    loop {
        match writer.keep(meta, own.clone()).and_then(|()| node_info::list::<EngineInfo>(meta)) {
            Ok(mut all) => {
                if all.extract_if(.., |(_, node, _)| *node == me).count() == 0 {
                    writer.forget();
                }
                let sharing = all.iter().filter(|(.., it)| it.processors == own.processors).count();
                tell((sharing, all.into_iter().map(|(_, node, it)| (node, it.starts)).collect()));
            }
            Err(error) => tracing::debug!(%error, "cannot exchange node infos with other engines"),
        }

        match said.recv_timeout(if Instant::now() < soon_until { LOOK_SOON } else { LOOK_EVERY }) {
            Ok(starts) => {
                if starts.has_probes() {
                    soon_until = Instant::now() + SOON_FOR;
                }
                own.starts = starts;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
