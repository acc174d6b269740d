//! The queues that functions name, with their limits as of the last record.

use std::collections::BTreeSet;

use halfmoon_wire::wait::line::Line;
use halfmoon_wire::{FunctionName, SeqNum};

use super::Registry;
use crate::manifest::{Deploy, Version};
use crate::{Queue, QueueSpec};

impl Registry {
    /// The queue with this [hash](Line::hash_of_queue).
    #[must_use]
    pub fn queue(&self, hash: u64) -> Option<&Queue> {
        self.queues.get(&hash)
    }

    /// All queues that a function has ever named, with their hashes.
    pub fn queues(&self) -> impl Iterator<Item = (u64, &Queue)> {
        self.queues.iter().map(|(hash, queue)| (*hash, queue))
    }

    /// The queues whose calls would be in other lines than their successors after a deployment: the hash of
    /// each, and the change in words. A function that leaves all queues asks for no order any more.
    #[must_use]
    pub fn rekeyed_by(&self, deploy: &Deploy) -> Vec<(u64, String)> {
        let describe = |queue: &QueueSpec| match &queue.by {
            Some(by) => format!("the queue {} by {by:?}", queue.name),
            None => format!("the queue {} without a key", queue.name),
        };
        let hash_of = |queue: &QueueSpec| Line::hash_of_queue(&deploy.namespace, &queue.name);

        let mut rekeyed = Vec::new();
        for spec in &deploy.manifest.functions {
            let Some(new) = spec.queue.as_deref() else { continue };
            let name = FunctionName::new(&deploy.namespace, &spec.name).ok();
            let old = match name.and_then(|name| self.last_version(&name)) {
                Some(own) => own
                    .spec
                    .queue
                    .as_deref()
                    .filter(|old| (&old.name, &old.by) != (&new.name, &new.by)),
                // A new function may take the place of another one, whose input has another form.
                None => {
                    let others = self.queue(hash_of(new)).into_iter().flat_map(|it| &it.functions);
                    let mut declared = others
                        .filter_map(|it| self.function(it, SeqNum::MAX)?.spec.queue.as_deref());
                    declared
                        .find(|old| old.name == new.name && old.by.is_some() != new.by.is_some())
                }
            };
            rekeyed.extend(old.map(|old| {
                (
                    hash_of(old),
                    format!(
                        "{} would be in {}, in place of {}",
                        spec.name,
                        describe(new),
                        describe(old)
                    ),
                )
            }));
        }
        rekeyed
    }

    /// The last position at which a removed function was deployed, if its binary is still kept. Its calls
    /// that wait in a queue run as of there.
    #[must_use]
    pub fn before_removal(&self, name: &FunctionName) -> Option<SeqNum> {
        let version = self.last_version(name)?.version;
        let is_kept = self.function(name, SeqNum::MAX).is_none() && !self.unused.contains(&version);
        self.removals.get(name)?.last().filter(|_| is_kept).map(|removal| SeqNum(removal.0 - 1))
    }

    /// The binaries that the waiters of removed functions may run. `removes` says whether the next record
    /// removes a function, and `has_calls` whether the queue with a hash may have calls.
    pub fn kept_for_waiters(
        &self,
        removes: impl Fn(&FunctionName) -> bool,
        has_calls: impl Fn(u64) -> bool,
    ) -> BTreeSet<Version> {
        let mut positions = BTreeSet::new();
        for (hash, queue) in self.queues() {
            // A call may enter up to the moment of the removal.
            positions.extend(queue.functions.iter().any(&removes).then_some(SeqNum::MAX));
            let earlier = queue.functions.iter().filter_map(|name| self.before_removal(name));
            positions.extend(earlier.filter(|_| has_calls(hash)));
        }
        let versions_at =
            |at| self.names().filter_map(move |name| Some(self.function(name, at)?.version));
        positions.into_iter().flat_map(versions_at).collect()
    }

    /// Notes that a function was just deployed, and names this queue.
    pub(super) fn note_queue(&mut self, name: FunctionName, function: FunctionName) {
        let hash = Line::hash_of_queue(name.namespace(), name.name());
        let functions = BTreeSet::new();
        let new = Queue { name, functions, is_deployed: true, at_once: 1, rate: None };
        self.queues.entry(hash).or_insert(new).functions.insert(function);
    }

    /// Gives the queues of a namespace their limits, after its functions have changed.
    pub(super) fn update_queues(&mut self, namespace: &str) {
        let mut queues = std::mem::take(&mut self.queues);
        for queue in queues.values_mut().filter(|queue| queue.name.namespace() == namespace) {
            let deployed = queue.functions.iter().filter_map(|it| self.function(it, SeqNum::MAX));
            let declared = deployed.filter_map(|function| function.spec.queue.as_deref());
            let declared: Vec<_> = declared.filter(|spec| spec.name == queue.name.name()).collect();
            queue.take_limits(&declared);
        }
        self.queues = queues;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{Manifest, Protocol};
    use crate::{Rate, Record};

    fn deploy(functions: &str) -> Record {
        let manifest = format!(r#"{{"functions":[{functions}]}}"#);
        Record::Deploy(Deploy {
            env: Default::default(),
            namespace: "n".into(),
            version: Version::of(manifest.as_bytes()),
            bytes: 1,
            protocol: Protocol::Auto,
            reach: None,
            time_s: None,
            removes: Vec::new(),
            auto: false,
            exact_limits: false,
            manifest: Manifest::parse(manifest.as_bytes()).unwrap(),
        })
    }

    #[test]
    fn a_queue_has_the_strictest_limits_of_its_functions_and_outlives_them() {
        let (mut registry, mut seq) = (Registry::default(), SeqNum::ZERO);
        let mut limits_after = |record: Record| {
            seq = seq.next();
            registry.apply(seq, &record.encode(&[]).unwrap()).unwrap();
            let queue = registry.queue(Line::hash_of_queue("n", "q")).unwrap();
            (queue.at_once, queue.rate, queue.is_deployed)
        };

        let rate = Some(Rate { calls: 2, period_ms: 9 });
        let f = r#"{"name":"f","queue":{"name":"q","at_once":5,"rate":{"calls":2,"period_ms":9}}}"#;
        assert_eq!(limits_after(deploy(f)), (5, rate, true));
        assert_eq!(limits_after(deploy(r#"{"name":"g","queue":{"name":"q"}}"#)), (1, rate, true));
        assert_eq!(limits_after(deploy(r#"{"name":"g"}"#)), (5, rate, true));
        let removal = Record::Undeploy(FunctionName::new("n", "f").unwrap());
        assert_eq!(limits_after(removal), (5, rate, false));
    }
}
