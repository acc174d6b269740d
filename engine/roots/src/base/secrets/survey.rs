//! Finds the secrets that an engine cannot read, before a call needs one. After a restore with another key,
//! these are all secrets.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use super::{Cache, List, SecretsKey, list_object};
use crate::base::Base;

/// The pause between two surveys, in ns. A survey asks a storage node only for lists that may have changed.
const EVERY_NS: u64 = 1_000_000_000;
/// The pause before each namespace, in ns. So many namespaces make a survey longer, and add no load.
const PAUSE_NS: u64 = 10_000_000;

/// Surveys the secrets for as long as the engine lives.
pub(crate) async fn run(base: Rc<Base>) {
    while !base.is_caught_up() {
        base.executor.sleep(PAUSE_NS).await;
    }

    let lists = Cache::default();
    loop {
        if let Some((count, first)) = unreadable(&base, &lists).await {
            base.metrics.secrets_unreadable.store(count, Ordering::Relaxed);
            let me = base.me.engine;
            base.secrets.problem.replace(first.map(|first| {
                format!("engine {me} lacks the key of secrets ({count}), such as {first}")
            }));
        }
        base.executor.sleep(EVERY_NS).await;
    }
}

/// How many secrets were sealed with another key than the engine's, and the full name of one. `None`: that
/// cannot be told now.
async fn unreadable(base: &Rc<Base>, lists: &Cache) -> Option<(u64, Option<String>)> {
    let own_key = base.secrets.key.as_ref().map(SecretsKey::id);
    let namespaces: Vec<String> = base.registry.borrow().namespaces().cloned().collect();

    let (mut count, mut first) = (0, None);
    for namespace in namespaces {
        base.executor.sleep(PAUSE_NS).await;
        let Some(text) = lists.read(base, &list_object(&namespace)).await.ok()? else { continue };
        let list: List = serde_json::from_slice(&text.0).ok()?;
        for (name, _) in list.iter().filter(|(_, listed)| own_key != Some(listed.key)) {
            count += 1;
            first.get_or_insert_with(|| format!("{namespace}.{name}"));
        }
    }
    Some((count, first))
}
