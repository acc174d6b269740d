//! The queues that functions name, with their limits as of the last record.

use std::collections::BTreeSet;

use halfmoon_wire::wait::line::Line;
use halfmoon_wire::{FunctionName, SeqNum};

use super::Registry;
use crate::Queue;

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
    use crate::manifest::{Deploy, Manifest, Protocol, Version};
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
