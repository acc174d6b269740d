//! What an operator does to a cluster while it is in use: deployments, switches, backups and restores.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::tables::{self, Protocol, SetTableQuery};
use halfmoon_programs::Table;

use super::outside::{Outside, Paid};
use super::{NAMESPACES, Programs, audit};
use crate::chaos::plan::Random;
use crate::chaos::stage::{Stage, lock};
use crate::cluster::Cluster;
use crate::gateways::{ANSWER_WITHIN, END_WITHIN};
use crate::run::must_run;

/// Pause between two changes.
const CHANGE_PAUSE: Duration = Duration::from_millis(1500);
/// Of the changes, one in this many is a deployment. The others are switches.
const DEPLOY_EVERY: u64 = 6;
/// Pause between two backups while faults happen.
const BACKUP_PAUSE: Duration = Duration::from_secs(15);
/// Pause between two backups that wait for garbage to go.
const COLLECT_PAUSE: Duration = Duration::from_secs(1);
/// The tables that can be switched.
const SWITCHED: [Table; 4] = [Table::ReadsFree, Table::WritesFree, Table::Relaxed, Table::Chosen];
/// What an operator can set as the protocol of a table.
const PROTOCOLS: [Protocol; 3] = [Protocol::HalfmoonRead, Protocol::HalfmoonWrite, Protocol::Auto];

/// What a backup must have, because it was answered before the backup began.
struct Past {
    turns: Vec<u64>,
    paid: Paid,
}

pub(super) struct Operator<'a> {
    programs: &'a Programs,
    stage: &'a Stage,
}

impl<'a> Operator<'a> {
    pub(super) fn new(programs: &'a Programs, stage: &'a Stage) -> Self {
        Self { programs, stage }
    }

    /// Deploys a new version of the functions. It differs from the others in some bytes after the program.
    pub(super) fn deploy(&self, namespace: &str) -> anyhow::Result<()> {
        let version = self.stage.now().as_nanos().to_le_bytes();
        let mut binary = [&self.programs.functions[..], &version].concat();
        if !Programs::has_waits(namespace) {
            binary[self.programs.waits_at] = b'0';
        }

        let query = DeployQuery { namespace: Some(namespace.to_owned()), ..DeployQuery::default() };
        self.stage.gateways.ask(&Request::deploy(binary, &query)).context("not deployed")?;
        self.programs.count("deployments");
        Ok(())
    }

    /// Switches tables and deploys, until the faults are over. Faults may keep each change from happening.
    pub(super) fn change_things(&self) {
        let mut random = Random(!self.programs.seed);
        while !self.stage.is_over() {
            std::thread::sleep(CHANGE_PAUSE);
            let namespace = NAMESPACES[random.index(NAMESPACES.len())];
            let table = SWITCHED[random.index(SWITCHED.len())];
            let protocol = &PROTOCOLS[random.index(PROTOCOLS.len())];
            let changed = match random.below(DEPLOY_EVERY) {
                0 => self.deploy(namespace),
                _ => self.set_protocol(&full_name(namespace, table), protocol),
            };
            if changed.is_err() {
                self.programs.count("changes that faults have prevented");
            }
        }
    }

    /// Makes backups and audits them, until the faults are over. Faults may keep a backup from being made.
    pub(super) fn make_backups(&self) -> anyhow::Result<()> {
        let mut next = self.stage.now() + BACKUP_PAUSE;
        while !self.stage.is_over() {
            std::thread::sleep(COLLECT_PAUSE);
            if self.stage.now() < next {
                continue;
            }

            let past = self.forget_past();
            match self.back_up() {
                Ok(backup) => {
                    self.restore(&backup, &past)?;
                    next = self.stage.now() + BACKUP_PAUSE;
                }
                Err(_) => self.programs.count("backups that faults have prevented"),
            }
        }
        Ok(())
    }

    /// Switches every table to the protocol that it does not have, and waits for the end.
    pub(super) fn switch_all(&self) -> anyhow::Result<()> {
        let mut goals = Vec::new();
        for namespace in NAMESPACES {
            for name in SWITCHED.map(|table| full_name(namespace, table)) {
                let table = self.stage.insist(|| self.table(&name))?;
                let goal = &PROTOCOLS[usize::from(table.protocol == PROTOCOLS[0])];
                self.stage.insist(|| self.set_protocol(&name, goal))?;
                goals.push((name, goal));
            }
        }

        for (name, goal) in goals {
            self.stage.insist(|| {
                let table = self.table(&name)?;
                let is_switched = table.protocol == *goal && table.switching_to.is_none();
                anyhow::ensure!(is_switched, "a table is not switched to {goal}: {table:?}");
                Ok(())
            })?;
        }
        self.stage.print("all tables are switched");
        Ok(())
    }

    /// Makes a backup and audits it. Its sleeping orders end in the first cluster before the restore.
    pub(super) fn back_up_and_restore(&self) -> anyhow::Result<()> {
        let past = self.forget_past();
        let back_up = || self.stage.insist(|| self.back_up()).context("no backup");
        let backup = match &self.programs.outside {
            Some(outside) => outside.sleep_through(self.programs, self.stage, back_up)?,
            None => back_up()?,
        };
        let holder = find_value(&backup)?;
        anyhow::ensure!(holder.is_some(), "a search of a backup does not find its values");
        self.restore(&backup, &past)
    }

    /// Waits until a backup has no value any more. All objects must have been deleted.
    pub(super) fn wait_until_erased(&self) -> anyhow::Result<()> {
        self.stage.insist(|| {
            let Some(file) = find_value(&self.back_up()?)? else { return Ok(()) };
            std::thread::sleep(COLLECT_PAUSE);
            anyhow::bail!("all objects are deleted, but {} still has a value", file.display())
        })?;
        self.stage.print("the deleted objects have left the backups");
        Ok(())
    }

    fn set_protocol(&self, table: &str, protocol: &Protocol) -> anyhow::Result<()> {
        let query = SetTableQuery { protocol: protocol.clone(), prefer: None };
        let request = Request::set_table(&table.replace('/', "."), &query).timeout(ANSWER_WITHIN);
        self.stage.gateways.ask(&request).with_context(|| format!("{table} is not switched"))?;
        self.programs.count("protocols set");
        Ok(())
    }

    /// What an engine says about a table.
    fn table(&self, name: &str) -> anyhow::Result<tables::Table> {
        let lists = self.stage.gateways.each(Request::tables()).into_iter().flatten();
        let table = lists.flat_map(|list| list.tables).find(|table| table.name == name);
        table.with_context(|| format!("no engine knows {name}"))
    }

    /// Forgets the states that a backup may not have if it begins now.
    fn forget_past(&self) -> Past {
        for account in &self.programs.accounts {
            lock(&account.ledger).forget_past();
        }
        let paid = self.programs.outside.as_ref().map(Outside::paid).unwrap_or_default();
        Past { turns: audit::turns(self.programs), paid }
    }

    /// Makes a backup in place of the one before. Returns its target.
    fn back_up(&self) -> anyhow::Result<PathBuf> {
        let target = self.empty_folder("backups")?;
        let meta = self.stage.setup.cluster.meta()?;
        self.halfmoon(["backup".as_ref(), target.as_ref(), "--meta".as_ref(), meta.as_ref()])?;
        Ok(target)
    }

    /// Starts a cluster from a backup, and audits it.
    fn restore(&self, backup: &Path, Past { turns, paid }: &Past) -> anyhow::Result<()> {
        let data = self.empty_folder("restored")?;
        self.halfmoon(["restore".as_ref(), backup.as_ref(), "--data-dir".as_ref(), data.as_ref()])?;
        self.halfmoon(["wake".as_ref(), "on".as_ref(), "--data-dir".as_ref(), data.as_ref()])?;

        let flags: Vec<&str> = self.programs.outside_flags.iter().map(String::as_str).collect();
        let log = Stdio::from(fs::File::create(self.stage.setup.folder.join("restored.log"))?);
        let dev = Cluster::new(&self.stage.setup.cluster.program, data)?.start_with(&flags, log)?;
        if let Some(outside) = &self.programs.outside {
            outside.go_on_in(self.stage, &dev.gateways, paid).context("in a restored backup")?;
        }
        audit::audit(self.programs, self.stage, &dev.gateways, turns)
            .context("in a restored backup")?;
        self.programs.count("backups restored and audited");
        self.stage.print("a backup is restored and audited");
        Ok(())
    }

    fn empty_folder(&self, name: &str) -> anyhow::Result<PathBuf> {
        let folder = self.stage.setup.folder.join(name);
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        fs::create_dir(&folder)?;
        Ok(folder)
    }

    /// Runs a command of the program under test. A command that hangs is ended, and fails.
    fn halfmoon(&self, arguments: [&OsStr; 4]) -> anyhow::Result<()> {
        let mut command = Command::new("timeout");
        command.arg(END_WITHIN.as_secs().to_string()).arg(&self.stage.setup.cluster.program);
        must_run(command.args(arguments)).map(drop)
    }
}

pub(super) fn full_name(namespace: &str, table: Table) -> String {
    format!("{namespace}/{}", table.name())
}

/// Returns a file in or below a folder that has the value of an object.
fn find_value(folder: &Path) -> anyhow::Result<Option<PathBuf>> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            if let Some(file) = find_value(&path)? {
                return Ok(Some(file));
            }
        } else if halfmoon_programs::has_value(&fs::read(&path)?) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
