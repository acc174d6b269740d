//! Metrics in the text format of Prometheus.

use std::fmt::{Display, Write as _};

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

/// Defines the types `Metrics` and `Snapshot`. A single thread writes the `Metrics`, and any thread may read
/// them. A `Snapshot` has their values at one moment. For Prometheus, each name gets the prefix in front, and
/// the name of a counter gets `_total` at its end.
#[macro_export]
macro_rules! define_metrics {
    ($prefix:literal; $($name:ident: $kind:ident $help:literal;)*) => {
        /// The metrics of a node.
        #[derive(Default, Debug)]
        pub struct Metrics { $(#[doc = $help] pub $name: ::std::sync::atomic::AtomicU64,)* }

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
                    let kind = stringify!($kind);
                    let ending = if kind == "counter" { "_total" } else { "" };
                    let name = format!(concat!($prefix, stringify!($name), "{}"), ending);
                    $crate::metrics::print(&mut text, &name, kind, $help, now.$name);
                )*
                text
            }
        }
    };
}
