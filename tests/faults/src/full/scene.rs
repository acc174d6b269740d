//! A cluster whose members have a disk each, and a table whose acknowledged objects are known.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::objects::{AfterQuery, Batch, Object, PAGE_MAX, ScanQuery};
use halfmoon_api::{Error, ErrorCode, Outcome, Request};
use halfmoon_cluster::cluster_nodes;
use halfmoon_wire::{NodeId, Role};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::cluster::{Cluster, Dev};
use crate::gateways::{END_WITHIN, RETRY_PAUSE};
use crate::run::{must_run, target};
use crate::volume::{LARGE_VOLUME_BYTES, Volume, VolumeKind};

pub(super) const MEMBERS: [u32; 3] = [1, 2, 3];
/// The margin of a node with a small store, as the manual gives it.
pub(super) const MARGIN_MIB: u64 = 512;
/// The most bytes in one request.
const BATCH_BYTES: usize = 2 << 20;
/// The most objects in one request. The engine writes so many at once, or none of them.
const BATCH_OBJECTS: usize = 480;

/// What each member has to keep through a case.
#[derive(Clone, Copy)]
pub(super) enum Keeps {
    Incarnation,
    /// The member may open its directory again.
    Process,
}

pub(super) struct Scene {
    dev: Dev,
    cluster: Cluster,
    volumes: Vec<Volume>,
}

pub(super) fn until(
    what: &str,
    mut holds: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !holds()? {
        ensure!(began.elapsed() < END_WITHIN, "timed out waiting for {what}");
        std::thread::sleep(4 * RETRY_PAUSE);
    }
    Ok(())
}

/// Whether a request was refused for lack of room. Any other failure is an error.
pub(super) fn is_refused<T>(answer: anyhow::Result<T>) -> anyhow::Result<bool> {
    let Err(error) = answer else { return Ok(false) };
    let has_code = error.downcast_ref().and_then(Error::code) == Some(&ErrorCode::Overloaded);
    if has_code && error.to_string().contains("the disk is full") { Ok(true) } else { Err(error) }
}

impl Scene {
    /// Takes the steps on a new cluster. Then checks that no member has ended, and verifies the disks.
    pub(super) fn play(
        program: &Path,
        functions: &Path,
        keeps: Keeps,
        steps: &dyn Fn(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(target())?;
        let cluster = Cluster::new(program, folder.path().join("data"))?;
        let mut volumes = Vec::new();
        for node in MEMBERS {
            let (image, mount) = (
                folder.path().join(node.to_string()),
                cluster.layout.node("storage", NodeId(node)),
            );
            volumes.push(Volume::create_sized(
                VolumeKind::FileSystem,
                image,
                mount,
                LARGE_VOLUME_BYTES,
            )?);
        }

        let (log, path) =
            tempfile::Builder::new().prefix("full-log-").tempfile_in(target())?.keep()?;
        let dev = cluster.start_with(&["--engines=1"], log.into())?;
        let scene = Self { dev, cluster, volumes };
        scene.ask(&Request::deploy(fs::read(functions)?, &DeployQuery::default()))?;
        let before = scene.lives(keeps)?;
        steps(&scene).with_context(|| format!("see {}", path.display()))?;
        ensure!(scene.lives(keeps)? == before, "a member has ended: see {}", path.display());

        scene.dev.stop()?;
        scene.cluster.verify(&path)?;
        Ok(fs::remove_file(path)?)
    }

    fn lives(&self, keeps: Keeps) -> anyhow::Result<Vec<u64>> {
        self.cluster.wait_until_whole()?;
        let nodes = cluster_nodes::list(&self.cluster.layout.open()?)?.nodes.into_iter();
        let members = nodes.filter(|node| node.role == Role::Storage);
        let lives = members.filter_map(|node| node.entry).map(|entry| match keeps {
            Keeps::Incarnation => entry.incarnation().0,
            Keeps::Process => entry.pid.into(),
        });
        Ok(lives.collect())
    }

    pub(super) fn ask<T>(&self, request: &Request<T>) -> anyhow::Result<T> {
        Ok(self.dev.gateways.ask(request)?)
    }

    pub(super) fn call(&self, function: &str) -> anyhow::Result<()> {
        let outcome = self.ask(&Request::invoke(function, "small"))?;
        ensure!(matches!(outcome, Outcome::Returned(_)), "{function} does not end");
        Ok(())
    }

    /// Lets a file take all but this much of the disks of these members.
    pub(super) fn leave(&self, members: &[u32], free_mib: u64) -> anyhow::Result<()> {
        for node in members {
            let path = self.volumes[*node as usize - 1].mount_point().join("ballast");
            let file = File::options().create(true).append(true).open(&path)?;
            let disk = statvfs(&path)?;
            let bytes = file.metadata()?.len() + disk.f_bavail * disk.f_frsize - (free_mib << 20);
            file.set_len(bytes)?;
            fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        }
        Ok(())
    }

    /// Takes all room on the disk of a member for this long, also what the member frees meanwhile.
    pub(super) fn take_all(&self, node: u32, lasting: Duration) -> anyhow::Result<()> {
        let path = self.volumes[node as usize - 1].mount_point().join("ballast");
        let (file, began) = (File::options().append(true).open(path)?, Instant::now());
        while began.elapsed() < lasting {
            // This takes as much as there is, and then fails.
            let end = file.metadata()?.len();
            fallocate(&file, FallocateFlags::empty(), end, LARGE_VOLUME_BYTES).ok();
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// The members of which `status` says that they lack room.
    fn short(&self) -> anyhow::Result<Vec<u32>> {
        let problems = self.ask(&Request::status())?.problems.join("\n");
        let is_named = |node: &u32| problems.contains(&format!("storage node {node} lacks room"));
        Ok(MEMBERS.into_iter().filter(is_named).collect())
    }

    pub(super) fn until_short(&self, members: &[u32]) -> anyhow::Result<()> {
        until(&format!("a shortage on {members:?} only"), || Ok(self.short()? == members))
    }

    pub(super) fn back_up(&self) -> anyhow::Result<()> {
        let (folder, mut command) =
            (tempfile::tempdir_in(target())?, Command::new(&self.cluster.program));
        must_run(
            command
                .arg("backup")
                .arg(folder.path())
                .arg("--data-dir")
                .arg(self.cluster.layout.root()),
        )
    }

    pub(super) fn scan(
        &self,
        table: &str,
        value_bytes: usize,
        mut visit: impl FnMut(Object) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let limit = PAGE_MAX.min(u32::try_from(BATCH_BYTES / value_bytes)?);
        let mut query = ScanQuery { limit: Some(limit), ..ScanQuery::default() };
        loop {
            let page = self.ask(&Request::scan(table, &query))?;
            page.objects.into_iter().try_for_each(&mut visit)?;
            query.after = page.next;
            if query.after.is_none() {
                return Ok(());
            }
        }
    }
}

/// A table with numbered objects of one size.
pub(super) struct Table<'a> {
    scene: &'a Scene,
    name: &'a str,
    value_bytes: usize,
    acknowledged: BTreeSet<usize>,
    next: usize,
}

impl<'a> Table<'a> {
    pub(super) const fn new(scene: &'a Scene, name: &'a str, value_bytes: usize) -> Self {
        Self { scene, name, value_bytes, acknowledged: BTreeSet::new(), next: 0 }
    }

    fn object(&self, number: usize) -> Object {
        let key = format!("k{number:07}").into_bytes();
        let mut value = key.repeat(self.value_bytes.div_ceil(key.len()));
        value.truncate(self.value_bytes);
        Object { key, value: Some(value) }
    }

    fn send(&self, objects: impl Iterator<Item = Object>) -> anyhow::Result<()> {
        self.scene.ask(&Request::write(self.name, &Batch { objects: objects.collect() })).map(drop)
    }

    /// Writes some new objects. Returns `false` if there is no room. Their numbers are not used again.
    pub(super) fn write_more(&mut self) -> anyhow::Result<bool> {
        let numbers = self.next..self.next + BATCH_OBJECTS.min(BATCH_BYTES / self.value_bytes);
        self.next = numbers.end;
        let is_written = !is_refused(self.send(numbers.clone().map(|number| self.object(number))))?;
        self.acknowledged.extend(numbers.filter(|_| is_written));
        Ok(is_written)
    }

    /// Writes until that is refused, and `status` names the members.
    pub(super) fn fill(&mut self) -> anyhow::Result<()> {
        until("a write", || self.write_more())?;
        while self.write_more()? || self.scene.short()?.len() < 2 {}
        println!("  writes are refused at {} objects", self.acknowledged.len());
        Ok(())
    }

    pub(super) fn delete(&mut self, is_chosen: fn(&usize) -> bool) -> anyhow::Result<()> {
        let chosen: Vec<_> = self.acknowledged.iter().copied().filter(is_chosen).collect();
        self.acknowledged.retain(|number| !is_chosen(number));
        let deletion = |number: &usize| Object { value: None, ..self.object(*number) };
        chosen.chunks(BATCH_OBJECTS).try_for_each(|some| self.send(some.iter().map(deletion)))
    }

    pub(super) fn drop_all(&mut self) -> anyhow::Result<()> {
        self.acknowledged.clear();
        let mut after = None;
        loop {
            after = self.scene.ask(&Request::drop_table(self.name, &AfterQuery { after }))?.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Checks that the table has all that was acknowledged, and nothing that was refused or deleted.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let mut expected = self.acknowledged.iter().map(|number| self.object(*number));
        self.scene.scan(self.name, self.value_bytes, |found| {
            let key = String::from_utf8_lossy(&found.key);
            ensure!(expected.next().as_ref() == Some(&found), "the table is wrong at {key}");
            Ok(())
        })?;
        ensure!(expected.len() == 0, "the last {} objects are lost", expected.len());
        Ok(())
    }
}
