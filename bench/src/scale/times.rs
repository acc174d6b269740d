//! The processor times of processes and of their threads, from `/proc`.

use anyhow::Context as _;

/// The unit of processor times in `/proc`, in ns. It is the same on all Linux machines.
const TICK_NS: f64 = 1e7;

/// What `/proc` says of a process or a thread.
#[derive(PartialEq, Debug)]
pub(super) struct Stat {
    pub(super) id: u32,
    /// The first 15 bytes of its name.
    pub(super) name: String,
    parent: u32,
    /// The processor time that it has used, in ns.
    pub(super) used_ns: f64,
}

impl Stat {
    /// Parses a file `stat`. The name is in parentheses, and may itself contain spaces and parentheses.
    fn parse(text: &str) -> Option<Self> {
        let (id, rest) = text.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let ticks = |field: usize| fields.get(field)?.parse::<f64>().ok();
        Some(Self {
            id: id.parse().ok()?,
            name: name.to_owned(),
            parent: fields.get(1)?.parse().ok()?,
            used_ns: (ticks(11)? + ticks(12)?) * TICK_NS,
        })
    }

    /// All processes or threads in a directory. Some may end while it is read.
    fn all_in(directory: &str) -> anyhow::Result<Vec<Self>> {
        let entries = std::fs::read_dir(directory).with_context(|| directory.to_owned())?;
        let texts =
            entries.flatten().map(|entry| std::fs::read_to_string(entry.path().join("stat")));
        Ok(texts.flatten().filter_map(|text| Self::parse(&text)).collect())
    }
}

/// The processor time that a process has used, in ns. `thread-self` is the current thread.
pub(super) fn processor_ns(process: &str) -> anyhow::Result<f64> {
    let path = format!("/proc/{process}/stat");
    let text = std::fs::read_to_string(&path)?;
    Ok(Stat::parse(&text).with_context(|| format!("{path}: {text}"))?.used_ns)
}

/// How often the main thread of a process has slept.
pub(super) fn sleeps(process: u32) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    Ok(count.context("the kernel counts no switches of threads")?.trim().parse()?)
}

/// The threads of a process. Its main thread has the id of the process.
pub(super) fn threads(process: u32) -> anyhow::Result<Vec<Stat>> {
    Stat::all_in(&format!("/proc/{process}/task"))
}

/// The processor time of all processes below this one, in ns.
pub(super) fn descendants_ns(process: u32) -> anyhow::Result<f64> {
    let all = Stat::all_in("/proc")?;
    let (mut parents, mut used_ns) = (vec![process], 0.0);
    while let Some(parent) = parents.pop() {
        for child in all.iter().filter(|child| child.parent == parent) {
            parents.push(child.id);
            used_ns += child.used_ns;
        }
    }
    Ok(used_ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_time_is_parsed_whatever_the_name_of_the_process() {
        let text = "12 (a) b) S 1 12 12 0 -1 4194560 300 0 0 0 250 31 0 0 20 0 4 0 100 1000 20";
        let stat = Stat { id: 12, name: "a) b".to_owned(), parent: 1, used_ns: 281.0 * TICK_NS };
        assert_eq!(Stat::parse(text), Some(stat));
        assert_eq!(Stat::parse("12 (a"), None);

        assert!(processor_ns("thread-self").is_ok());
        let own = std::process::id();
        assert!(threads(own).unwrap().iter().any(|thread| thread.id == own));
    }
}
