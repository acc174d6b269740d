//! A cluster on the stand-in for libibverbs: a sequencer, three storage nodes, and four engines' clients.
//! They take turns on one thread, and their clock moves only when it is told to.

use std::cell::Cell;
use std::io::Write as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use halfmoon_client::{Addresses, AppendRequest, Appended, Driver, FixedDirectory};
use halfmoon_meta::{Durability, FileStore, MetaStore, cluster};
use halfmoon_rdma::stand_in::{Profile, StandIn};
use halfmoon_rdma::{Choice, Rdma};
use halfmoon_reactor::{Reactor, SharedReactor};
use halfmoon_sequencer::{NewEpoch, Now, Request};
use halfmoon_storage::{ReactorDisk, RoleConfig};
use halfmoon_transport::{Endpoint, EndpointOptions, Transport as _};
use halfmoon_wire::{Epoch, Hello, Incarnation, NodeId, Role, SeqNum, Tag, Versions};

const CLUSTER: u128 = 1;
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SEQUENCER: NodeId = NodeId(10);
const ENGINES: [NodeId; 4] = [NodeId(21), NodeId(22), NodeId(23), NodeId(24)];
const ANY_PORT: &str = "127.0.0.1:0";

/// The append, its record for each member and each engine, and each member's watermark for each engine.
const REQUESTS_MAX: usize = 1 + MEMBERS.len() + ENGINES.len() + MEMBERS.len() * ENGINES.len();

/// The time between two appends, on the cluster's clock.
const APPEND_EVERY: Duration = Duration::from_micros(100);
/// The real time after which a wait fails.
const WAIT_MAX: Duration = Duration::from_mins(2);

type Storage = halfmoon_storage::Role<Rdma, ReactorDisk>;

struct Cluster {
    engines: [Driver<Rdma, FixedDirectory>; ENGINES.len()],
    sequencer: halfmoon_sequencer::Role<Rdma>,
    members: Vec<Storage>,
    addresses: Addresses,
    reactor: SharedReactor,
    machine: StandIn,
    began: Instant,
    clock: Duration,
    /// What the clocks of the members show, in ns.
    shown_ns: Rc<Cell<u64>>,
    _folder: tempfile::TempDir,
}

/// Makes one append after the other, and prints their work requests. Heartbeats, reports and notes about free
/// slots add to some appends. So the limit is for the median.
pub(crate) fn count_requests(times: u64) -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    let mut counts = (0..times).map(|_| cluster.append()).collect::<anyhow::Result<Vec<u64>>>()?;
    counts.sort_unstable();

    let median = *counts.get(counts.len() / 2).context("there was no append")?;
    let mean = counts.iter().sum::<u64>() as f64 / times as f64;
    writeln!(
        std::io::stdout(),
        "a lone append with four engines: {median} work requests, {mean:.1} with all other messages"
    )?;
    ensure!(median <= REQUESTS_MAX as u64, "that is more than {REQUESTS_MAX}");
    Ok(())
}

impl Cluster {
    fn start() -> anyhow::Result<Self> {
        let (machine, folder) = (StandIn::new(Profile::MLX5), tempfile::tempdir()?);
        let reactor = Reactor::shared(halfmoon_reactor::Options::default())?;
        let transport = || machine.transport(reactor.clone(), Choice::Rdma);
        let meta: Arc<dyn MetaStore> = Arc::new(FileStore::open(folder.path().join("meta"))?);
        cluster::create(&*meta, CLUSTER, Durability::Flush, &MEMBERS)?;

        let version = Versions::OURS.newest();
        let mut addresses = Addresses { version, ..Addresses::default() };
        let (mut members, shown_ns) = (Vec::new(), Rc::new(Cell::new(0)));
        for node in MEMBERS {
            let config = RoleConfig::new(folder.path().join(node.to_string()), node, CLUSTER);
            let mut member = start_member(config, transport(), &reactor, &meta)?;
            let shown_ns = Rc::clone(&shown_ns);
            member.use_clock(move || shown_ns.get());
            addresses.storage.push((node, Some(member.endpoint_mut().listen(ANY_PORT)?)));
            members.push(member);
        }

        let mut sequencer = halfmoon_sequencer::Role::new(transport(), sequencer_options());
        addresses.sequencers.push((SEQUENCER, sequencer.listen(ANY_PORT)?));
        sequencer.begin_epoch(NewEpoch {
            epoch: Epoch(1),
            member_sets: vec![MEMBERS.to_vec()],
            version,
        });

        let engines = ENGINES.map(|node| {
            let options =
                halfmoon_client::Options::new(CLUSTER, Role::Engine, node, Incarnation(1));
            Driver::new(transport(), FixedDirectory::new(addresses.clone()), &options, 0)
        });
        let (began, clock) = (Instant::now(), Duration::ZERO);
        let mut cluster = Self {
            engines,
            sequencer,
            members,
            addresses,
            reactor,
            machine,
            began,
            clock,
            shown_ns,
            _folder: folder,
        };
        cluster.run_until("lanes over RDMA", |cluster| {
            cluster.clock += APPEND_EVERY;
            cluster.is_up()
        })?;
        Ok(cluster)
    }

    /// Whether all nodes follow the log over RDMA. Lanes over TCP would lower the count.
    fn is_up(&mut self) -> bool {
        let serves = |member: &Storage| member.unready().is_none();
        self.sequencer.traffic().rdma.lanes == (MEMBERS.len() + ENGINES.len()) as u64
            && self.members.iter().all(serves)
            && self.engines.iter_mut().all(|engine| {
                let lanes = engine.endpoint_mut().transport().traffic().rdma.lanes;
                lanes > MEMBERS.len() as u64 && engine.log().applied() > SeqNum::ZERO
            })
    }

    /// Appends a record, and waits until all nodes have it. Returns the work requests of that time.
    fn append(&mut self) -> anyhow::Result<u64> {
        let (before, log) = (self.machine.counts().requests, self.engines[0].log());
        self.clock += APPEND_EVERY;
        let request = AppendRequest {
            horizon: SeqNum::MAX,
            conditions: &[],
            tags: &[Tag(1)],
            payload: &[7; 256],
        };
        let answer = self.spawn(log.append(&request))?;
        let Appended::At(seq) = self.finish(&answer)?? else {
            anyhow::bail!("an append is refused")
        };

        self.run_until("the last watermark", |cluster| {
            cluster.members.iter().all(Storage::is_idle)
                && cluster.engines.iter().all(|engine| engine.log().applied() >= seq)
        })?;
        Ok(self.machine.counts().requests - before)
    }

    /// Starts a task on the first engine. Returns the place of its result.
    fn spawn<T: 'static>(
        &self,
        task: impl Future<Output = T> + 'static,
    ) -> anyhow::Result<Rc<Cell<Option<T>>>> {
        let result = Rc::new(Cell::new(None));
        let place = Rc::clone(&result);
        let spawned = self.engines[0].executor().spawn(async move { place.set(Some(task.await)) });
        ensure!(spawned.is_ok(), "there are too many tasks");
        Ok(result)
    }

    fn finish<T>(&mut self, place: &Cell<Option<T>>) -> anyhow::Result<T> {
        let mut result = None;
        self.run_until("an answer", |_| {
            result = place.take();
            result.is_some()
        })?;
        result.context("a task has no result")
    }

    fn run_until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;
        while !is_done(self) {
            ensure!(Instant::now() < deadline, "timed out waiting for {what}");
            self.reactor.borrow_mut().wait(Duration::from_millis(1))?;
            self.turn()?;
        }
        Ok(())
    }

    fn turn(&mut self) -> anyhow::Result<()> {
        let now_ns = u64::try_from(self.clock.as_nanos())?;
        for engine in &mut self.engines {
            engine.turn(now_ns);
        }

        self.shown_ns.set(now_ns);
        let now = Now { mono_ns: now_ns, wall_ns: now_ns };
        self.sequencer.turn(now)?;
        while let Some(request) = self.sequencer.next_request() {
            for (node, address) in &self.addresses.storage {
                if request == Request::FindStorageNode(*node) {
                    self.sequencer.note_storage_address(now, *node, address.as_deref());
                }
            }
        }

        for member in &mut self.members {
            member.turn(self.began + self.clock)?;
        }
        Ok(())
    }
}

fn start_member(
    mut config: RoleConfig,
    transport: Rdma,
    reactor: &SharedReactor,
    meta: &Arc<dyn MetaStore>,
) -> anyhow::Result<Storage> {
    (config.segment_bytes, config.state_segment_bytes) = (4 << 20, 4 << 20);
    let hello = Hello {
        cluster: CLUSTER,
        role: Role::Storage,
        node: config.node,
        incarnation: Incarnation(1),
    };
    let endpoint = Endpoint::new(transport, EndpointOptions::new(hello.to_bytes()));
    let (disk, wake) = (ReactorDisk::new(reactor.clone()), Arc::new(reactor.borrow().waker()));

    let mut member = Storage::open(config, endpoint, disk, Arc::clone(meta), wake)?;
    while !member.has_begun() {
        member.turn(Instant::now())?;
        reactor.borrow_mut().wait(Duration::from_millis(1))?;
    }
    member.learn(&cluster::read(&**meta)?);
    Ok(member)
}

fn sequencer_options() -> halfmoon_sequencer::Options {
    halfmoon_sequencer::Options {
        cluster: CLUSTER,
        node: SEQUENCER,
        waits_for_first_heartbeat: false,
        lease_ms: halfmoon_sequencer::LEASE_MS_DEFAULT,
        window_bytes: halfmoon_order::window::WINDOW_BYTES_DEFAULT,
        fan_out: halfmoon_order::FAN_OUT,
        places_max: halfmoon_sequencer::PLACES_MAX_DEFAULT,
        collect: true,
        safe_point_period_ns: halfmoon_order::leases::SAFE_POINT_PERIOD_NS,
        suspect_ms: halfmoon_sequencer::SUSPECT_MS_DEFAULT,
        versions: Versions::OURS,
        settings: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_client::{LentMemory, NewValue, Value};
    use halfmoon_transport::HeapMemory;
    use halfmoon_wire::ValueId;

    use super::*;

    #[test]
    fn appends_are_committed_while_the_registration_of_an_arena_takes_50_ms() {
        const LEN: u32 = 600_000;
        let mut cluster = Cluster::start().unwrap();
        let state = cluster.engines[0].state();
        let value = NewValue::Bytes(vec![7; LEN as usize].into());
        let put = async move { state.put_value("t", b"k", ValueId(1), value, u64::MAX).await };
        let put = cluster.spawn(put).unwrap();
        cluster.finish(&put).unwrap().unwrap();

        let memory = Arc::new(HeapMemory::new(48 << 20));
        let region = cluster.engines[0].expose(memory.clone()).unwrap();
        let machine = cluster.machine.clone();
        let held = machine.hold_registrations();
        // There are so many reads that each member gets one.
        let reads = [0, 1, 2, 3, 4, 5, 6, 7].map(|index| {
            let (state, memory) = (cluster.engines[0].state(), memory.clone());
            let lent = LentMemory {
                region,
                memory,
                offset: index << 20,
                capacity: LEN,
                hold: Rc::new(()),
            };
            let read =
                async move { state.get_value("t", b"k", ValueId(1), Some(lent), u64::MAX).await };
            cluster.spawn(read).unwrap()
        });

        for _ in 0..50 {
            cluster.clock += Duration::from_millis(1) - APPEND_EVERY;
            cluster.append().unwrap();
        }
        assert!(reads.iter().all(|read| read.take().is_none()));
        drop(held);
        for read in reads {
            assert_matches!(cluster.finish(&read).unwrap(), Ok(Some(Value::Landed { len: LEN })));
        }
    }
}
