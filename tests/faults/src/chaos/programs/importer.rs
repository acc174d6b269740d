//! Somebody who imports and exports objects while programs run, and while tables are switched.

use std::sync::Mutex;
use std::time::Duration;

use halfmoon_api::Request;
use halfmoon_api::objects::{Batch, Object, ScanQuery};
use halfmoon_programs::Table;

use super::operator::full_name;
use super::{NAMESPACES, Programs};
use crate::chaos::plan::Random;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::ANSWER_WITHIN;

/// Pause between two imports.
const PAUSE: Duration = Duration::from_millis(500);
/// The objects of an import. They need several records, and an export of them has several pages.
const OBJECTS: usize = 100;

/// The imports that were acknowledged.
#[derive(Default)]
pub(super) struct Imports(Mutex<Vec<Import>>);

/// The objects that a table has to have below a prefix.
#[derive(Clone)]
struct Import {
    table: String,
    prefix: String,
    objects: Vec<Object>,
}

impl Imports {
    /// Imports objects, deletes some of them, and exports earlier ones, until the faults are over.
    pub(super) fn run(&self, programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
        let mut random = Random(programs.seed.rotate_left(32));
        for number in (0..).take_while(|_| !stage.is_over()) {
            std::thread::sleep(PAUSE);
            let namespace = NAMESPACES[random.index(NAMESPACES.len())];
            let table = full_name(namespace, Table::ALL[random.index(Table::ALL.len())]);
            if let Ok(import) = Import::make(stage, table, format!("import {number}/")) {
                lock(&self.0).push(import);
                programs.count("imports");
            }

            let imports = lock(&self.0).clone();
            if let Some(import) = imports.get(random.index(imports.len().max(1)))
                && let Ok(exported) = import.export(stage)
            {
                import.check(&exported)?;
                programs.count("exports");
            }
        }
        Ok(())
    }

    /// Checks that all imports are still there.
    pub(super) fn audit(&self, stage: &Stage) -> anyhow::Result<()> {
        let check = |import: &Import| import.check(&stage.insist(|| import.export(stage))?);
        lock(&self.0).iter().try_for_each(check)
    }
}

impl Import {
    fn make(stage: &Stage, table: String, prefix: String) -> anyhow::Result<Self> {
        let write = |objects| {
            stage.gateways.ask(&Request::write(&table, &Batch { objects }).timeout(ANSWER_WITHIN))
        };
        // The longest values do not fit into a record.
        let object = |number: usize| Object {
            key: format!("{prefix}{number:03}").into(),
            value: Some(prefix.repeat(number * number / 20).into()),
        };
        let mut objects: Vec<Object> = (0..OBJECTS).map(object).collect();
        write(objects.clone())?;

        let deleted = objects.drain(..OBJECTS / 3).map(|object| Object { value: None, ..object });
        write(deleted.collect())?;
        Ok(Self { table, prefix, objects })
    }

    /// Each page comes from the next engine.
    fn export(&self, stage: &Stage) -> anyhow::Result<Vec<Object>> {
        let (prefix, mut objects) = (Some(self.prefix.clone()), Vec::new());
        let mut query = ScanQuery { prefix, after: None, limit: Some(40), snapshot: None };
        loop {
            let request = Request::scan(&self.table, &query).timeout(ANSWER_WITHIN);
            let page = stage.gateways.ask(&request)?;
            objects.extend(page.objects);
            query.after = page.next;
            if query.after.is_none() {
                return Ok(objects);
            }
        }
    }

    fn check(&self, exported: &[Object]) -> anyhow::Result<()> {
        let Self { table, prefix, objects } = self;
        let (found, wanted) = (exported.len(), objects.len());
        anyhow::ensure!(
            exported == objects,
            "{table} has {found} objects below {prefix:?}, and not the {wanted} that were imported"
        );
        Ok(())
    }
}
