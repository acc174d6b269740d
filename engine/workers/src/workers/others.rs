//! What the workers have to do with other engines: where a program [starts](crate::probes), and which roots
//! are [offered](halfmoon_host::offers).

use std::hash::{BuildHasher as _, RandomState};

use halfmoon_host::AcquireError;
use halfmoon_host::offers::{Heard, Offers};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{FunctionName, InstanceId, NodeId, broken};

use super::Workers;
use crate::probes::{Failure, StartProbe, Starts, Verdict};

/// What this engine has last said and heard.
#[derive(Default)]
pub(super) struct Others {
    offers: Offers,
    heard: Heard,
    /// The engines that take offers.
    present: Vec<NodeId>,
    /// The most memory that one of these has.
    pub(super) most_memory_mib: u32,
}

impl Workers {
    /// What this engine tells the others.
    pub fn starts(&self) -> Starts {
        let (probes, others) = (self.probes.borrow(), self.others.borrow());
        let Offers { offered, returned, is_away } = &others.offers;
        // One engine is named, because the attempts of several would disturb each other.
        let with_taker = |(root, version): &(InstanceId, Version)| {
            let present = probes.starters(*version).iter().filter(|it| others.present.contains(it));
            let index = root.0.checked_rem(present.clone().count() as u128)?;
            Some((root.0, present.clone().nth(usize::try_from(index).ok()?)?.0))
        };

        let mut starts = probes.say();
        starts.offered = offered.iter().filter_map(with_taker).collect();
        starts.returned = returned.iter().map(|root| root.0).collect();
        (starts.is_away, starts.memory_mib) = (*is_away, self.memory.borrow().host_mib);
        starts
    }

    /// Takes what all engines but `me` tell, and tries the programs that are in doubt.
    pub fn hear_of_starts(&self, me: NodeId, notes: &[(NodeId, Starts)]) {
        let open = self.probes.borrow_mut().hear(notes, self.now.get());
        for probe in open {
            // A further worker may not start, because the first one has a port or a lock.
            if self.has_worker_of(probe.version) && !broken!(RunningProgramDenied) {
                self.probes.borrow_mut().answer(probe.version, true);
            } else {
                self.try_to_start(&probe);
            }
        }
        let due = self.probes.borrow_mut().take_due(self.now.get());
        due.iter().for_each(|probe| self.try_to_start(probe));

        let mut others = self.others.borrow_mut();
        let offered = notes.iter().flat_map(|(_, it)| &it.offered).filter(|(_, to)| *to == me.0);
        let returned = notes.iter().flat_map(|(_, it)| &it.returned);
        others.heard = Heard {
            offered: offered.map(|(root, _)| InstanceId(*root)).collect(),
            returned: returned.copied().map(InstanceId).collect(),
        };
        let present = notes.iter().filter(|(_, it)| !it.is_away);
        others.present = present.clone().map(|(node, _)| *node).collect();
        others.most_memory_mib = present.map(|(_, it)| it.memory_mib).max().unwrap_or(0);
    }

    pub(super) fn exchange_offers(&self, offers: Offers) -> Heard {
        let mut others = self.others.borrow_mut();
        others.offers = offers;
        others.heard.clone()
    }

    fn try_to_start(&self, StartProbe { version, namespace, .. }: &StartProbe) {
        let mut pool = self.pool.borrow_mut();
        if !pool.is_starting(*version) {
            pool.spawn(*version, namespace);
        }
    }

    /// Whether a worker of this program has started, and still runs.
    fn has_worker_of(&self, version: Version) -> bool {
        let processes = self.processes.borrow();
        let mut running = processes.values().filter(|it| !it.is_killed && !it.has_exited);
        running.any(|process| process.version == version && process.channel.is_greeted())
    }

    /// Refuses at once if a program is declined, and has no worker that could take the invocation.
    #[inline]
    pub(super) fn check_not_declined(&self, version: Version) -> Result<(), AcquireError> {
        match self.probes.borrow_mut().decline(version, self.now.get()) {
            Some(why) if !self.has_worker_of(version) => Err(AcquireError::Declined(why)),
            Some(_) | None => Ok(()),
        }
    }

    /// What it means for an invocation that its worker has not started.
    pub(super) fn judge_start(
        &self,
        version: Version,
        function: FunctionName,
        mut error: AcquireError,
    ) -> AcquireError {
        let failure = match &mut error {
            // Engines of the last release may still run the program.
            AcquireError::Outdated { function: needed, why } => {
                *needed = Some(function.clone());
                Failure { function, why: why.clone(), is_of_host: true }
            }
            AcquireError::DoesNotStart(why) => {
                Failure { function, why: why.clone(), is_of_host: false }
            }
            AcquireError::Lacks(why) => Failure { function, why: why.clone(), is_of_host: true },
            AcquireError::Refused(_)
            | AcquireError::NoBinary(_)
            | AcquireError::Declined(_)
            | AcquireError::Machine(_)
            | AcquireError::Stopping => return error,
        };

        let (id, now) = (RandomState::new().hash_one(version.0), self.now.get());
        let mut probes = self.probes.borrow_mut();
        match probes.judge(version, failure, id, now) {
            Verdict::Nowhere => error,
            Verdict::Open => {
                AcquireError::NoBinary(format!("{error}; other engines are trying it"))
            }
            Verdict::Elsewhere => {
                probes.decline(version, now).map_or(error, AcquireError::Declined)
            }
        }
    }
}
