//! Metrics in the text format of Prometheus.

use std::fmt::{Display, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A turn that takes longer than this shows in the tail of latencies.
const LONG_TURN: Duration = Duration::from_millis(10);

/// The long turns of this process. Usually it is one node, with one main thread.
static LONG_TURNS: AtomicU64 = AtomicU64::new(0);

/// Notes how long the main thread of a node has taken for a turn.
pub fn note_turn(took: Duration) {
    if took > LONG_TURN {
        LONG_TURNS.fetch_add(1, Ordering::Relaxed);
    }
}

/// Adds the metric of long turns.
pub fn print_long_turns(text: &mut String) {
    let help = format!("Turns of the main thread that took more than {LONG_TURN:?}.");
    print(text, "halfmoon_long_turns_total", "counter", &help, LONG_TURNS.load(Ordering::Relaxed));
}

/// Adds the lines that describe a metric. Its values follow them. `kind` is `counter`, `gauge`, `histogram`
/// or `summary`.
pub fn describe(text: &mut String, name: &str, kind: &str, help: &str) {
    // Writing to a string cannot fail.
    writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}").ok();
}

/// Adds a metric without labels. `kind` is `counter` or `gauge`.
pub fn print(text: &mut String, name: &str, kind: &str, help: &str, value: impl Display) {
    describe(text, name, kind, help);
    writeln!(text, "{name} {value}").ok();
}

/// The name of a metric for Prometheus. That of a counter ends in `_total`.
#[must_use]
pub fn full_name(name: &str, kind: &str) -> String {
    let ending = if kind == "counter" && !name.ends_with("_total") { "_total" } else { "" };
    format!("{name}{ending}")
}

/// Defines the types `Metrics` and `Snapshot`. A single thread writes the `Metrics`, and any thread may read
/// them. A `Snapshot` has their values at one moment. For Prometheus, each name gets the prefix in front, and
/// the name of a counter gets `_total` at its end, unless it has that already.
///
/// After the prefix may come a private field for metrics that are more than a number, with its type. The type
/// has a method `print`, which adds their lines to the text.
#[macro_export]
macro_rules! define_metrics {
    ($prefix:literal $(, $field:ident: $type:ty)?; $($name:ident: $kind:ident $help:literal;)*) => {
        /// The metrics of a node.
        #[derive(Default, Debug)]
        pub struct Metrics {
            $(#[doc = $help] pub $name: ::std::sync::atomic::AtomicU64,)*
            $($field: $type,)?
        }

        /// The metrics at one moment. The values are read one after the other, and not atomically.
        #[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
        pub struct Snapshot { $(#[doc = $help] pub $name: u64,)* }

        impl Metrics {
            /// The metrics now.
            #[must_use]
            pub fn snapshot(&self) -> Snapshot {
                Snapshot { $($name: self.$name.load(::std::sync::atomic::Ordering::Relaxed),)* }
            }

            /// Stores all values that the node's own thread has counted.
            pub fn publish(&self, counts: &Snapshot) {
                $(self.$name.store(counts.$name, ::std::sync::atomic::Ordering::Relaxed);)*
            }

            /// The metrics in the text format of Prometheus.
            #[must_use]
            pub fn to_prometheus(&self) -> String {
                let (now, mut text) = (self.snapshot(), String::new());
                $(
                    let (name, kind) = (concat!($prefix, stringify!($name)), stringify!($kind));
                    let name = $crate::metrics::full_name(name, kind);
                    $crate::metrics::print(&mut text, &name, kind, $help, now.$name);
                )*
                $(self.$field.print(&mut text);)?
                text
            }
        }
    };
}
